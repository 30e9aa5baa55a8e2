"""The two-rank loop of ``docs/from-ddp.md``, as printed there. Step counts set each rank's pace, instead of sleeps."""

import math
import os
import re
import sys
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import pytest
import torch
from ranks import TIMEOUT
from torch.utils.data import DistributedSampler, Subset

import minilayup as lu

GUIDE = Path(__file__).parents[3] / "docs" / "from-ddp.md"
STEPS = 20  # Of DDP, per epoch.
SIZE = 2 * 32 * STEPS


@pytest.fixture
def folder(tmp_path):
    for code, name in re.findall(r"```python\n(# (\w+\.py)\n.*?)```", GUIDE.read_text("utf-8"), flags=re.DOTALL):
        (tmp_path / name).write_text(code, encoding="utf-8")
    return tmp_path


def run_rank(folder, durations, epochs_until_interrupt, resume):
    """Train for two epochs, and return the samples and learning rates of each."""
    os.chdir(folder)
    sys.path.insert(0, str(folder))
    epochs = []

    class Recorded(Subset):
        def __getitems__(self, indices):
            epochs[-1]["samples"] += indices
            return super().__getitems__(indices)

    class Paced(lu.layup):
        def __enter__(self):
            if len(epochs) == epochs_until_interrupt:
                raise InterruptedError
            epochs.append({"samples": [], "rates": []})
            return super().__enter__()

        def is_due(self):
            """Return whether this rank's next step ends no later than its peer's, or the epoch is over."""
            peer_end = (self.global_steps - self.steps + 1) * durations[1 - self.rank]
            return (self.steps + 1) * durations[self.rank] <= peer_end or self.global_steps >= 2 * STEPS

        def _on_step_end(self):
            epochs[-1]["rates"].append(self.optimizers[0].param_groups[0]["lr"])
            super()._on_step_end()
            assert self._group.mesh.wait(self.is_due, TIMEOUT)

    lu.layup = Paced
    with suppress(InterruptedError):
        import_module("with_layup").train(Recorded(import_module("script").train_set, range(SIZE)), 2, resume)
    return epochs


def get_shard(rank, epoch):
    sampler = DistributedSampler(range(SIZE), 2, rank)
    sampler.set_epoch(epoch)
    return list(sampler)


def assert_schedule_has_ended(folder):
    _, states = torch.load(folder / "checkpoint.pt")
    assert states["scheduler"]["last_epoch"] == 2 * STEPS
    assert states["optimizer"]["param_groups"][0]["lr"] == pytest.approx(0)


@pytest.mark.parametrize("calls", [[(2, False)], [(1, False), (2, True)]], ids=["uninterrupted", "resumed"])
def test_equal_ranks_have_the_samples_and_rates_of_ddp(folder, calls):
    launches = [lu.launch(run_rank, 2, folder, (1, 1), *call) for call in calls]
    for rank in range(2):
        first, second = (epoch for reports in launches for epoch in reports[rank])
        assert first["samples"] + second["samples"] == get_shard(rank, 0) + get_shard(rank, 1)
        cosine = [1e-3 * (1 + math.cos(math.pi * step / (2 * STEPS))) / 2 for step in range(2 * STEPS)]
        assert first["rates"] + second["rates"] == pytest.approx(cosine)
    assert_schedule_has_ended(folder)


def test_epoch_ends_after_40_percent_of_the_steps_that_ddp_needs_from_a_straggler(folder):
    fast, slow = lu.launch(run_rank, 2, folder, (1, 4), 2, False)
    for epoch in range(2):
        assert slow[epoch]["samples"] == get_shard(1, epoch)[: 8 * 32]
        assert fast[epoch]["samples"] == (get_shard(0, epoch) * 2)[: 32 * 32]
    assert_schedule_has_ended(folder)
