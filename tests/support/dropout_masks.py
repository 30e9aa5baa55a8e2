"""A loss that records the dropout masks of a checkpointed block."""

import itertools
import os

import pytest
import torch
import torch.nn.functional as F
from torch.utils.checkpoint import checkpoint

reentrant_or_not = pytest.mark.parametrize("use_reentrant", [False, True])


class MaskRecorder:
    """A loss followed by dropout, which is checkpointed in some calls and has the rate ``rate(call)``."""

    def __init__(self, loss, use_reentrant, calls=range(10**6), rate=lambda call: 0.5):
        self.loss, self.use_reentrant, self.calls, self.rate = loss, use_reentrant, calls, rate
        self.counter = itertools.count()
        self.masks = []

    def __call__(self, model, batch):
        value = self.loss(model, batch)
        if not value.requires_grad:
            return value
        call, masks = next(self.counter), []
        self.masks.append(masks)

        def drop(hidden):
            os.sched_yield()
            masks.append(F.dropout(torch.ones(20_000), self.rate(call)))  # Large enough to release the GIL.
            return hidden * masks[-1][0]

        return checkpoint(drop, value, use_reentrant=self.use_reentrant) if call in self.calls else drop(value)

    def count_pairs(self):
        """Return the numbers of right and of wrong recomputations."""
        results = [torch.equal(*masks) for masks in self.masks if len(masks) == 2]
        return results.count(True), results.count(False)
