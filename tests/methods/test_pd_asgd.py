"""Staleness from decoupled forward and backward passes."""

import pytest
import torch
from reference import (
    BATCH,
    SEED,
    STEPS,
    make_task,
    reference_weights,
)

import minilayup as lu
from minilayup.rules import SGD


def test_two_views_cause_staleness_of_one():
    """With a second view, the next batch reads the weights before the current batch has updated them."""
    task = make_task("mlp")
    result = lu.train(
        task,
        lu.PDASGD(1, 1, slack=0),
        samples=STEPS * BATCH,
        batch_size=BATCH,
        rule=SGD(0.1),
        seed=SEED,
        engine=lu.Virtual(jitter=0),
        progress=False,
    )
    assert result.trace.max_staleness() == 1
    assert not torch.equal(result.model.state_dict()["1.weight"], reference_weights("mlp", "plain")["1.weight"])


def test_accumulation_is_reported_because_it_idles_the_backward_threads():
    task = lu.tasks.quadratic()
    with pytest.warns(UserWarning, match=r"micro_batches=4.*backward threads mostly wait"):
        lu.train(task, lu.PDASGD(), samples=8, batch_size=8, micro_batches=4, engine="virtual", progress=False)
