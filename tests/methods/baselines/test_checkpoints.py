"""A checkpoint is saved at the end of a round and changes nothing else."""

import signal
from functools import cache

import pytest
import torch
from quadratic import BATCH, LR, make_task
from ranks import check_agreement, outcome

import minilayup as lu
from minilayup.trainer.checkpoint.file import read

METHODS = [
    lu.LocalSGD(3, steps=4, post_local=20),
    lu.SlowMo(3, steps=4),
    lu.DiLoCo(3, steps=4),
    lu.StreamingDiLoCo(3, steps=8, delay=2),
    lu.CO2(3, steps=4, beta=0.5, gap=2, phi=0.1),
    lu.SGP(3),
    lu.SGP(3, late=4),
]
STEP = 3 * BATCH
SLOW_LINK = lu.Link(latency=100)  # Overlap SGP then merges every message as late as it may.


def train(method, **options):
    defaults = dict(samples=14 * STEP, rule=lu.rules.SGD(LR, momentum=0.9), engine="virtual", progress=False)
    return lu.train(make_task(), method, batch_size=BATCH, **defaults | options)


@cache
def train_without_checkpoints(method):
    return train(method, link=SLOW_LINK)


def assert_same_training(actual, expected):
    torch.testing.assert_close(actual.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0)
    assert (actual.samples, actual.updates, actual.bytes_put) == (
        expected.samples,
        expected.updates,
        expected.bytes_put,
    )


@pytest.mark.sampled
@pytest.mark.parametrize("save_every", [1, 5 * STEP + 1])
@pytest.mark.parametrize("method", METHODS, ids=str)
def test_save_every_changes_neither_weights_nor_bytes(method, save_every, tmp_path):
    saved = train(method, link=SLOW_LINK, save=tmp_path / "run", save_every=save_every)
    assert_same_training(saved, train_without_checkpoints(method))


@pytest.mark.sampled
@pytest.mark.parametrize("method", METHODS, ids=str)
def test_ctrl_c_and_resume_change_neither_weights_nor_bytes(method, tmp_path):
    def press_ctrl_c(point, model):
        if point.samples == 5 * STEP:
            signal.raise_signal(signal.SIGINT)
            return True  # Stops in this round, whenever the engine notices the signal.

    path = tmp_path / "run"
    with pytest.raises(KeyboardInterrupt, match="saved"):
        train(method, link=SLOW_LINK, save=path, evaluate_every=5 * STEP, on_evaluation=press_ctrl_c)
    assert read(path)["samples"] <= 8 * STEP
    assert_same_training(lu.resume(path, task=make_task(), progress=False), train_without_checkpoints(method))


def test_extended_co2_run_keeps_its_delay(tmp_path):
    method = lu.CO2(3, steps=4, beta=0.5)
    train(method, samples=8 * STEP, save=tmp_path / "run")
    extended = lu.resume(tmp_path / "run", task=make_task(), samples=14 * STEP, progress=False)
    assert_same_training(extended, train(method))


def test_lppsgd_keeps_alternating_across_checkpoints(tmp_path):
    method = lu.LPPSGD(1, trainers=2)
    saved = train(method, samples=8 * BATCH, save=tmp_path / "run", save_every=2 * BATCH)
    # Each trainer runs two full passes over 3 layers and two partial ones. The two blocks cover the model once.
    assert sum(saved.staleness().values()) == 2 * 2 * 3 + 2 * 3


@pytest.mark.ci_cases("co2")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["streaming-diloco", "co2"])
def test_save_every_does_not_change_a_multi_rank_run(name, tmp_path):
    plain = check_agreement(outcome(2, name, samples=1000))
    saved = check_agreement(outcome(2, name, samples=1000, save=tmp_path / "run", save_every=400))
    assert saved["weights"] == plain["weights"]
