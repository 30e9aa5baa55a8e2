"""Only a learning rate that vanishes long before the end of its run gets a warning."""

from functools import partial

import pytest
from torch.optim import lr_scheduler as lrs

import minilayup as lu
from tests.experiments.helpers import toy_task

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

OPTIONS = {"batch_size": 8, "engine": "virtual", "progress": False, "evaluate_every": 10**9, "shuffle": False}


def train(**options):
    return lu.train(toy_task(), lu.SGD(), **OPTIONS | options)


@pytest.mark.parametrize(
    "options",
    [
        {"scheduler": lrs.CosineAnnealingLR},
        {"scheduler": lambda optimizer, steps: lrs.OneCycleLR(optimizer, 0.05, steps)},
        {"scheduler": partial(lrs.StepLR, step_size=30), "scheduler_every": "epoch"},
        {"scheduler": partial(lrs.MultiStepLR, milestones=[50, 75]), "scheduler_every": "step"},
        {"scheduler": partial(lrs.CosineAnnealingLR, T_max=100), "scheduler_every": "step"},
        {"schedule": lu.rules.WarmUp(640, lu.rules.Cosine(5760))},
        {"schedule": lu.rules.Cosine(64), "seconds": 100},
        {"lr": 0},
    ],
)
def test_schedule_that_keeps_training_is_quiet(options):
    assert train(epochs=100, **options, on_evaluation=lambda point, model: True).samples == 0


@pytest.mark.parametrize("budget", [{"epochs": 4}, {"seconds": 100}, {"epochs": 4, "target": 1.0}])
def test_vanishing_schedule_warns_with_any_stopping_condition(budget):
    with pytest.warns(UserWarning, match="schedule= counts samples"):
        train(schedule=lu.rules.Cosine(64), **budget)


def test_resuming_warns_beyond_the_end_of_a_decay_but_not_just_before_it(tmp_path):
    path = tmp_path / "run.pt"
    cubic = partial(lrs.PolynomialLR, total_iters=100, power=3)
    options = {"scheduler": cubic, "scheduler_every": "step", "save": path}
    train(samples=760, **options)
    assert train(samples=800, resume=True, **options).samples == 800
    with pytest.warns(UserWarning, match="100% of the samples from 800 to 960.*resumed"):
        lu.resume(path, task=toy_task(), samples=960, scheduler=cubic, progress=False)
    with pytest.warns(UserWarning, match="resumed"):
        train(samples=960, resume=True, **options)
