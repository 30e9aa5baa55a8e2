"""The straggler that moves between workers."""

import pytest

import minilayup as lu
from minilayup.experiments.trials import Trial
from tests.experiments.tiny_task import make_tiny_task

OPTIONS = {"batch_size": 4, "engine": lu.Virtual(jitter=0), "evaluate_every": 10**9, "progress": False}


def test_each_worker_is_slow_in_its_turn():
    result = lu.train(make_tiny_task(), lu.LayUp(3), seconds=90, slow=lu.MovingStraggler(4, seconds=12), **OPTIONS)
    first_layers = [event for event in result.trace.events() if (event.kind, event.layer) == ("forward", 0)]
    for event in first_layers:
        is_slow = event.start // 12 % 3 == event.worker
        assert event.end - event.start == pytest.approx(2.0 if is_slow else 0.5)
    assert {event.worker for event in first_layers if event.end - event.start > 1} == {0, 1, 2}


def test_synchronous_sgd_always_waits():
    result = lu.train(make_tiny_task(), lu.SyncSGD(4), samples=160, slow=lu.MovingStraggler(4, seconds=24), **OPTIONS)
    assert result.seconds == pytest.approx(10 * 4 * 3)


def test_real_threads_sleep_only_in_their_turn():
    options = {**OPTIONS, "engine": "threads", "slow": lu.MovingStraggler(2, seconds=1e9)}
    result = lu.train(make_tiny_task(), lu.SyncSGD(2), samples=32, **options)
    assert {event.worker for event in result.trace.events() if event.kind == "slowed"} == {0}


def test_resumed_run_continues_the_cycle(tmp_path):
    task = make_tiny_task()
    options = {**OPTIONS, "slow": lu.MovingStraggler(4, seconds=7), "link": lu.Link(1.0, 100.0), "save_every": 80}
    method = lu.LayUp(3, exchange="push-sum")
    whole = lu.train(task, method, samples=160, save=tmp_path / "whole.pt", **options)
    lu.train(task, method, samples=80, save=tmp_path / "run.pt", **options)
    resumed = lu.resume(tmp_path / "run.pt", task=task, samples=160, progress=False)
    assert (resumed.seconds, resumed.mean_drift) == (whole.seconds, whole.mean_drift)
    assert resumed.points[-1] == whole.points[-1]


def test_compared_methods_share_one_cycle():
    options = {**OPTIONS, "seconds": 48, "seeds": 1, "lr": 0.1, "slow": lu.MovingStraggler(4, seconds=12)}
    found = lu.compare(make_tiny_task(), {"one": lu.SGD(), "four": lu.LayUp(4)}, **options)
    assert found.results["one"][0].samples == 4 * (1 + 12)  # One slow batch, then three fast periods.
    assert "MovingStraggler" in found.title


def test_trial_description_keeps_the_straggler():
    first, same, other = (
        Trial(lu.tasks.quadratic(), lu.SGD(), {"slow": lu.MovingStraggler(4, seconds)}).describe()
        for seconds in (12, 12, 13)
    )
    assert first == same != other


@pytest.mark.parametrize("arguments", [(0.5, 1), (2, 0), (2, float("nan")), (2, 1, 0), ("2", 1)])
def test_invalid_arguments_are_rejected(arguments):
    with pytest.raises(lu.ArgumentError):
        lu.MovingStraggler(*arguments)
