"""The hyperparameter search with equal budgets."""

import math
from types import SimpleNamespace

import pytest
import torch

import minilayup as lu
from minilayup.experiments.tuning import PARAMETERS, Search
from tests.experiments.tiny_task import make_tiny_task

OPTIONS = {"samples": 256, "batch_size": 8, "evaluate_every": 128, "engine": "virtual", "progress": False}


def search_landscape(method, get_seconds, budget, **options):
    """Run a search on made-up times, and return it with the trials that it proposed."""
    search = Search(make_tiny_task(), method, {"target": 0.9, **options}, budget, seeds=[0])
    proposed = []
    while proposal := search.propose():
        position, (trial,) = proposal
        proposed.append(trial)
        seconds = get_seconds(trial.method, trial.options["rule"])
        points = [SimpleNamespace(score=1.0)]
        run = SimpleNamespace(points=points, seconds=seconds, to_target=lambda *_, s=seconds, **__: s)
        search.record(position, [run])
    return search, proposed


def distance(value, optimum):
    return math.log2(value / optimum) ** 2


def test_search_finds_the_optimum_of_rate_momentum_and_main_parameter():
    def get_seconds(method, rule):
        return 1 + distance(rule.lr / (1 - rule.momentum), 0.8) + abs(rule.momentum - 0.9) + distance(method.steps, 16)

    search, _ = search_landscape(lu.LocalSGD(4), get_seconds, budget=12)
    assert search.best.method == lu.LocalSGD(4, steps=16)
    assert search.best.rule == lu.rules.SGD(lr=0.08, momentum=0.9)
    assert search.best.edges == ()


@pytest.mark.parametrize("method", [lu.SyncSGD(2), *(cls() for cls in PARAMETERS)], ids=str)
def test_every_method_tries_its_whole_budget_on_all_its_parameters(method):
    search, proposed = search_landscape(method, lambda method, rule: 1.0, budget=8)
    assert len({(trial.method, trial.options["rule"]) for trial in proposed}) == len(proposed) == 8
    assert all(len(set(indices)) > 1 for indices in zip(*search.costs))


def test_optimum_on_an_edge_is_flagged_unless_no_value_lies_beyond():
    longest, _ = search_landscape(lu.LocalSGD(4), lambda method, rule: 1 / method.steps + rule.momentum, budget=16)
    assert longest.best.edges == ("steps",)
    assert "steps 64 (edge)" in str(longest.best)
    shortest, _ = search_landscape(lu.LocalSGD(4), lambda method, rule: method.steps + rule.momentum, budget=16)
    assert (shortest.best.method.steps, shortest.best.rule.momentum, shortest.best.edges) == (1, 0, ())


def test_no_exchange_control_is_not_tuned_into_gossip():
    _, proposed = search_landscape(lu.LayUp(4, probability=0), lambda method, rule: 1.0, budget=8)
    assert {trial.method.probability for trial in proposed} == {0}


def test_adamw_is_tuned_around_its_own_rate():
    search, _ = search_landscape(
        lu.SyncSGD(2),
        lambda method, rule: 1 + distance(rule.lr, 0.004) + abs(rule.betas[0] - 0.9),
        budget=8,
        rule=lu.rules.AdamW(0.001, weight_decay=0.5),
    )
    assert search.best.rule == lu.rules.AdamW(0.004, betas=(0.9, 0.999), weight_decay=0.5)


@pytest.mark.sampled
@pytest.mark.parametrize("target", [None, 0.8])
def test_compare_runs_and_reports_the_tuned_configurations(target):
    methods = {"sync": lu.SyncSGD(2), "local": lu.LocalSGD(2)}
    found = lu.compare(make_tiny_task(), methods, configurations=3, tuning_seeds=[9], seeds=1, target=target, **OPTIONS)
    for name, (run,) in found.results.items():
        assert (run.method, run.settings["rule"]) == (str(found.tuned[name].method), repr(found.tuned[name].rule))
        assert run.samples == OPTIONS["samples"]
        assert f"{name}: {found.tuned[name]}" in str(found.table())
    assert found.to_dict()["tuned"]["local"].keys() == {"lr", "momentum", "steps", "edges"}


@pytest.mark.parametrize(
    "options, message",
    [
        ({"rates": [0.1]}, "omit rates="),
        ({"lr": 0.1}, "omit rates="),
        ({"optimizer": torch.optim.Adam}, "Momentum can be tuned only"),
        ({"configurations": 0}, "configurations"),
        ({"hold": 2}, "Pass target="),
    ],
)
def test_invalid_search_is_rejected(options, message):
    with pytest.raises(lu.ArgumentError, match=message):
        lu.compare(make_tiny_task(), [lu.SGD()], **{**OPTIONS, "configurations": 2, **options})


def test_replacing_a_given_parameter_warns():
    options = {**OPTIONS, "configurations": 1, "tuning_seeds": [9], "seeds": 1}
    with pytest.warns(UserWarning, match="steps= has no effect"):
        lu.compare(make_tiny_task(), [lu.LocalSGD(2, steps=3)], **options)
    assert Search(make_tiny_task(), lu.LocalSGD(2), OPTIONS, 1, [9]).replaced == []
    assert Search(make_tiny_task(), lu.LayUp(2, probability=0.0), OPTIONS, 1, [9]).replaced == []


def test_hold_trains_until_the_target_is_met_twice_in_a_row():
    options = {**OPTIONS, "samples": 4096, "target": 0.8, "evaluate_every": 64, "lr": 0.3}
    once, twice = (lu.train(make_tiny_task(), lu.SGD(), hold=hold, **options) for hold in (1, 2))
    assert [point.score >= 0.8 for point in twice.points[-3:]] == [False, True, True]
    assert twice.samples == once.samples + 64
    assert twice.to_target(0.8, hold=2) == once.to_target(0.8)
    assert once.to_target(0.8, hold=2) == math.inf


def test_worker_0_need_not_be_scored():
    both, one = (lu.train(make_tiny_task(), lu.LayUp(2), score_worker0=flag, **OPTIONS) for flag in (True, False))
    assert one.curve() == both.curve()
    assert math.isnan(one.points[-1].score_worker0)
    assert "worker 0" not in one.summary()


@pytest.mark.parametrize("method", [lu.SlowMo(2), lu.DiLoCo(2)], ids=str)
def test_search_never_turns_local_steps_into_synchronous_sgd(method):
    search = Search(lu.tasks.quadratic(), method, {}, budget=30, seeds=[0])
    while proposal := search.propose():
        position, (trial,) = proposal
        search.costs[position] = (0, trial.method.steps)  # On a free network, fewer local steps are better.
    assert search.best.method.steps == 2
    assert "steps" not in search.best.edges
