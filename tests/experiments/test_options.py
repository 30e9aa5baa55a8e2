"""Tests that `compare` and `sweep` pass the options of `train` on, or reject them before any run trains."""

import inspect
import warnings
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch.optim.lr_scheduler import CyclicLR, LambdaLR, OneCycleLR

import minilayup as lu
from minilayup.errors import ArgumentError
from minilayup.experiments.compare import RATES
from minilayup.experiments.options import SINGLE_RUN_OPTIONS
from minilayup.experiments.trials import Trial
from tests.experiments.helpers import toy_task

SHORT = {"samples": 32, "batch_size": 8, "engine": "virtual", "progress": False, "lr": 0.1}

# A value other than the default for each option that is passed on.
VALUES = {
    "epochs": 0.25,
    "samples": 16,
    "seconds": 1.0,
    "batch_size": 4,
    "lr": 0.3,
    "rule": lu.rules.AdamW(),
    "schedule": lambda samples: 0.5,
    "optimizer": partial(torch.optim.RMSprop, alpha=0.9),
    "scheduler": torch.optim.lr_scheduler.CosineAnnealingLR,
    "scheduler_every": 32,
    "max_grad_norm": 0.01,
    "max_layer_grad_norm": 0.01,
    "engine": lu.Virtual(jitter=0),
    "devices": ["cpu", "cpu"],
    "shuffle": False,
    "slow": {1: 3.0},
    "link": lu.Link(latency=2.0),
    "trace": False,
    "score_worker0": False,
    "evaluate_every": 32,
    "micro_batches": 2,
    "layers": "parameter",
    "autocast": "float16",
    "channels_last": True,
    "cuda_graphs": "auto",
    "watch": lambda watch: None,
    "on_evaluation": lambda point, model: point.samples > 0,
}


def compare(methods, task=None, **options):
    return lu.compare(task or toy_task(), methods, **{**SHORT, "seeds": 1, **options})


def sweep(methods, conditions, task=None, **options):
    return lu.sweep(task or toy_task(), methods, conditions, **{**SHORT, "seeds": 1, "target": 0.9, **options})


def assert_same_weights(first, second):
    torch.testing.assert_close(first.model.state_dict(), second.model.state_dict(), rtol=0, atol=0)


@pytest.fixture
def no_training(monkeypatch):
    monkeypatch.setattr("threading.Thread.start", lambda thread: pytest.fail("A thread was started."))


def test_every_option_of_train_is_tested():
    assert set(inspect.signature(lu.train).parameters) == {
        *VALUES,
        *SINGLE_RUN_OPTIONS,
        "task",
        "target",
        "hold",
        "progress",
    }


@pytest.mark.sampled
@pytest.mark.parametrize("name", VALUES)
def test_option_has_the_same_effect_as_in_train(name):
    option = {name: VALUES[name]} | ({"scheduler": VALUES["scheduler"]} if name == "scheduler_every" else {})
    option = {"evaluate_every": 8} | option  # Otherwise the sweep's target would add evaluations.
    options = {**SHORT, **option, **({"samples": None} if name == "epochs" else {})}
    method = lu.SyncSGD(2)
    expected = lu.train(toy_task(), method, **options)
    for comparison in (compare([method], **options), sweep([method], {"only": option}).comparisons["only"]):
        assert_same_weights(comparison.first_run, expected)
        assert comparison.first_run.to_dict() == expected.to_dict()


def test_every_option_changes_the_cache_key():
    variants = [{}, *({name: value} for name, value in VALUES.items())]
    assert len({Trial(toy_task(), lu.SyncSGD(2), SHORT | option).key() for option in variants}) == len(variants)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"save": "run.pt"}, r"save='run.pt' applies to one run.*\.save\(path\)"),
        ({"resume": True}, "resume=True applies to one run"),
        ({"save_every": 8}, "save_every=8 applies to one run"),
        ({"seed": 0}, "seed=0 applies to one run.*seeds="),
        ({"autocats": "float16"}, "Did you mean 'autocast'"),
        ({"cahce": "runs"}, "Did you mean 'cache'"),
        ({"learning_rate": 0.1}, "Pass lr="),
        ({"lr": 0.1, "rates": [0.1]}, "lr=0.1 fixes the learning rate"),
        ({"samples": None}, "No stopping condition"),
        ({"samples": 8, "epochs": 1}, "Pass only one"),
        ({"lr": {"SDG()": 0.1}}, r"Did you mean 'SGD\(\)'"),
        ({"max_layer_grad_norm": {"LayUp": -1}}, r"LayUp\(\): .*max_layer_grad_norm"),
        ({"micro_batches": {"LayUp()": 3}}, r"LayUp\(\): .*not divisible"),
    ],
)
def test_invalid_option_fails_before_any_run(options, message, no_training):
    methods = [lu.SGD(), lu.LayUp(2)]
    with pytest.raises(ArgumentError, match=message):
        compare(methods, **options)
    with pytest.raises(ArgumentError, match=message):
        sweep(methods, {"valid": {}, "invalid": options})


