"""The scripts of ``docs/from-ddp.md``, as printed there. Step counts set each rank's pace, instead of sleeps."""

import difflib
import math
import os
import re
import runpy
import sys
import warnings
from contextlib import nullcontext
from importlib import import_module
from itertools import chain
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from shared_epochs import make_parts, straggle, take_step
from torch.utils.data import DataLoader, DistributedSampler, Subset

import minilayup as lu
from tests.loops.common import assert_same_weights

GUIDE = Path(__file__).parents[2] / "docs" / "from-ddp.md"
DETAILS = GUIDE.with_name("custom-loops.md")
STEPS = 20  # Of DDP, per epoch.
SIZE = 2 * 32 * STEPS


@pytest.fixture
def folder(tmp_path):
    text = GUIDE.read_text("utf-8") + DETAILS.read_text("utf-8")
    for code, name in re.findall(r"```python\n(# (\w+\.py)\n.*?)```", text, flags=re.DOTALL):
        (tmp_path / name).write_text(code, encoding="utf-8")
    return tmp_path


def list_changes(diff):
    """Return the added and removed lines of a diff, without their indentation."""
    return {line[0] + line[1:].strip() for line in diff if line[0] in "+-" and line[1:].strip()}


def enter_folder(folder):
    os.chdir(folder)
    sys.path.insert(0, str(folder))
    warnings.simplefilter("error", UserWarning)
    warnings.filterwarnings("default", "Gossip skipped")  # As in pyproject.toml: the share depends on the load.


@pytest.mark.parametrize("page", [GUIDE, GUIDE.parents[1] / "README.md"], ids=lambda page: page.name)
def test_diff_is_the_whole_port(folder, page):
    scripts = [(folder / f"{name}.py").read_text("utf-8").splitlines()[1:] for name in ("with_ddp", "with_layup")]
    [diff] = re.findall(r"```diff\n(.*?)```", page.read_text("utf-8"), flags=re.DOTALL)
    changes = list_changes(difflib.ndiff(*([line.strip() for line in script] for script in scripts)))
    assert changes == list_changes(diff.splitlines()) | {"+import minilayup as lu"}


def train_scripts(folder, *names):
    enter_folder(folder)
    return [import_module(name).train(Subset(import_module("script").train_set, range(SIZE)), 2) for name in names]


@pytest.mark.slow
def test_port_equals_ddp_with_one_rank(folder):
    port = (folder / "with_layup.py").read_text("utf-8")
    (folder / "unclipped.py").write_text(re.sub(".*clip_grad_norm_.*\n", "", port), encoding="utf-8")
    (folder / "unscheduled.py").write_text(port.replace(", on_step=scheduler.step", ""), encoding="utf-8")
    [(ddp, ported, *controls)] = lu.launch(
        train_scripts, 1, folder, "with_ddp", "with_layup", "unclipped", "unscheduled"
    )
    assert_same_weights(ported, ddp)
    assert not any(torch.equal(control[1].weight, ddp[1].weight) for control in controls)


def run_intervals(first_step, max_steps, is_ported=True, straggler=None):
    """Run the loop that acts at exact steps, on epochs of 17 steps and with a save every 10."""

    def train_step(batch):
        steps.append((batch.tolist(), optimizer.param_groups[0]["lr"]))
        (model(batch) - 1).square().mean().backward()
        if is_ported:
            straggle(names["context"], straggler)
        optimizer.step()
        optimizer.zero_grad()

    def save(step):
        saves[step] = (model.weight.tolist(), optimizer.param_groups[0]["lr"])

    torch.manual_seed(0)
    rank, ranks = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
    data = torch.randn(17 * 2 * ranks, 4)
    sampler = DistributedSampler(data, ranks, rank)
    loader = DataLoader(data, batch_size=2, sampler=sampler)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.Adam(model.parameters(), lr=1.0)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + first_step + step))
    steps, saves = [], {}

    if is_ported:
        [code] = re.findall(r"```py\n(while step.*?)```", GUIDE.read_text("utf-8"), flags=re.DOTALL)
        names = {"lu": lu, "sampler": sampler, "loader": loader, "model": model, "optimizer": optimizer}
        names |= {"scheduler": scheduler, "train_step": train_step, "save": save}
        names |= {"step": first_step, "max_steps": max_steps, "save_every": 10}
        exec(code, names)
    for step in range(first_step, first_step if is_ported else max_steps):
        sampler.set_epoch(step // 17)
        train_step(list(loader)[step % 17])
        scheduler.step()
        if (step + 1) % 10 == 0:
            save(step + 1)
    return steps, saves


@pytest.mark.parametrize(("first_step", "max_steps"), [(0, 37), (0, 34), (13, 30), (10, 10)])
def test_loop_that_acts_at_exact_steps_equals_the_plain_one_with_one_rank(first_step, max_steps):
    assert run_intervals(first_step, max_steps) == run_intervals(first_step, max_steps, is_ported=False)


@pytest.mark.parametrize(("accumulation", "saves"), [(1, [8, 16]), (3, [9, 16]), (4, [8, 18]), (7, [10, 17])])
def test_loop_that_acts_at_exact_steps_saves_with_any_accumulation_and_a_shuffled_loader(accumulation, saves):
    def train_step(batch):
        samples.append(batch.item())
        if (names["index"] + 1) % accumulation == 0 or names["index"] == 9:
            take_step(model, optimizer)

    model, optimizer = make_parts()
    samples, saved = [], []
    [code] = re.findall(r"```py\n(while step.*?)```", GUIDE.read_text("utf-8"), flags=re.DOTALL)
    names = {"lu": lu, "sampler": Mock(), "loader": DataLoader(range(10), shuffle=True), "scheduler": Mock()}
    names |= {"model": model, "optimizer": optimizer, "train_step": train_step, "save": saved.append}
    names |= {"step": 0, "max_steps": 20, "save_every": 8}
    exec(code.replace("stop=stop", f"stop=stop, accumulation={accumulation}"), names)
    assert sorted(samples[:10]) == sorted(samples[10:]) == list(range(10))
    assert saved == saves
    assert names["scheduler"].step.call_count == 2 * math.ceil(10 / accumulation)


def run_both_interval_loops(straggler):
    warnings.filterwarnings("ignore", "Gossip skipped")
    return run_intervals(3, 43, straggler=straggler), run_intervals(3, 43, is_ported=False)


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "straggler"), [(2, 1), (3, 0)])
def test_loop_that_acts_at_exact_steps_has_the_batches_rates_and_saves_of_ddp_with_a_straggler(ranks, straggler):
    ports, plain = zip(*lu.launch(run_both_interval_loops, ranks, straggler))
    assert sorted(step for steps, _ in ports for step in steps) == sorted(step for steps, _ in plain for step in steps)
    assert len(ports[straggler][0]) < 30
    for _, saves in ports:
        assert saves == ports[0][1]
        assert {step: rate for step, (_, rate) in saves.items()} == {step: 1 / (1 + step) for step in (10, 20, 30, 40)}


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
    with pytest.warns(UserWarning, match="requires_grad_"), pytest.raises(lu.ArgumentError, match="requires_grad_"):
        run("plain.py", lu.layerwise)


