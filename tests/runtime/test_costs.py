"""Per-layer FLOP counts and virtual durations."""

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.runtime.costs import count_flops, layer_costs

BATCH = (torch.ones(8, 4), torch.zeros(8, dtype=torch.long))
MODEL = nn.Sequential(nn.Linear(4, 6), nn.Linear(6, 2))
TASK = lu.Task(MODEL, BATCH, BATCH, lu.tasks.classification_loss)


def test_linear_layers_take_two_flops_per_weight_and_sample():
    flops = count_flops(TASK, MODEL, BATCH)
    assert flops.layers == (2 * 8 * 24, 2 * 8 * 12)
    assert flops.beta == pytest.approx((24 + 2 * 12) / (24 + 12))  # the first layer needs no input gradient


@pytest.mark.parametrize("cost", ["equal", "flops", "measured"])
def test_layer_costs_sum_to_the_duration_of_each_pass(cost):
    costs = layer_costs(cost, TASK, MODEL, BATCH, "module", forward=1.0, backward=3.0)
    assert len(costs["forward"]) == len(costs["backward"]) == 2
    assert sum(costs["forward"]) == pytest.approx(1.0)
    assert sum(costs["backward"]) == pytest.approx(3.0)
