"""A restarted job trains what its script now says, or raises an error."""

import os
import random
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import pytest
import torch
from recipes import BATCH, X, Y, assert_same, loss, make_task, mlp, train
from torch.optim import SGD, Adam, Adamax
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, MultiStepLR, OneCycleLR

import minilayup as lu
from minilayup.trainer.checkpoint.file import read, write

pytestmark = pytest.mark.filterwarnings("ignore:.*is of a finished run")


@pytest.fixture
def path(tmp_path):
    return tmp_path / "run.pt"


def restart(path, steps=4, **options):
    return train(samples=steps and steps * BATCH, save=path, resume=True, evaluate_every=10**6, **options)


def resume(path, steps=None, **options):
    return lu.resume(path, task=make_task(), samples=steps and steps * BATCH, save=path, progress=False, **options)


def interrupt(path, at, steps, **options):
    def stop(point, model):
        if point.samples == at * BATCH:
            raise InterruptedError

    with pytest.raises(InterruptedError), pytest.warns(UserWarning, match="callback"):
        train(samples=steps * BATCH, save=path, resume=True, evaluate_every=BATCH, on_evaluation=stop, **options)


def train_in_phases(scheduler, phases):
    """Run a plain loop. Each phase is the step at which it ends and the total number of steps of its scheduler."""
    torch.manual_seed(0)
    model = mlp()
    state = {}
    start = 0
    for end, total in phases:
        optimizer = OPTIMIZER(model.parameters())
        optimizer.state.update(state)
        schedule = scheduler(optimizer, total)
        for step, batch in zip(range(end), zip(X.split(BATCH), Y.split(BATCH))):
            optimizer.zero_grad()
            if step >= start:
                loss(model, batch).backward()
            optimizer.step()
            schedule.step()
        state = optimizer.state
        start = end
    return model


OPTIMIZER = partial(SGD, lr=0.1, momentum=0.5)
SCHEDULERS = {
    "linear": lambda optimizer, steps: LambdaLR(optimizer, lambda step: 1 - step / steps),
    "cosine": CosineAnnealingLR,
    "one-cycle": lambda optimizer, steps: OneCycleLR(optimizer, 0.1, total_steps=steps),
}


@pytest.mark.parametrize(("name", "call"), [("linear", restart), ("cosine", resume), ("one-cycle", restart)])
def test_scheduler_spans_each_raised_limit(path, name, call):
    options = {"optimizer": OPTIMIZER, "scheduler": SCHEDULERS[name]}
    restart(path, 4, **options)
    call(path, 8, **options)
    call(path, 12, **options)
    assert_same(restart(path, 12, **options).model, train_in_phases(SCHEDULERS[name], [(4, 4), (8, 8), (12, 12)]))


@pytest.mark.parametrize("steps", [6, 12])
def test_interrupted_run_follows_its_new_limit_across_another_interruption(path, steps):
    options = {"optimizer": OPTIMIZER, "scheduler": SCHEDULERS["linear"]}
    interrupt(path, 2, 8, **options)
    first = read(path)["samples"] // BATCH
    interrupt(path, first + 1, steps, **options)
    assert_same(resume(path, **options).model, train_in_phases(SCHEDULERS["linear"], [(first, 8), (steps, steps)]))


@pytest.mark.parametrize("call", [restart, resume])
def test_scheduler_that_takes_steps_needs_a_limit_on_samples(path, call):
    restart(path, scheduler=SCHEDULERS["linear"])
    with pytest.raises(lu.ArgumentError, match="length of this run is not known"):
        call(path, None, seconds=100, scheduler=SCHEDULERS["linear"])


@pytest.mark.parametrize("decay", [lu.rules.Cosine, lambda samples: lambda seen: 1 - seen / samples])
def test_schedule_may_change_with_the_limit(path, decay):
    restart(path, 4, schedule=decay(4 * BATCH))
    result = restart(path, 8, schedule=decay(8 * BATCH))
    expected = train(samples=8 * BATCH, schedule=lambda seen: decay((4 if seen < 4 * BATCH else 8) * BATCH)(seen))
    assert_same(result.model, expected.model)


@dataclass(frozen=True)
class Custom(lu.rules.SGD):
    strength: float = 1.0
    names: frozenset = frozenset("abcdef")
    function: Callable = lambda grad: grad
    log: list = field(default_factory=list)

    def apply(self, tensors, grads, state, lr):
        self.log.append(lr)
        super().apply(tensors, grads, state, lr)


