"""Tests of the critical learning rate search against known stability thresholds."""

import json
import math
from functools import partial
from itertools import pairwise
from typing import Any

import pytest
import torch

import minilayup as lu
from minilayup import theory
from minilayup.errors import ArgumentError
from minilayup.experiments.critical import Critical, critical_rate
from minilayup.models import mlp

QUADRATIC = lu.tasks.quadratic(eigenvalues=[0.2, 1.0], rows=8)
INITIAL_LOSS = float(QUADRATIC.loss(QUADRATIC.model(), torch.zeros(1, 2)).detach())  # On the test set.
NO_JITTER = lu.Virtual(jitter=0)


def search(method: Any = None, task: Any = QUADRATIC, **options: Any) -> Critical:
    """Run a search, by default on the quadratic and between 1/8 and 8, with a resolution below 5%."""
    defaults = {
        "target": 0.01 * INITIAL_LOSS,
        "samples": 8 * 200,
        "low": 0.125,
        "high": 8.0,
        "seeds": [0],
        "batch_size": 8,
    }
    return critical_rate(task, lu.SGD() if method is None else method, **{"engine": NO_JITTER, **defaults, **options})


def clusters() -> lu.Task:
    """Return a classification task with three well-separated clusters."""
    generator = torch.Generator().manual_seed(0)
    y = torch.arange(96) % 3
    x = torch.randn(96, 4, generator=generator) + 3 * torch.eye(3, 4)[y]
    model = partial(mlp, width=8, hidden=1, inputs=4, classes=3)
    return lu.Task(model, (x, y), (x, y), lu.tasks.classification_loss, lu.tasks.classification_accuracy, "clusters")


@pytest.mark.slow
def test_sgd_threshold_matches_theory() -> None:
    critical = search(seeds=[0, 1])
    assert critical.resolution == pytest.approx(64 ** (1 / 128) - 1)
    for reached, failed in critical.brackets:
        assert reached <= theory.delay_border(0) * 1.001
        assert failed >= theory.delay_border(0) * 0.99
    assert critical.mean == pytest.approx(theory.delay_border(0), rel=critical.resolution + 0.01)
    assert critical.spread == 0  # The quadratic has no noise, so all seeds agree.


@pytest.mark.slow
@pytest.mark.parametrize("slack", [0, 1])
def test_threshold_with_constant_staleness_matches_theory(slack: int) -> None:
    """Stashed PD-ASGD with one backward thread is gradient descent with a delay of 1 + slack."""
    critical = search(lu.PDASGD(1, 1, slack, weights="stashed"))
    assert critical.mean == pytest.approx(theory.delay_border(1 + slack), rel=critical.resolution + 0.01)


@pytest.mark.slow
def test_bracket_has_adjacent_rates_that_succeed_and_fail() -> None:
    critical = search(steps=4, samples=3200)
    reached, failed = critical.brackets[0]
    rates = [0.125 * 64 ** (index / 16) for index in range(17)]
    assert any(math.isclose(reached, a) and math.isclose(failed, b) for a, b in pairwise(rates))
    options = {"samples": 3200, "batch_size": 8, "engine": NO_JITTER, "progress": False}
    assert lu.train(QUADRATIC, lu.SGD(), rule=lu.rules.SGD(reached), **options).score <= 0.01 * INITIAL_LOSS
    with pytest.raises(lu.Diverged):
        lu.train(QUADRATIC, lu.SGD(), rule=lu.rules.SGD(failed), **options)


def test_diverged_runs_miss_an_accuracy_target() -> None:
    options = {"task": clusters(), "target": 0.8, "samples": 480, "low": 0.05, "high": 1e6, "steps": 5}
    critical = search(**options)
    assert critical.metric == "accuracy"
    assert 0.05 <= critical.mean < 1e6
    with pytest.raises(lu.Diverged):
        lu.train(
            options["task"],
            lu.SGD(),
            samples=480,
            rule=lu.rules.SGD(1e6),
            batch_size=8,
            progress=False,
            engine="virtual",
        )