def train_and_resume(folder):
    """Train for one of two epochs, resume, and return the epochs that the second call has sampled."""
    enter_folder(folder)
    data, script, epochs = Subset(import_module("script").train_set, range(SIZE)), import_module("with_layup"), []

    def set_epoch(sampler, epoch):
        epochs.append(epoch)
        if epochs == [0, 1]:
            dist.barrier()  # Rank 0 has saved.
            raise InterruptedError

    script.DistributedSampler.set_epoch = set_epoch
    with pytest.raises(InterruptedError):
        script.train(data, 2)
    script.dist = Mock(wraps=dist, init_process_group=Mock())
    script.train(data, 2, resume=True)
    return epochs[2:]


@pytest.mark.slow
def test_resumed_script_ends_its_schedule(folder):
    assert lu.launch(train_and_resume, 2, folder) == [[1], [1]]
    _, states = torch.load(folder / "checkpoint.pt")
    assert states["scheduler"]["last_epoch"] == 2 * STEPS
    assert states["optimizer"]["param_groups"][0]["lr"] == pytest.approx(0)


def copy_teacher():
    """Return a teacher of an unseeded model, without and with the guide's line."""
    dist.init_process_group("gloo")
    [line] = re.findall(r"`(for tensor in .+?)`", GUIDE.read_text("utf-8"))
    model = torch.nn.Linear(1, 1)
    control = model.weight.item()
    exec(line, {"model": model, "dist": dist})
    return control, model.weight.item()


@pytest.mark.slow
def test_teachers_are_equal_only_with_the_broadcast():
    controls, teachers = zip(*lu.launch(copy_teacher, 2))
    assert controls[0] == teachers[0] == teachers[1] != controls[1]


def train_with_accelerate(straggler, is_prepared):
    """Train without a common seed. Return the rank's samples, the indices of each step, and its weight."""
    from accelerate import Accelerator, utils

    def quote(start):
        [code] = re.findall(rf"`({start}.*?)`", DETAILS.read_text("utf-8"))
        return code

    plugin = eval(quote("GradientAccumulationPlugin"), vars(utils) | {"accumulation": 2})
    accelerator = Accelerator(cpu=True, gradient_accumulation_plugin=plugin)
    model, optimizer = accelerator.prepare(*make_parts())
    model = accelerator.unwrap_model(model)
    data = range(3 * (2 * STEPS + 1))  # The last step is incomplete.
    if is_prepared:
        loader = accelerator.prepare(DataLoader(data, shuffle=True))
    else:
        loader = DataLoader(data, sampler=DistributedSampler(data))

    samples, steps = [], [[]]
    with lu.layup(model, optimizer) as context:
        for index, batch in context.enumerate(loader, accumulation=2, stop=2 * STEPS):
            straggle(context, straggler)
            with accelerator.accumulate(model):
                take_step(model, optimizer)
            samples.append(batch.item())
            steps[-1].append(index)
            if accelerator.sync_gradients:
                steps.append([])
    assert context.steps == len(steps) - 1
    return samples, steps[:-1], model.weight.item()


@pytest.mark.slow
@pytest.mark.parametrize(("straggler", "is_prepared"), [(0, True), (2, False)])
def test_settings_for_accelerate_divide_the_data_and_complete_every_step(straggler, is_prepared):
    samples, steps, weights = zip(*lu.launch(train_with_accelerate, 3, straggler, is_prepared))
    assert all(first % 2 == 0 and second == first + 1 for first, second in chain(*steps))
    assert len(steps[straggler]) < STEPS / 2
    assert len(set(weights)) == 1
    assert len(set(chain(*samples))) == len([*chain(*samples)]) == 3 * 2 * STEPS


def test_help_begins_with_the_port():
    diff = re.search(r"```diff\n(.*?)```", GUIDE.read_text("utf-8"), flags=re.DOTALL)[1]
    added = {line[1:] for line in list_changes(diff.splitlines()) if line.startswith("+")}
    assert added
    assert added <= {line.strip() for line in lu.layup.__doc__.splitlines()[:10]}
