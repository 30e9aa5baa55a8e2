"""The scripts of ``docs/from-ddp.md``, as printed there. Step counts set each rank's pace, instead of sleeps."""

import itertools
import math
import os
import random
import re
import runpy
import sys
import warnings
from contextlib import nullcontext, suppress
from importlib import import_module
from itertools import chain, count, repeat
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from ranks import TIMEOUT, free_port
from torch.utils.data import DataLoader, DistributedSampler, Subset

import minilayup as lu
from tests.runtime.loops.common import assert_same_weights
from tests.runtime.loops.test_layup import set_rank

GUIDE = Path(__file__).parents[3] / "docs" / "from-ddp.md"
DETAILS = GUIDE.with_name("custom-loops.md")
STEPS = 20  # Of DDP, per epoch.
SIZE = 2 * 32 * STEPS


@pytest.fixture
def folder(tmp_path):
    text = GUIDE.read_text("utf-8") + DETAILS.read_text("utf-8")
    for code, name in re.findall(r"```python\n(# (\w+\.py)\n.*?)```", text, flags=re.DOTALL):
        (tmp_path / name).write_text(code, encoding="utf-8")
    return tmp_path


def apply_diff(source, diff):
    """Apply each hunk of a diff that ignores indentation to the one place where it fits."""
    lines = source.splitlines()
    for hunk in map(str.splitlines, diff.split("@@\n")):
        old = [line[1:].strip() for line in hunk if line[0] != "+"]
        stripped = [line.strip() for line in lines]
        [start] = [index for index in range(len(lines)) if stripped[index : index + len(old)] == old]
        lines[start : start + len(old)] = [line[1:] for line in hunk if line[0] != "-"]
    return "\n".join(lines) + "\n"


def get_diffs():
    return re.findall(r"```diff\n(.*?)```", GUIDE.read_text("utf-8"), flags=re.DOTALL)


def enter_folder(folder):
    os.chdir(folder)
    sys.path.insert(0, str(folder))
    warnings.simplefilter("error", UserWarning)
    warnings.filterwarnings("default", "Gossip skipped")  # As in pyproject.toml: the share depends on the load.


def test_both_steps_turn_the_ddp_script_into_the_layup_script(folder):
    script = (folder / "with_ddp.py").read_text("utf-8").replace("with_ddp", "with_layup")
    for diff in get_diffs():
        script = apply_diff(script, diff)
    assert script == (folder / "with_layup.py").read_text("utf-8")


def train_scripts(folder, *names):
    enter_folder(folder)
    return [import_module(name).train(Subset(import_module("script").train_set, range(SIZE)), 2) for name in names]


@pytest.mark.slow
def test_each_step_equals_ddp_with_one_rank(folder):
    ported = apply_diff((folder / "with_ddp.py").read_text("utf-8"), get_diffs()[0])
    (folder / "ported.py").write_text(ported, encoding="utf-8")
    (folder / "unclipped.py").write_text(re.sub(".*clip_grad_norm_.*\n", "", ported), encoding="utf-8")
    [(ddp, first, second, unclipped)] = lu.launch(
        train_scripts, 1, folder, "with_ddp", "ported", "with_layup", "unclipped"
    )
    assert_same_weights(first, ddp)
    assert_same_weights(second, ddp)
    assert not torch.equal(unclipped[1].weight, ddp[1].weight)


def test_first_step_removes_only_the_wrapper():
    [removed] = re.findall(r"^-.*", get_diffs()[0], flags=re.MULTILINE)
    assert "DistributedDataParallel(model)" in removed


def test_loop_of_the_docstring_ends_if_the_loader_is_empty():
    class Empty:
        passes = count()

        def __iter__(self):
            assert next(self.passes) < 100
            return iter([])

    [source] = set(re.findall(r" in (chain\.\S+repeat.+?):", lu.layup.__doc__))
    assert not list(eval(source, {"chain": chain, "repeat": repeat, "loader": Empty(), "context": Mock(ranks=2)}))


@pytest.fixture
def enumerate_epoch(folder):
    return runpy.run_path(folder / "shared_epoch.py")["enumerate_epoch"]