@pytest.mark.slow
def test_search_is_reproducible_and_seeds_are_independent() -> None:
    options = {"task": clusters(), "target": 0.8, "samples": 480, "low": 0.05, "high": 1e4, "steps": 5}
    options["engine"] = lu.Virtual(jitter=0.3)
    both = search(lu.Hogwild(3), seeds=[1, 0], **options)
    assert both == search(lu.Hogwild(3), seeds=[1, 0], **options)
    assert both.brackets == tuple(search(lu.Hogwild(3), seeds=[s], **options).brackets[0] for s in (1, 0))
    assert search(lu.Hogwild(3), seeds=2, **options).seeds == (0, 1)


@pytest.mark.slow
def test_optimizer_schedule_and_stragglers_are_passed_to_train() -> None:
    """Heavy-ball momentum mu moves the stability threshold to 2 (1 + mu). A schedule factor of 1/2 doubles it."""
    heavy = search(rule=lambda lr: lu.rules.SGD(lr, momentum=0.5))
    assert heavy.mean == pytest.approx(3.0, rel=heavy.resolution + 0.01)
    halved = search(schedule=lambda samples: 0.5)
    assert halved.mean == pytest.approx(4.0, rel=halved.resolution + 0.01)
    assert search(lu.Hogwild(2), slow={1: 2.0}, steps=3, samples=800).method == "Hogwild()"


@pytest.mark.slow
def test_search_takes_one_run_per_step_and_untested_bound() -> None:
    assert search(steps=5, samples=800).runs == 5
    assert search(low=1.9, steps=2).runs == 3  # The search ends at low, so it must test low too.


def test_result_has_statistics_text_and_json(capsys: pytest.CaptureFixture[str]) -> None:
    critical = Critical("SGD()", "toy", "accuracy", 0.8, 1280, (0, 1), ((0.25, 0.5), (0.75, 1.5)), 14)
    assert critical.rates == (0.25, 0.75)
    assert critical.mean == 0.5
    assert critical.resolution == 1
    assert critical.spread == pytest.approx(math.sqrt(0.125))
    assert str(critical).startswith("SGD() on toy: critical learning rate 0.5 ± 0.35 (2 seeds, resolution 100.0%)")
    assert str(critical).endswith("for a test accuracy >= 0.8 after 1,280 samples")
    assert json.loads(json.dumps(critical.to_dict()))["rates"] == [0.25, 0.75]

    text = str(search(steps=1))
    assert "(1 seed," in text
    assert "loss <=" in text
    assert capsys.readouterr().out == ""


@pytest.mark.slow
def test_bounds_that_exclude_the_threshold_are_rejected() -> None:
    with pytest.raises(ArgumentError, match=r"low=3 does not reach .* with seed 0.*Decrease low="):
        search(low=3.0, steps=2)
    with pytest.raises(ArgumentError, match=r"high=1\.5 still reaches .* with seed 0.*Increase high="):
        search(high=1.5, steps=2)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "options, pattern",
    [
        ({"task": "quadratic"}, "task='quadratic'.*str"),
        ({"method": lu.SGD}, "method.*class.*SGD"),
        ({"target": math.inf}, "target=inf .*finite"),
        ({"target": math.nan}, "target=nan"),
        ({"task": clusters(), "target": 1.5}, r"target=1\.5 .*at most 1"),
        ({"samples": 0}, "samples=0"),
        ({"samples": None}, "samples=None"),
        ({"low": 0.0}, r"low=0\.0 .*above 0"),
        ({"low": 1.0, "high": 1.0}, r"high=1\.0 .*above 1"),
        ({"high": math.inf}, "high=inf"),
        ({"seeds": []}, "seeds=.* is empty"),
        ({"seeds": 0}, "seeds=0"),
        ({"seeds": [0, -1]}, "seeds=-1"),
        ({"seeds": "01"}, "seeds='01'"),
        ({"steps": 0}, "steps=0"),
        ({"rule": lu.rules.SGD(0.1)}, "rule=SGD.*a function of the learning rate"),
        ({"rule": lambda lr: lr}, r"rule\(0\.125\)=0\.125.*float"),
        ({"engine": lu.Threads()}, "engine=Threads.*a virtual clock"),
        ({"engine": "virtual"}, "engine='virtual'.*str"),
        ({"batch_size": 0}, "batch_size=0"),
        ({"slow": {3: 2.0}}, "3 of slow=.*not a worker"),
    ],
)
def test_invalid_arguments_are_rejected(options: dict[str, Any], pattern: str) -> None:
    with pytest.raises(ArgumentError, match=pattern):
        search(**options)
