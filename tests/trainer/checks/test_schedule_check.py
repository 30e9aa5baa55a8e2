"""Schedulers follow ``scheduler_every=``, and only a schedule that does not fit its run gets a warning."""

import math
from functools import partial

import pytest
import torch
from torch.optim import lr_scheduler as lrs

import minilayup as lu
from tests.experiments.helpers import toy_task

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

OPTIONS = {"batch_size": 8, "engine": "virtual", "progress": False, "evaluate_every": 10**9, "shuffle": False}


def train(method=None, **options):
    return lu.train(toy_task(), method or lu.SGD(), **OPTIONS | options)


def plan_only(**options):
    """Check a run of 100 epochs of 8 steps, and stop it before it trains."""
    return train(**{"epochs": 100, **options}, on_evaluation=lambda point, model: True)


def linear_decay(optimizer, steps):
    return lrs.LambdaLR(optimizer, lambda step: max(0, 1 - step / steps))


def test_scheduler_per_epoch_matches_a_plain_loop_across_a_checkpoint(tmp_path):
    task = toy_task()
    model = train(samples=8, lr=0).model
    optimizer = torch.optim.Adam(model.parameters())
    scheduler = lrs.CosineAnnealingLR(optimizer, 3)
    for _ in range(3):
        for indices in torch.arange(64).split(8):
            task.loss(model, task.train.batch(indices)).backward()
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()

    options = {"optimizer": torch.optim.Adam, "scheduler": lrs.CosineAnnealingLR}
    stop = {"evaluate_every": 80, "on_evaluation": lambda point, model: point.samples > 0, "save": tmp_path / "run.pt"}
    assert train(epochs=3, scheduler_every="epoch", **options, **stop).samples < 192
    resumed = lu.resume(tmp_path / "run.pt", task=task, progress=False, **options)
    torch.testing.assert_close(resumed.model.state_dict(), model.state_dict(), rtol=0, atol=0)
    with pytest.raises(lu.ArgumentError, match="scheduler_every"):
        train(epochs=3, **options, save=tmp_path / "run.pt", resume=True)


def test_methods_share_a_schedule_only_with_scheduler_every():
    methods = [lu.DDP(2), lu.PDASGD(1, 1)]
    options = {**OPTIONS, "epochs": 2, "seeds": 1, "lr": 0.1, "scheduler": partial(linear_decay, steps=8)}
    with pytest.warns(UserWarning, match="PDASGD.* for 4.% of the samples.*scheduler_every") as caught:
        lu.compare(toy_task(), methods, **options)
    assert all("DDP" not in str(warning.message) for warning in caught)

    results = lu.compare(toy_task(), methods, scheduler_every=16, **options).results
    assert len({runs[0].settings["rule"] for runs in results.values()}) == 1  # It has a fingerprint of the rates.


PER_EPOCH = {
    "MNIST example": partial(lrs.StepLR, step_size=7, gamma=0.7),
    "ImageNet example": partial(lrs.StepLR, step_size=30),
    "milestones": partial(lrs.MultiStepLR, milestones=[50, 75]),
    "exponential": partial(lrs.ExponentialLR, gamma=0.95),
    **{f"cosine over {length}": partial(lrs.CosineAnnealingLR, T_max=length) for length in (4, 100)},
    "cosine with a floor": partial(lrs.CosineAnnealingLR, T_max=200, eta_min=0.01),
    "cosine by hand": partial(lrs.LambdaLR, lr_lambda=lambda step: 0.55 + 0.45 * math.cos(math.pi * step / 100)),
    "warm-up and cosine": lambda optimizer: lrs.SequentialLR(
        optimizer, [lrs.LinearLR(optimizer), lrs.CosineAnnealingLR(optimizer, 95)], [5]
    ),
    "cubic": partial(lrs.PolynomialLR, total_iters=100, power=3),
    "warm-up and decay": lambda optimizer: lrs.LambdaLR(optimizer, lambda step: max(0, min(step / 5, 1 - step / 100))),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", PER_EPOCH)
def test_scheduler_for_epochs_warns_unless_it_steps_per_epoch(name):
    assert plan_only(scheduler=PER_EPOCH[name], scheduler_every="epoch").samples == 0
    with pytest.warns(UserWarning, match="scheduler_every='epoch'"):
        plan_only(scheduler=PER_EPOCH[name])


@pytest.mark.parametrize(
    "options",
    [
        {"scheduler": lrs.CosineAnnealingLR},
        {"scheduler": linear_decay},
        {"scheduler": lambda optimizer, steps: lrs.OneCycleLR(optimizer, 0.05, steps)},
        {"scheduler": partial(lrs.CosineAnnealingWarmRestarts, T_0=8)},
        {"scheduler": partial(lrs.LambdaLR, lr_lambda=lambda step: 1e-3 * min(step / 90, (step + 1) ** -0.5)), "lr": 1},
        {"schedule": lu.rules.WarmUp(640, lu.rules.Cosine(5760))},
        {"schedule": lu.rules.Cosine(64), "seconds": 100},
        {"scheduler": partial(lrs.CosineAnnealingWarmRestarts, T_0=2), "scheduler_every": "epoch"},
        {"scheduler": partial(lrs.CosineAnnealingWarmRestarts, T_0=3, T_mult=2)},
        {"scheduler": partial(lrs.CyclicLR, base_lr=0.01, max_lr=0.1, step_size_up=16)},
        {"scheduler": partial(lrs.CosineAnnealingLR, T_max=780)},
        {"lr": 0},
    ],
)
def test_correct_schedule_is_quiet(options):
    assert plan_only(**options).samples == 0


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.SyncSGD(2), lu.LayUp(2), lu.PDASGD()], ids=str)
@pytest.mark.parametrize("epochs", [1, 2, 3, 90])
def test_cosine_over_the_epochs_warns_for_any_length(method, epochs):
    with pytest.warns(UserWarning, match="scheduler_every='epoch'"):
        plan_only(method=method, epochs=epochs, scheduler=partial(lrs.CosineAnnealingLR, T_max=epochs))
    plan_only(method=method, epochs=epochs, scheduler=lrs.CosineAnnealingLR)


@pytest.mark.parametrize("budget", [{"epochs": 4}, {"seconds": 100}, {"epochs": 4, "target": 1.0}])
def test_vanishing_schedule_warns_with_any_stopping_condition(budget):
    with pytest.warns(UserWarning, match="schedule= counts samples"):
        train(schedule=lu.rules.Cosine(64), **budget)


def test_resuming_warns_beyond_the_end_of_a_decay_but_not_just_before_it(tmp_path):
    path = tmp_path / "run.pt"
    options = {"scheduler": PER_EPOCH["cubic"], "save": path}
    train(samples=760, **options)
    assert train(samples=800, resume=True, **options).samples == 800
    with pytest.warns(UserWarning, match="100% of the samples from 800 to 960.*resumed"):
        lu.resume(path, task=toy_task(), samples=960, scheduler=options["scheduler"], progress=False)
    with pytest.warns(UserWarning, match="resumed"):
        train(samples=960, resume=True, **options)


@pytest.mark.parametrize(("every", "scheduler"), [("epoch", None), ("epochs", linear_decay), (0, linear_decay)])
def test_invalid_interval_is_rejected(every, scheduler):
    with pytest.raises(lu.ArgumentError, match="scheduler_every="):
        train(epochs=1, scheduler=scheduler, scheduler_every=every)