@pytest.mark.parametrize("has_partial_step", [False, True])
@pytest.mark.parametrize("accumulation", [1, 4])
@pytest.mark.parametrize("peer_speed", [0, 0.5, 1, 5])
def test_index_and_schedule_end_with_the_epoch_at_any_speed(
    enumerate_epoch, peer_speed, accumulation, has_partial_step
):
    [formula] = re.findall(r"`(epoch \* steps .+?)`", GUIDE.read_text("utf-8"))
    loader = range(42)
    steps = (math.ceil if has_partial_step else math.floor)(len(loader) / accumulation)
    for seed in range(20):
        rng = random.Random(seed)
        context = SimpleNamespace(ranks=3, steps=0, global_steps=rng.choice([0, 7]))  # The peers may start earlier.
        scheduler = Mock()
        pending, seen = [], []
        for index, _ in enumerate_epoch(loader, context, steps, scheduler, accumulation):
            context.global_steps += round(rng.uniform(0, 4 * peer_speed / accumulation))  # While the batch is loaded.
            counter = eval(formula, {"epoch": 1, "steps": steps, "index": index, "accumulation": accumulation})
            assert counter == steps + scheduler.step.call_count
            assert scheduler.step.call_count == index // accumulation < steps
            pending.append(index)
            seen.append(index)
            if (index + 1) % accumulation == 0 or (has_partial_step and index == len(loader) - 1):
                assert pending == list(range(index - index % accumulation, index + 1))
                pending.clear()
                context.steps += 1
                context.global_steps += 1
        assert not pending
        assert context.steps >= 1
        assert context.global_steps > 3 * (steps - 1)  # The peers may still be making the last step.
        assert seen.count((steps - 1) * accumulation) <= 1  # timm shortens every step after an incomplete one.
        assert scheduler.step.call_count == steps


@pytest.mark.parametrize("loader", [[], range(5)])
def test_one_rank_enumerates_the_loader_even_if_every_step_is_skipped(enumerate_epoch, loader):
    context = SimpleNamespace(ranks=1, steps=0, global_steps=0)
    assert list(enumerate_epoch(loader, context, len(loader))) == list(enumerate(loader))


def pace(durations, last_step=math.inf):
    """Return `lu.layup` for ranks whose steps take at least these times. No rank waits once ``last_step`` has begun."""

    class Paced(lu.layup):
        def is_due(self):
            """Return whether the others have made their share of the steps before this rank's next one."""
            share = self.steps * sum(durations[self.rank] / duration for duration in durations)
            is_ending = self.global_steps >= self.ranks * last_step or bool(self._group.transport._finished_peers)
            return durations[self.rank] == 1 or self.global_steps >= share or is_ending

        def _on_step_end(self):
            super()._on_step_end()
            assert self._group.mesh.wait(self.is_due, TIMEOUT)

    return Paced


def read_interval_loop():
    [code] = re.findall(r"```py\n(def repeat_epochs.*?)```", GUIDE.read_text("utf-8"), flags=re.DOTALL)
    return code


def run_intervals(folder, first_step, max_steps, mode="step 2", durations=None):
    """Run the loop that counts steps, on epochs of 7 steps and with a save every 5. Return its steps and its saves."""

    def train_step(batches, step):
        steps.append((step, optimizer.param_groups[0]["lr"]))
        (model(next(batches)) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if mode != "step 2":
            scheduler.step()

    code = read_interval_loop()
    if mode == "step 1":
        [loop] = re.findall(r"For step 1, write `(.+?)`", GUIDE.read_text("utf-8"))
        code = re.sub("for index, _ in .*", f"{loop}:", code)

    torch.manual_seed(0)
    data = torch.randn(7 * 2 * int(os.environ["WORLD_SIZE"]), 4)
    sampler = DistributedSampler(data, int(os.environ["WORLD_SIZE"]), int(os.environ["RANK"]))
    loader = DataLoader(data, batch_size=2, sampler=sampler)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.Adam(model.parameters(), lr=1.0)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + first_step + step))
    steps, saves = [], {}

    def save(step):
        saves[step] = (model.weight.tolist(), optimizer.param_groups[0]["lr"])

    if mode == "plain":
        step = first_step
        for epoch in range(max_steps):
            sampler.set_epoch(epoch)
            for batch in loader:
                if step >= max_steps:
                    break
                train_step(iter([batch]), step)
                step += 1
                if step % 5 == 0:
                    save(step)
    else:
        names = runpy.run_path(folder / "shared_epoch.py") | {"itertools": itertools, "sampler": sampler}
        names |= {"lu": SimpleNamespace(layup=pace(durations)) if durations else lu, "loader": loader, "model": model}
        names |= {"optimizer": optimizer, "scheduler": scheduler, "train_step": train_step, "save": save}
        exec(code, names | {"first_epoch": 0, "first_step": first_step, "max_steps": max_steps, "save_every": 5})
    return steps, saves, model.weight.tolist()


