"""With one worker, each of the five main methods matches ``torch.optim``."""

import pytest
import torch
from common import slow_case, warns_if
from reference import (
    METHODS,
    MODELS,
    RULES,
    SCHEDULES,
    assert_bitwise_equal,
    reference_weights,
    trained_weights,
)

METHODS_AND_ENGINES = [
    *((method, "virtual") for method in METHODS),
    *((method, "threads") for method in ("layup", "pd-live")),
]


@pytest.mark.sampled
@pytest.mark.parametrize("method, engine", METHODS_AND_ENGINES)
@pytest.mark.parametrize("rule", RULES)
def test_single_worker_matches_torch_optim(rule, method, engine):
    actual = trained_weights("mlp", rule, method, engine)
    expected = reference_weights("mlp", rule)
    if rule == "adamw":
        assert all(torch.allclose(actual[name], expected[name], rtol=0, atol=1e-6) for name in expected)
    else:
        assert_bitwise_equal(actual, expected)


@pytest.mark.sampled
@pytest.mark.ci_cases("*-layup-threads", "gpt-*", "cnn*")
@pytest.mark.parametrize(
    "method, engine",
    [
        (method, engine) if (method, engine) == ("layup", "threads") else slow_case(method, engine)
        for method, engine in METHODS_AND_ENGINES
    ],
)
@pytest.mark.parametrize("model", [*list(MODELS)[1:], "gpt"])
def test_single_worker_matches_torch_optim_for_every_model(model, method, engine):
    assert_bitwise_equal(trained_weights(model, "nesterov", method, engine), reference_weights(model, "nesterov"))


@pytest.mark.sampled
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("schedule", list(SCHEDULES)[1:])
def test_single_worker_matches_torch_optim_with_schedule(schedule, method):
    assert_bitwise_equal(
        trained_weights("mlp", "momentum", method, "virtual", schedule), reference_weights("mlp", "momentum", schedule)
    )


@pytest.mark.sampled
@pytest.mark.parametrize("method, engine", METHODS_AND_ENGINES)
@pytest.mark.parametrize("model", ["mlp", "partly used"])
def test_micro_batches_match_gradient_accumulation(model, method, engine):
    expected = reference_weights(model, "momentum", micro_batches=4)
    with warns_if(method in ("pd-live", "pd-stashed", "d-asgd"), "the backward threads mostly wait"):
        assert_bitwise_equal(trained_weights(model, "momentum", method, engine, micro_batches=4), expected)


@pytest.mark.sampled
@pytest.mark.parametrize("model, layers", [("mlp", "parameter"), ("mlp", ["1", "3"]), ("gpt", "block")])
@pytest.mark.parametrize("method", ["sgd-layer", "layup", "pd-live"])
def test_layer_granularity_does_not_affect_single_worker(method, model, layers):
    assert_bitwise_equal(
        trained_weights(model, "nesterov", method, "virtual", layers=layers), reference_weights(model, "nesterov")
    )
