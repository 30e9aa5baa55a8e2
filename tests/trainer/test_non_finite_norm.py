"""With ``max_grad_norm=``, an update whose gradient norm is not finite is skipped, with a warning."""

import math

import pytest
import torch

import minilayup as lu
from tests.loops.common import assert_same_weights, compute_loss, make_batches, make_mlp, make_twins


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_context_matches_a_loop_that_guards_its_step(value):
    def fit(model, optimizer):
        for step, batch in enumerate(make_batches(6)):
            (compute_loss(model, *batch) * (value if step in (0, 3) else 1)).backward()
            if torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1).isfinite():
                optimizer.step()
            optimizer.zero_grad()

    model, reference = make_twins()
    fit(reference, torch.optim.AdamW(reference.parameters()))
    optimizer = torch.optim.AdamW(model.parameters())
    context = lu.layerwise(model, optimizer, update="block", max_grad_norm=0.1)
    with pytest.warns(UserWarning, match="not finite.*skipped") as caught, context:
        fit(model, optimizer)
    assert len(caught) == 1
    assert_same_weights(model, reference)


def loss_with_nan_gradient_for_zeros(model, batch):
    loss = compute_loss(model, *batch)
    return loss if batch[0].any() else loss + (0 * loss).sqrt()


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["virtual", "processes"])
@pytest.mark.parametrize("method", [lu.SGD(), lu.SyncSGD(2), lu.DDP(2), lu.SyncPipeline(2)], ids=str)
def test_run_keeps_the_weights_from_before_the_bad_batches(method, engine):
    [(x, y)] = make_batches(1, size=64)
    x[48:] = 0
    task = lu.Task(make_mlp, (x, y), (x, y), loss_with_nan_gradient_for_zeros)
    options = {"batch_size": 8, "shuffle": False, "max_grad_norm": 1.0, "engine": engine, "progress": False}
    options["evaluate_every"] = 32
    with pytest.warns(UserWarning, match="not finite.*skipped"):
        result = lu.train(task, method, samples=64, optimizer=torch.optim.AdamW, **options)
    assert_same_weights(result.model, lu.train(task, method, samples=48, optimizer=torch.optim.AdamW, **options).model)