@pytest.mark.sampled
@pytest.mark.parametrize("mode", ["step 1", "step 2"])
@pytest.mark.parametrize(("first_step", "max_steps"), [(0, 17), (0, 14), (3, 15), (10, 10)])
def test_loop_that_counts_steps_equals_the_plain_one_with_one_rank(folder, first_step, max_steps, mode, monkeypatch):
    set_rank(monkeypatch, 0, 1, free_port())
    assert run_intervals(folder, first_step, max_steps, mode) == run_intervals(folder, first_step, max_steps, "plain")


@pytest.mark.slow
@pytest.mark.parametrize("durations", [(6, 1, 1), (1, 1, 6)], ids=["rank 0 is slow", "rank 2 is slow"])
def test_loop_that_counts_steps_stops_within_an_epoch_and_makes_every_save_with_a_straggler(folder, durations):
    reports = lu.launch(run_intervals, 3, folder, 0, 23, "step 2", durations)
    _, expected_saves, expected_weights = reports[0]
    assert {step: rate for step, (_, rate) in expected_saves.items()} == {s: 1 / (1 + s) for s in (5, 10, 15, 20)}
    for steps, saves, weights in reports:
        assert (saves, weights) == (expected_saves, expected_weights)
        assert all(step < 23 and rate == 1 / (1 + step) for step, rate in steps)

    counts = [len(steps) for steps, _, _ in reports]
    assert counts[durations.index(6)] < 23 / 2  # It has skipped steps, which a test inside the context would miss.
    assert sum(counts) > 3 * 23 - 2 * 5  # An interval may end as soon as its last step has begun.


@pytest.mark.filterwarnings("error::UserWarning")
def test_gan_step_equals_the_plain_loop_only_with_its_new_lines(folder):
    def run(name, port):
        gan = runpy.run_path(folder / name)
        torch.manual_seed(0)
        models, optimizers = gan["make_gan"]()
        with port(models, optimizers) as context:
            for real in (torch.randn(320, 2) + 3).split(32):
                gan["train_step"](models, optimizers, real)
        assert context is None or context.steps == 2 * 10  # Each model's update counts.
        return models

    (folder / "plain.py").write_text(re.sub(r".*# New.*\n", "", (folder / "gan.py").read_text("utf-8")), "utf-8")
    assert_same_weights(run("gan.py", lu.layerwise), run("plain.py", lambda *_: nullcontext()))
    with pytest.warns(UserWarning, match="requires_grad_"):
        run("plain.py", lu.layerwise)


def run_rank(folder, durations, epochs_until_interrupt, resume):
    """Train for two epochs, and return the samples and learning rates of each."""
    enter_folder(folder)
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


@pytest.mark.slow
@pytest.mark.parametrize("calls", [[(2, False)], [(1, False), (2, True)]], ids=["uninterrupted", "resumed"])
def test_equal_ranks_have_the_samples_and_rates_of_ddp(folder, calls):
    launches = [lu.launch(run_rank, 2, folder, (1, 1), *call) for call in calls]
    for rank in range(2):
        first, second = (epoch for reports in launches for epoch in reports[rank])
        assert first["samples"] + second["samples"] == get_shard(rank, 0) + get_shard(rank, 1)
        cosine = [1e-3 * (1 + math.cos(math.pi * step / (2 * STEPS))) / 2 for step in range(2 * STEPS)]
        assert first["rates"] + second["rates"] == pytest.approx(cosine)
    assert_schedule_has_ended(folder)


@pytest.mark.slow
def test_epoch_ends_after_40_percent_of_the_steps_that_ddp_needs_from_a_straggler(folder):
    fast, slow = lu.launch(run_rank, 2, folder, (1, 4), 2, False)
    for epoch in range(2):
        assert slow[epoch]["samples"] == get_shard(1, epoch)[: 8 * 32]
        assert fast[epoch]["samples"] == (get_shard(0, epoch) * 2)[: 32 * 32]
    assert_schedule_has_ended(folder)