@pytest.mark.parametrize("method", [lu.DDP(2), lu.SyncPipeline(8)], ids=str)
def test_method_that_cannot_run_fails_before_any_run(method, no_training):
    with pytest.raises(ArgumentError, match=method.name):
        compare([lu.SGD(), method], lr=None, engine="threads")


def test_class_name_selects_methods_unless_the_full_name_is_given():
    results = compare(
        [lu.SGD(), lu.LayUp(2), lu.LayUp(3)], lr={"LayUp(workers=3)": 0.3, "LayUp": 0.2, "SGD": 0.1}
    ).results
    assert [runs[0].settings["lr"] for runs in results.values()] == [0.1, 0.2, 0.3]


@pytest.mark.parametrize(
    ("cluster", "engine"),
    [
        ({"link": lu.Link(latency=0.1), "engine": "virtual"}, "Virtual"),
        pytest.param({}, "Processes", marks=pytest.mark.slow),
    ],
)
@pytest.mark.filterwarnings("ignore:link= had no effect")  # On PD-ASGD, whose threads share memory.
def test_first_comparison_of_ddp_pd_asgd_and_layup_with_clipping_per_method_works(cluster, engine):
    options = {"samples": 32, "batch_size": 8, "seeds": 1, "lr": 0.1, "progress": False, **cluster}
    clipping = {"max_grad_norm": {"DDP": 0.5}, "max_layer_grad_norm": {"PDASGD": 0.5, "LayUp": 0.5}}
    comparison = lu.compare(toy_task(), [lu.DDP(2), lu.PDASGD(), lu.LayUp(2)], **clipping, **options)
    settings = [runs[0].settings for runs in comparison.results.values()]
    assert [(item["max_grad_norm"], item["max_layer_grad_norm"]) for item in settings] == [
        (0.5, None),
        *[(None, 0.5)] * 2,
    ]
    assert f"Trained on cpu with the engine {engine}." in str(comparison)


def test_ctrl_c_returns_the_finished_runs():
    def interrupt(name, outcome):
        if name == "LayUp()":
            raise KeyboardInterrupt

    methods = [lu.SGD(), lu.LayUp(2), lu.Hogwild(2)]
    with pytest.warns(UserWarning, match="Ctrl-C"):
        comparison = compare(methods, seeds=2, done=interrupt)
    assert [len(runs) for runs in comparison.results.values()] == [1, 1, 0]
    assert "Hogwild() has no finished run" in str(comparison)
    assert "Interrupted" in str(comparison)

    with pytest.warns(UserWarning, match="Ctrl-C"):
        result = sweep(methods, {"first": {}, "second": {}}, done=interrupt)
    assert len(result.finished) == 2
    assert result.table().rows[2][1] == "no run"

    with pytest.raises(KeyboardInterrupt):  # There is nothing to keep.
        compare(methods[:1], on_evaluation=lambda point, model: interrupt("LayUp()", None))


def test_options_can_differ_by_method():
    methods = {"torch": lu.SGD(), "built-in": lu.SGD()}
    results = compare(methods, optimizer={"torch": torch.optim.AdamW}, rule={"built-in": lu.rules.SGD(momentum=0.5)})
    for name, option in [("torch", {"optimizer": torch.optim.AdamW}), ("built-in", {"rule": lu.rules.SGD(0, 0.5)})]:
        assert_same_weights(results.results[name][0], lu.train(toy_task(), lu.SGD(), **SHORT, **option))


@pytest.mark.parametrize("is_instance", [False, True])
def test_tuning_sets_the_rate_of_a_torch_optimizer(is_instance):
    task = lu.tasks.quadratic(eigenvalues=(1.0,))  # Learning rate 1 converges in one step.
    model = task.model()
    task = replace(task, model=model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01) if is_instance else partial(torch.optim.SGD, lr=0.01)

    tuned = compare([lu.SGD()], task, optimizer=optimizer, lr=None, rates=[0.25, 1.0, 1.75], tuning_seeds=[9])
    assert tuned.first_run.settings["lr"] == 1.0
    assert tuned.first_run.score == pytest.approx(0, abs=1e-9)
    assert compare([lu.SGD()], task, optimizer=optimizer, lr=None).first_run.settings["lr"] == 0.01


