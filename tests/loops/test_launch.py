"""`lu.launch` sets up its processes as torchrun does."""

import multiprocessing
import signal
import subprocess
import sys
from contextlib import contextmanager

import launch_job
import loops
import pytest
import torch
from forked import Forked
from ranks import TIMEOUT

import minilayup as lu
from minilayup.host.children import is_running
from minilayup.trainer.checkpoint.file import read

slow = pytest.mark.slow


def test_launch_returns_the_value_of_each_rank():
    assert lu.launch(loops.get_rank_and_thread_count, 2) == [[0, 1], [1, 1]]


def test_ranks_have_independent_rngs_and_can_start_data_loader_workers():
    first, second = lu.launch(loops.use_rngs_and_data_loader, 2)
    assert first["sum"] == second["sum"] == 28
    # The first method is the platform's default.
    assert first["start_method"] == multiprocessing.get_all_start_methods()[0]
    assert set(first["draws"]).isdisjoint(second["draws"])


@pytest.mark.ci_cases("forkserver", "fork")
@pytest.mark.parametrize("start", ["forkserver", pytest.param("spawn", marks=slow), pytest.param("fork", marks=slow)])
def test_ranks_and_calls_draw_different_numbers(start):
    draws = [tuple(draw.tolist()) for _ in range(2) for draw in lu.launch(torch.rand, 2, 8, start=start)]
    assert len(set(draws)) == 4


def test_forked_ranks_of_a_seeded_parent_are_reproducible():
    def draw(seed):
        torch.manual_seed(seed)
        return torch.stack(lu.launch(torch.rand, 2, 8, start="fork"))

    first = draw(0)
    assert not torch.equal(*first)
    assert torch.equal(first, draw(0))
    assert not torch.equal(first, draw(1))


def draw_with_seed(seed):
    torch.manual_seed(seed)
    return torch.rand(8).tolist()


@pytest.mark.parametrize("start", ["forkserver", pytest.param("spawn", marks=slow), pytest.param("fork", marks=slow)])
def test_seed_inside_the_function_stays_in_force(start):
    assert lu.launch(draw_with_seed, 2, 5, start=start) == [draw_with_seed(5)] * 2


SEEDED_SCRIPT = """
import sys
import torch
import minilayup as lu

UNSEEDED = torch.rand(8).tolist()
torch.manual_seed(5)

def draw():
    return UNSEEDED, torch.rand(8).tolist()

if __name__ == "__main__":
    unseeded, seeded = zip(*lu.launch(draw, 2, start=sys.argv[1]))
    assert unseeded[0] != unseeded[1]
    assert seeded[0] == seeded[1] == torch.rand(8).tolist()
"""


@pytest.mark.ci_cases("forkserver")
@slow
@pytest.mark.parametrize("start", ["forkserver", "spawn"])
def test_ranks_differ_until_the_imported_script_sets_a_seed(start, tmp_path):
    (tmp_path / "script.py").write_text(SEEDED_SCRIPT, encoding="utf-8")
    subprocess.run([sys.executable, "script.py", start], cwd=tmp_path, check=True, timeout=100)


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