def exempt(layer):
    def create(model):
        others = [parameter for name, parameter in model.named_parameters() if name != f"{layer}.weight"]
        return Adam([{"params": others, "weight_decay": 0.1}, {"params": [model[layer].weight]}])

    return create


def decay_at(milestone):
    return lambda optimizer, steps: MultiStepLR(optimizer, [milestone])


EDITS = {
    "lr": ("optimizer", lambda model: Adam(model.parameters(), 0.01), lambda model: Adam(model.parameters(), 0.1)),
    "betas": ("optimizer", Adam, partial(Adam, betas=[0.8, 0.999])),
    "class": ("optimizer", Adam, Adamax),
    "groups": ("optimizer", exempt(2), exempt(4)),
    "strength": ("rule", Custom(), Custom(strength=2.0)),
    "scheduler": ("scheduler", decay_at(2), decay_at(3)),
    "schedule": ("schedule", lambda seen: 1.0, lambda seen: 0.5 if seen == 2 * BATCH else 1.0),
}


@pytest.mark.parametrize("name", EDITS)
def test_edit_does_not_return_the_finished_result(path, name):
    argument, original, edited = EDITS[name]
    first = restart(path, **{argument: original})
    before = path.read_bytes()
    for call in (restart, partial(restart, steps=3), resume):
        with pytest.raises(lu.ArgumentError, match=f"another optimizer or schedule: .*{name}"):
            call(path, **{argument: edited})
    assert path.read_bytes() == before
    assert_same(restart(path, 3, **{argument: original}).model, first.model)


def test_only_resume_trains_further_with_other_hyperparameters(path):
    restart(path, optimizer=partial(SGD, lr=0.1))
    with pytest.raises(lu.ArgumentError, match=r"lr of 0.bias was 0.1 and is now 0.05.*minilayup.resume"):
        restart(path, 8, optimizer=partial(SGD, lr=0.05))
    with pytest.raises(lu.ArgumentError, match="class was SGD and is now Adam"):
        resume(path, 8, optimizer=Adam)
    assert resume(path, 0, optimizer=partial(SGD, lr=0.05)).settings["lr"] == 0.1
    expected = train(samples=8 * BATCH, lr=0.1, schedule=lambda seen: 1.0 if seen < 4 * BATCH else 0.5)
    assert_same(resume(path, 8, optimizer=partial(SGD, lr=0.05)).model, expected.model)


def test_resume_refuses_the_state_of_other_parameters(path):
    restart(path, optimizer=exempt(2))
    with pytest.raises(lu.ArgumentError, match="parameter groups"):
        resume(path, 8, optimizer=exempt(4))


def test_older_checkpoint_is_compared_by_its_description(path):
    restart(path, optimizer=Adam)
    state = read(path)
    del state["what"]["optimizer_record"]
    state["what"]["rule"]["name"] = state["what"]["rule"]["name"].replace(", maximize=False", "")  # An older PyTorch.
    write(path, state)
    with pytest.raises(lu.ArgumentError, match="betas"):
        restart(path, optimizer=partial(Adam, betas=(0.8, 0.999)))
    assert restart(path, 8, optimizer=Adam).samples == 8 * BATCH


def test_schedule_that_is_random_or_changed_by_training_is_no_edit(path):
    noise = random.Random(0)  # The second run continues the sequence, so it gets other values.

    def run_script():
        factor = [1.0]
        restart(path, schedule=lambda seen: factor[0], on_evaluation=lambda *_: factor.insert(0, 0.5))
        restart(path.with_name("random.pt"), schedule=lambda seen: noise.uniform(0.9, 1))

    run_script()
    run_script()


def group_by_set(model):
    groups = [{"params": [model.get_parameter(name)], "lr": len(name) / 100} for name in set(model.state_dict())]
    return Adam([{**group, "function": Custom().function, "marker": object()} for group in groups])


def run_unchanged_script(folder):
    for name, options in {"rule": {"rule": Custom()}, "optimizer": {"optimizer": group_by_set}}.items():
        restart(f"{folder}/{name}.pt", scheduler=SCHEDULERS["linear"], schedule=lambda seen: 0.5, **options)


@pytest.mark.slow
def test_unchanged_script_resumes_in_a_new_process(tmp_path):
    run_unchanged_script(tmp_path)
    code = f"import {__name__} as script; script.run_unchanged_script({str(tmp_path)!r})"
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "PYTHONHASHSEED": "1"}
    process = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr
    assert process.stderr.count("is of a finished run") >= 2
