"""A run with a target is evaluated early, which does not change what it trains."""

import pytest
from recipes import ENGINES, assert_same, make_task, mlp, train
from torch import nn

import minilayup as lu

NEVER = -1.0  # A loss that no model reaches.
EXPECTED = [0, 16, 32, 64, 128, 256]


def list_evaluations(result):
    return [point.samples for point in result.points]


def train_briefly(engine):
    """Return the evaluations of a long run that is stopped at its second regular evaluation."""

    def is_done(point, model):
        return point.samples >= 256

    options = {"samples": 1280, "target": NEVER, "on_evaluation": is_done, "engine": engine}
    return list_evaluations(train(method=lu.SyncSGD(2), **options))


@pytest.mark.parametrize("engine", ENGINES)
def test_first_interval_is_halved_down_to_one_step(engine):
    assert train_briefly(engine)[:6] == EXPECTED


@pytest.mark.slow
def test_ranks_evaluate_early_too():
    assert lu.launch(train_briefly, 2, "torchrun") == [EXPECTED] * 2


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"samples": 640}, [0, 64, 128, 192]),
        ({"samples": 640, "target": NEVER, "evaluate_every": 64}, [0, 64, 128, 192]),
        ({"samples": 640, "evaluate_every": [16, 64]}, [0, 16, 64, 128]),
        ({"samples": None, "target": NEVER, "seconds": 100}, [0, 8, 16, 24, 48, 96, 144]),
        ({"samples": None, "target": 100.0, "hold": 3}, [0, 8, 16]),
    ],
)
def test_only_a_target_without_an_explicit_interval_adds_evaluations(options, expected):
    assert list_evaluations(train(**options))[: len(expected)] == expected


@pytest.mark.parametrize("method", [lu.SyncSGD(2), lu.LayUp(2), lu.Hogwild(2), lu.methods.LocalSGD(2, 4)], ids=str)
def test_early_evaluations_change_neither_weights_nor_time(method):
    task = make_task(lambda: nn.Sequential(nn.BatchNorm1d(6), nn.Dropout(0.2), mlp()))
    early, regular = (train(task, method, samples=640, target=target) for target in (NEVER, None))
    assert len(early.points) > len(regular.points)
    assert early.seconds == regular.seconds
    assert_same(early.model, regular.model)


def test_resumed_run_continues_the_early_evaluations(tmp_path):
    task, path = make_task(), tmp_path / "run.pt"
    train(task, samples=1280, target=NEVER, save=path, on_evaluation=lambda point, model: point.samples == 16)
    resumed = lu.resume(path, task=task, samples=256, target=NEVER, save=path, progress=False)
    assert list_evaluations(resumed) == [0, 8, *EXPECTED[1:]]


def test_resume_rejects_an_impossible_accuracy(tmp_path):
    task = make_task(accuracy=lu.tasks.classification_accuracy)
    train(task, save=tmp_path / "run.pt")
    with pytest.raises(lu.ArgumentError, match="target=80"):
        lu.resume(tmp_path / "run.pt", task=task, samples=200, target=80)
