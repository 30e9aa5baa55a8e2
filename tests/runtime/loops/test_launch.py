"""`lu.launch` sets up its processes as torchrun does."""

import multiprocessing
import signal
from contextlib import contextmanager

import launch_job
import loops
import pytest
import torch
from forked import Forked
from ranks import TIMEOUT

import minilayup as lu
from minilayup.runtime.checkpoint.file import read
from minilayup.runtime.engines.children import is_running

slow = pytest.mark.slow


def test_launch_returns_the_value_of_each_rank():
    assert lu.launch(loops.get_rank_and_thread_count, 2) == [[0, 1], [1, 1]]


def test_ranks_have_independent_rngs_and_can_start_data_loader_workers():
    first, second = lu.launch(loops.use_rngs_and_data_loader, 2)
    assert first["sum"] == second["sum"] == 28
    # The first method is the platform's default. On Linux before Python 3.14, it is fork, which needs no pickling.
    assert first["start_method"] == multiprocessing.get_all_start_methods()[0]
    assert set(first["draws"]).isdisjoint(second["draws"])


@pytest.mark.parametrize("start", ["forkserver", pytest.param("spawn", marks=slow), pytest.param("fork", marks=slow)])
def test_ranks_share_a_seed_but_calls_do_not(start):
    first, second = (lu.launch(torch.rand, 2, 8, start=start) for _ in range(2))
    assert torch.equal(*first)
    assert torch.equal(*second)
    assert set(first[0].tolist()).isdisjoint(second[0].tolist())


def test_invalid_arguments_are_rejected():
    with pytest.raises(lu.ArgumentError, match=r"(?i)the function.*%%writefile"):
        lu.launch(lambda: None)
    with pytest.raises(lu.ArgumentError, match="ranks=0"):
        lu.launch(loops.get_rank_and_thread_count, 0)


def test_rank_that_exits_without_a_result_is_reported():
    with pytest.raises(lu.WorkerLost, match="without returning a result"):
        lu.launch(launch_job.exit_early, 1)


@contextmanager
def run_job(function, argument, number, recipient, *, ranks=2, start="forkserver", grace=TIMEOUT):
    """Run ``launch_job.py`` until the launching process has ended, and yield that process."""
    job = Forked("launch_job", [function, argument, number, recipient, ranks, start, grace], {})
    try:
        job.communicate(TIMEOUT)
        yield job
    finally:
        job.kill()
        job.wait()


@pytest.mark.ci_cases("SIGINT-group", "SIGTERM-launcher")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "recipient"),
    [
        (signal.SIGINT, "group"),
        (signal.SIGTERM, "launcher"),
        (signal.SIGTERM, "group"),
        (signal.SIGTERM, "everyone"),
    ],
    ids=lambda value: getattr(value, "name", value),
)
def test_ranks_save_before_a_signal_ends_the_launcher(number, recipient, tmp_path):
    path = tmp_path / "run.pt"
    with run_job(launch_job.train_until_signal, path, number, recipient) as job:
        _, stderr = job.communicate(0)
        assert job.returncode == (143 if number == signal.SIGTERM else 1), stderr
    assert set(read(path)["ranks"]) == {"0", "1"}
    assert f"Checkpoint saved after {read(path)['samples']:,} samples" in stderr
    assert stderr.endswith("All ranks have exited.\n")


@slow
def test_ranks_save_and_exit_when_the_launcher_is_killed(tmp_path):
    path = tmp_path / "run.pt"
    with run_job(launch_job.train_until_signal, path, signal.SIGKILL, "group") as job:
        for rank in range(2):
            job.wait_for(f"rank {rank} has ended", has_exited=True)
    assert set(read(path)["ranks"]) == {"0", "1"}


@pytest.mark.parametrize(
    ("number", "repeat", "grace", "ending"),
    [
        (signal.SIGTERM, False, 0.2, "Ranks [0] were killed after 0.2 s."),
        (signal.SIGINT, True, 10 * TIMEOUT, "KeyboardInterrupt"),
    ],
    ids=["grace period", "second Ctrl-C"],
)
def test_rank_that_ignores_the_signal_is_killed(number, repeat, grace, ending):
    with run_job(launch_job.ignore_signals, repeat, number, "launcher", ranks=1, start="fork", grace=grace) as job:
        stdout, stderr = job.communicate(0)
    assert stderr.endswith(f"{ending}\n")
    assert not is_running(int(stdout))


def test_launch_returns_objects_of_any_type():
    [(model, mean, function)] = lu.launch(loops.return_objects, 1)
    assert model.weight.shape == (3, 2)
    assert mean == 0.5
    assert function(2) == 4