def test_optimizer_of_a_condition_replaces_the_shared_rule():
    conditions = {"shared": {}, "Adam": {"optimizer": torch.optim.Adam}}
    comparisons = sweep([lu.SGD()], conditions, rule=lu.rules.SGD()).comparisons
    for name, options in conditions.items():
        assert_same_weights(comparisons[name].first_run, lu.train(toy_task(), lu.SGD(), **SHORT, **options))


@pytest.mark.parametrize("callback", ["watch", "on_evaluation"])
def test_callbacks_run_in_this_process_despite_a_cache(callback, tmp_path):
    calls = []
    for _ in range(2):
        calls.clear()
        with pytest.warns(UserWarning, match=f"cache= has no effect on runs with {callback}="):
            compare([lu.SGD()], cache=tmp_path, **{callback: lambda *args: calls.append(args)})
        assert calls
    assert not list(tmp_path.iterdir())


def test_callback_sees_each_run_once_and_can_stop_it_at_the_start():
    samples = []

    def stop(point, model):
        samples.append(point.samples)
        return True

    comparison = compare([lu.SGD(), lu.LayUp(2)], lr=None, rates=[0.1], tuning_seeds=[9], on_evaluation=stop)
    assert samples == [0] * 4
    assert len(comparison.table().rows) == 2


@pytest.mark.sampled
@pytest.mark.parametrize("is_cached", [False, True])
def test_warnings_are_shown_once_per_call(is_cached, tmp_path):
    def schedule(samples):
        if samples == 16:
            warnings.warn("halfway", RuntimeWarning, stacklevel=1)
        return 1.0

    for _ in range(2):
        with pytest.warns(RuntimeWarning) as caught:
            conditions = {"a": {}, "b": {"seeds": 1}}
            sweep([lu.SGD()], conditions, seeds=2, schedule=schedule, cache=tmp_path if is_cached else None)
        assert [str(warning.message) for warning in caught] == ["halfway"]


def fail_run(*_):
    pytest.fail("A run has trained.")


def fixed_cycle(optimizer, steps):
    return OneCycleLR(optimizer, 0.05, total_steps=steps)


def test_global_clipping_is_not_replaced_for_some_methods():
    with pytest.raises(lu.ArgumentError, match=r"^LayUp\(\): max_grad_norm= .* Pass max_layer_grad_norm="):
        compare([lu.SGD(), lu.LayUp(2)], max_grad_norm=0.1, done=fail_run)


def test_ddp_with_a_link_needs_an_explicit_engine():
    arguments = {"task": toy_task(), "methods": [lu.LayUp(2), lu.DDP(2)], "samples": 32, "lr": 0.1, "done": fail_run}
    slow_link = {"link": lu.Link(latency=0.02)}
    with pytest.raises(lu.ArgumentError, match=r"engine=lu.Virtual\(forward="):
        lu.compare(**arguments, **slow_link)
    with pytest.raises(lu.ArgumentError, match=r"engine=lu.Virtual\(forward="):
        lu.sweep(conditions={"fast": {}, "slow": slow_link}, target=0.5, **arguments)


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"rates": None}, r"pass rates=\[\]"),
        ({"rates": [0.05, 0.1]}, r"pass rates=\[\]"),
        ({"rates": [0.05], "optimizer": torch.optim.AdamW}, r"pass rates=\[\]"),
        ({"configurations": 2}, "instead of configurations="),
        ({"lr": 0.3}, "instead of lr="),
        ({"samples": None, "seconds": 9, "scheduler": partial(fixed_cycle, steps=100)}, "pass rates="),
        ({"rates": None, "scheduler": {"SGD": lambda optimizer: CyclicLR(optimizer, 0.01, 0.1)}}, "pass rates="),
    ],
)
def test_rate_that_the_scheduler_overrides_is_neither_tuned_nor_reported(options, advice, monkeypatch):
    monkeypatch.setattr("minilayup.experiments.trials.train", fail_run)
    with pytest.raises(lu.ArgumentError, match=rf"^SGD\(\): scheduler= sets its own learning rates.* {advice}"):
        compare([lu.SGD()], **{"scheduler": fixed_cycle, "scheduler_every": "step", "lr": None, **options})


@pytest.mark.parametrize(
    "options", [{"rates": [], "lr": None}, {"lr": 0.05}, {"optimizer": torch.optim.AdamW, "lr": None}], ids=str
)
def test_scheduler_may_set_the_rate_if_nothing_else_does(options):
    assert compare([lu.SGD()], scheduler=fixed_cycle, **options).tried == {}


@pytest.mark.parametrize(
    "scheduler",
    [
        lambda optimizer, steps: OneCycleLR(optimizer, optimizer.param_groups[0]["lr"], total_steps=steps),
        lambda optimizer, steps: LambdaLR(optimizer, lambda step: min(1, step / 3)),  # Every rate starts at 0.
    ],
    ids=["one cycle", "warm-up"],
)
def test_scheduler_that_follows_the_optimizers_rate_is_tuned(scheduler):
    task = replace(toy_task(), accuracy=None)
    (scores,) = compare([lu.SGD()], task, scheduler=scheduler, rates=[0.01, 0.1], lr=None, samples=160).tried.values()
    assert scores[0.01] != scores[0.1]


