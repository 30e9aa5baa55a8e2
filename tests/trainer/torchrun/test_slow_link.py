"""No rank is lost when each transfer of the model takes longer than the heartbeat timeout."""

import pytest
import slow_link
import torch

import minilayup as lu
from minilayup.methods import DDP


@pytest.mark.ci_cases("layup")
@pytest.mark.slow
@pytest.mark.parametrize("has_own_loop", [False, True], ids=["train", "layup"])
def test_slow_link_loses_no_rank(has_own_loop):
    (failures, weights), (other_failures, other_weights) = lu.launch(slow_link.train, 2, has_own_loop)
    assert failures == other_failures == []
    assert torch.equal(weights, other_weights)


@pytest.mark.slow
def test_rank_that_waits_for_a_collective_is_not_hung():
    assert lu.launch(slow_link.train_with_late_all_reduce, 2, [lu.SyncSGD(2), DDP(2)], 1.5) == [[16, 16]] * 2
