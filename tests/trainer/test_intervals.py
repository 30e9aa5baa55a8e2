"""Schedulers, evaluations and checkpoints follow the unit that they are given, and a scheduler's is never guessed."""

from functools import partial
from unittest import mock

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, ExponentialLR, LinearLR, MultiStepLR, StepLR

import minilayup as lu
from minilayup.trainer.checkpoint.file import read, write
from minilayup.trainer.engines.saving import Saver

BATCH = 8
SIZE = 50  # Not a multiple of the batch size, so a batch can span two epochs.
X = torch.randn(SIZE, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(SIZE) % 3
ADAM = partial(torch.optim.Adam, lr=0.01)
DECAY = partial(StepLR, step_size=1, gamma=0.7)
OPTIONS = {"batch_size": BATCH, "engine": "virtual", "progress": False, "evaluate_every": "epoch", "shuffle": False}


def make_model():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Linear(4, 3)


def make_task(size=SIZE):
    return lu.Task(make_model(), (X[:size], Y[:size]), (X, Y), lu.tasks.classification_loss)


def train(method=None, size=SIZE, **options):
    return lu.train(make_task(size), method or lu.SGD(), **OPTIONS | options)


def resume(path, **options):
    return lu.resume(path, task=make_task(), progress=False, **options)


def train_plain(scheduler, unit, epochs=3, size=SIZE, batch_size=BATCH):
    """Run a plain loop over the concatenated epochs."""
    model = make_model()
    optimizer = ADAM(model.parameters())
    schedule = scheduler(optimizer)
    for start in range(0, epochs * size, batch_size):
        indices = torch.arange(start, start + batch_size) % size
        optimizer.zero_grad()
        lu.tasks.classification_loss(model, (X[indices], Y[indices])).backward()
        optimizer.step()
        if unit == "step" or size - 1 in indices:
            schedule.step()
    return model


def assert_same(actual, expected):
    torch.testing.assert_close(actual.state_dict(), expected.state_dict(), rtol=0, atol=0)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "run.pt"


@pytest.mark.parametrize("size", [48, SIZE])
@pytest.mark.parametrize("unit", ["step", "epoch"])
@pytest.mark.parametrize("scheduler", [DECAY, partial(MultiStepLR, milestones=[2])], ids=["StepLR", "MultiStepLR"])
def test_scheduler_matches_a_plain_loop(scheduler, unit, size):
    result = train(size=size, epochs=3, optimizer=ADAM, scheduler=scheduler, scheduler_every=unit)
    assert_same(result.model, train_plain(scheduler, unit, size=size))


@pytest.mark.parametrize("unit", ["step", "epoch"])
def test_scheduler_of_two_replicas_matches_one_large_batch(unit):
    result = train(lu.SyncSGD(2), epochs=3, optimizer=ADAM, scheduler=DECAY, scheduler_every=unit)
    torch.testing.assert_close(result.model.state_dict(), train_plain(DECAY, unit, batch_size=2 * BATCH).state_dict())


@pytest.mark.parametrize(("unit", "steps"), [(None, 19), ("step", 19), ("epoch", 3)])
@pytest.mark.parametrize(
    "scheduler",
    [
        lambda optimizer, total: CosineAnnealingLR(optimizer, total),
        lambda optimizer, *, steps: CosineAnnealingLR(optimizer, steps),
        CosineAnnealingLR,
    ],
    ids=["positional", "keyword", "class"],
)
def test_scheduler_that_takes_steps_spans_the_run_in_any_unit(scheduler, unit, steps):
    result = train(epochs=3, optimizer=ADAM, scheduler=scheduler, scheduler_every=unit)
    assert_same(result.model, train_plain(partial(CosineAnnealingLR, T_max=steps), unit or "step"))


UNKNOWN_UNIT = {
    "function": lambda optimizer: StepLR(optimizer, 1),
    "partial": DECAY,
    "class": LinearLR,
    "other default": lambda optimizer, gamma=0.5: ExponentialLR(optimizer, gamma),
    "default for steps": lambda optimizer, steps=3: CosineAnnealingLR(optimizer, steps),
    "bound steps": partial(lambda optimizer, steps: CosineAnnealingLR(optimizer, steps), steps=3),
    "bound T_max": partial(CosineAnnealingLR, T_max=3),
    "variadic": lambda *arguments: StepLR(*arguments, 1),
    "epochs": lambda optimizer, epochs: MultiStepLR(optimizer, [1, epochs - 1]),
}


@pytest.mark.parametrize("scheduler", UNKNOWN_UNIT.values(), ids=UNKNOWN_UNIT)
def test_any_other_scheduler_needs_a_unit(scheduler):
    with pytest.raises(lu.ArgumentError, match=r"scheduler_every='epoch'.*scheduler_every='step'.*number of samples"):
        train(epochs=3, scheduler=scheduler, on_evaluation=lambda *_: pytest.fail("The run has started."))
    assert train(epochs=3, scheduler=scheduler, scheduler_every="epoch").samples


@pytest.mark.parametrize("unit", [None, "epoch"])
def test_length_is_not_passed_as_the_step_size(unit):
    with pytest.raises(lu.ArgumentError, match="needs a value for 'step_size'"):
        train(epochs=3, scheduler=StepLR, scheduler_every=unit)


@pytest.mark.parametrize("tuning", [{"lr": 0.1}, {"rates": [0.1]}, {"configurations": 1}, {"optimizer": ADAM}], ids=str)
def test_comparison_needs_the_unit_before_any_run(tuning):
    options = {"scheduler": DECAY, "scheduler_every": {"SGD": "epoch"}, "done": lambda *_: pytest.fail("A run ended.")}
    with pytest.raises(lu.ArgumentError, match="scheduler_every='step'"):
        lu.compare(make_task(), [lu.SGD(), lu.SyncSGD(2)], epochs=1, **OPTIONS, **options, **tuning)


def test_methods_share_a_schedule_unless_it_counts_steps():
    def count_schedules(unit):
        options = {"epochs": 2, "seeds": 1, "lr": 0.1, "scheduler": DECAY, "scheduler_every": unit}
        results = lu.compare(make_task(), [lu.SyncSGD(2), lu.PDASGD(1, 1)], **OPTIONS, **options).results
        return len({runs[0].settings["rule"] for runs in results.values()})  # It has a fingerprint of the rates.

    assert [count_schedules(unit) for unit in ("step", "epoch", 16)] == [2, 1, 1]


@pytest.mark.parametrize(("unit", "other"), [("step", "epoch"), ("epoch", "step")])
def test_stored_run_keeps_its_unit(unit, other, path):
    options = {"optimizer": ADAM, "scheduler": DECAY}
    train(epochs=1, scheduler_every=unit, save=path, **options)
    expected = train_plain(DECAY, unit)
    assert_same(resume(path, epochs=3, **options).model, expected)

    restart = partial(train, epochs=3, save=path, resume=True, **options)
    with pytest.raises(lu.ArgumentError, match=r"was saved with scheduler_every=.*'step'"):
        restart(scheduler_every=other)
    assert_same(restart(scheduler_every=unit).model, expected)


def test_checkpoint_without_a_unit_counts_steps(path):
    options = {"optimizer": ADAM, "scheduler": DECAY}
    train(epochs=1, scheduler_every="step", save=path, **options)
    state = read(path)
    del state["what"]["optimizer_arguments"]["scheduler_every"], state["what"]["optimizer_record"]
    write(path, state)
    assert_same(resume(path, epochs=3, **options).model, train_plain(DECAY, "step"))
    with pytest.raises(lu.ArgumentError, match="was saved with scheduler_every='step'"):
        train(epochs=3, scheduler_every="epoch", save=path, resume=True, **options)


@pytest.mark.parametrize("earlier", [{}, {"scheduler": partial(StepLR, step_size=99), "scheduler_every": "step"}])
def test_resume_takes_the_unit_of_a_new_scheduler(earlier, path):
    train(epochs=1, optimizer=ADAM, save=path, **earlier)
    result = resume(path, epochs=3, optimizer=ADAM, scheduler=DECAY, scheduler_every="epoch")
    assert_same(result.model, train_plain(DECAY, "epoch"))


def test_scheduler_that_is_added_on_resume_needs_a_unit(path):
    train(epochs=1, save=path)
    with pytest.raises(lu.ArgumentError, match="scheduler_every='epoch'"):
        resume(path, epochs=3, scheduler=DECAY)


def test_evaluations_follow_the_epochs_without_drift():
    result = train(epochs=9)
    assert [point.samples for point in result.points] == [0, 56, 104, 152, 200, 256, 304, 352, 400, 456]


@pytest.mark.parametrize("engine", ["virtual", "threads"])
@pytest.mark.parametrize("method", [lu.SyncSGD(3), lu.LayUp(3), lu.PDASGD()], ids=str)
def test_each_epoch_has_one_evaluation(method, engine, path):
    result = train(method, epochs=4, engine=engine, save=path, save_every="epoch")
    assert [point.samples // SIZE for point in result.points] == [0, 1, 2, 3, 4]


def test_checkpoints_follow_the_epochs_across_a_resume(path):
    saved = []
    save = Saver.save

    def record(*arguments, **options):
        outcome = save(*arguments, **options)
        saved.append(read(path)["samples"])
        return outcome

    with mock.patch.object(Saver, "save", record):
        train(epochs=2, save=path, save_every="epoch")
        result = resume(path, epochs=5, save=path, save_every="epoch")
    assert saved == [56, 104, 152, 200, 256]
    assert [point.samples for point in result.points] == [0, *saved]
    assert_same(result.model, train(epochs=5).model)


def test_sweep_evaluates_after_each_epoch_of_its_conditions():
    conditions = {"all": {}, "part": {"task": make_task(24)}}
    sweep = lu.sweep(make_task(), [lu.SGD()], conditions, epochs=2, target=0.9, lr=0.1, seeds=1, **OPTIONS)
    counts = [[point.samples for point in each.first_run.points] for each in sweep.comparisons.values()]
    assert counts == [[0, 56, 104], [0, 24, 48]]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"scheduler_every": "step"}, "needs a scheduler"),
        ({"scheduler": DECAY, "scheduler_every": "steps"}, "Did you mean 'step'"),
        ({"scheduler": DECAY, "scheduler_every": 0}, "scheduler_every=0"),
        ({"evaluate_every": "epochs"}, "evaluate_every='epochs'.*Did you mean 'epoch'"),
        ({"save_every": "step", "save": "run.pt"}, "save_every='step'.*'epoch' or a number of samples"),
        ({"save_every": "epoch"}, "save_every='epoch' needs a checkpoint path"),
    ],
)
def test_invalid_interval_is_rejected(options, message):
    with pytest.raises(lu.ArgumentError, match=message):
        train(epochs=1, **options)


@pytest.mark.parametrize(
    ("limit", "message"),
    [({"epochs": 1}, "already meets"), ({"epochs": 0}, "epochs=0"), ({"epochs": 2, "samples": 99}, "Pass only one")],
)
def test_resume_rejects_invalid_epochs(limit, message, path):
    train(epochs=1, save=path)
    with pytest.raises(lu.ArgumentError, match=message):
        resume(path, **limit)