def test_scheduler_may_fix_the_rate_of_one_group_and_follow_that_of_another():
    def optimizer(model):
        first, *others = model.parameters()
        return torch.optim.SGD([{"params": [first]}, {"params": others}], lr=0.1)

    def scheduler(optimizer, steps):
        return OneCycleLR(optimizer, [0.01, optimizer.param_groups[1]["lr"]], total_steps=steps)

    options = {"optimizer": optimizer, "scheduler": scheduler, "rates": [0.01, 0.1], "lr": None, "samples": 160}
    (scores,) = compare([lu.SGD()], replace(toy_task(), accuracy=None), **options).tried.values()
    assert scores[0.01] != scores[0.1]


@pytest.mark.parametrize("rule", [None, lu.rules.AdamW()], ids=["SGD", "AdamW"])
def test_momentum_that_the_scheduler_overrides_is_not_searched(rule):
    def scheduler(optimizer, steps, **options):
        return OneCycleLR(optimizer, optimizer.param_groups[0]["lr"], total_steps=steps, **options)

    search = partial(compare, [lu.SGD()], rule=rule, configurations=1, tuning_seeds=[1], lr=None, samples=160)
    with pytest.raises(lu.ArgumentError, match=r"sets its own momentum.* cycle_momentum=False"):
        search(scheduler=scheduler)
    assert search(scheduler=partial(scheduler, cycle_momentum=False)).tuned


def test_each_method_is_tuned_on_its_own_grid():
    task = replace(toy_task(), accuracy=None)
    optimizers = {"sgd": torch.optim.SGD, "adam": torch.optim.Adam}
    grids = {"sgd": [0.1, 0.3], "adam": [0.003, 0.01, 0.03]}
    options = {"lr": None, "tuning_seeds": [1], "evaluate_every": 16}
    together = compare(dict.fromkeys(grids, lu.SGD()), task, optimizer=optimizers, rates=grids, **options)
    for name, grid in grids.items():
        alone = compare({name: lu.SGD()}, task, optimizer=optimizers[name], rates=grid, **options)
        assert together.tried[name] == alone.tried[name]
        assert_same_weights(together.results[name][0], alone.first_run)
    assert "sgd: 0.1, 0.3; adam: 0.003, 0.01, 0.03; seeds: 1" in together.notes[0]


@pytest.mark.parametrize(
    ("rates", "lr", "expected"),
    [
        ({"SyncSGD": [0.3]}, {"SGD": 0.2}, [0.2, 0.3, 0.3]),
        ({"SyncSGD": [0.3], "SyncSGD(workers=3)": [0.4], "SGD": []}, None, [0.05, 0.3, 0.4]),
        ({"SyncSGD(workers=3)": [0.4]}, {"SGD": 0.2}, [0.2, 0.05, 0.4]),
    ],
)
def test_grids_have_the_keys_of_other_options(rates, lr, expected):
    options = {"rates": rates, "lr": lr, "tuning_seeds": [1], "evaluate_every": 32}
    comparison = sweep([lu.SGD(), lu.SyncSGD(2), lu.SyncSGD(3)], {"only": options}).comparisons["only"]
    assert [runs[0].settings["lr"] for runs in comparison.results.values()] == expected
    assert "SGD(): not tuned" in comparison.notes[0]


def test_method_without_a_grid_has_the_default_one():
    options = {"rates": {"SyncSGD": [0.3]}, "lr": None, "tuning_seeds": [1], "evaluate_every": 32}
    assert tuple(compare([lu.SGD(), lu.SyncSGD(2)], **options).tried["SGD()"]) == RATES


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rates": {"SDG": [0.1]}}, "rates='SDG' is not known. Did you mean 'SGD'"),
        ({"rates": {"SGD": 0.1}}, "rates=0.1 has type float. Pass a list"),
        ({"rates": 0.1}, "rates=0.1 has type float. Pass a list"),
        ({"rates": {"SGD": [-1]}}, "rates=-1 is not allowed"),
        ({"rates": {"SGD": [0.1]}, "lr": {"SGD": 0.1}}, r"fixes the learning rate of SGD\(\)"),
        ({"rates": {"SGD": [0.1]}, "configurations": 2}, "omit rates="),
    ],
)
def test_invalid_grid_is_rejected(options, message, no_training):
    with pytest.raises(lu.ArgumentError, match=message):
        compare([lu.SGD()], **{"lr": None, **options})
