"""Tests that a slow or broken machine costs a correct answer no point."""

import os
import signal
import subprocess
import sys
import tempfile
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest

from minilayup.course.exercise import CHECK_FAILED_HINT, TIMEOUT_HINT, Exercise, explain_error
from minilayup.course.grading import cpu_meter, runner
from minilayup.course.grading.judge import EnvironmentFailed, judge
from minilayup.course.lesson import Lesson
from tests.course.grading.harness import judge_without_kernel, make_notebook
from tests.course.grading.test_judge import list_passed, read_solutions


def cut_short(monkeypatch, num_attempts, is_starved, points=0):
    """Make the first attempts time out with these points. Return the list of all attempts."""
    attempts = []

    def judge(lesson, cells, **options):
        attempts.append(cells)
        if len(attempts) > num_attempts:
            return judge_without_kernel(lesson, cells, **options)
        judgment = judge_without_kernel(lesson, [f"answer = [{points}, null]"])
        return replace(judgment, is_cut_short=True, is_starved=is_starved)

    monkeypatch.setattr(runner, "judge", judge)
    return attempts


@pytest.mark.parametrize("is_starved", [False, True])
def test_timeout_is_retried(course, monkeypatch, is_starved):
    cut_short(monkeypatch, 1, is_starved)
    course.put("in/Anna Berg/a.ipynb", 2)
    course.grade("in")
    assert course.points() == [("Anna Berg", "2")]


def test_second_timeout_with_enough_cpu_time_is_the_students(course, monkeypatch):
    attempts = cut_short(monkeypatch, 9, is_starved=False, points=1)
    course.put("in/Anna Berg/a.ipynb", 2)
    course.grade("in")
    assert "0 graded" in course.grade("in")
    assert course.points() == [("Anna Berg", "1")]
    assert len(attempts) == 2


def test_second_timeout_with_little_cpu_time_stays_ungraded_until_the_next_run(course, monkeypatch):
    cut_short(monkeypatch, 2, is_starved=True)
    course.put("in/berganna_101_9001_a.ipynb", 2)
    assert "little CPU time" in course.grade("in", exit_code=1)
    assert course.read("canvas/04.csv") == []
    course.grade("in")
    assert course.canvas() == {"101": "2"}


def test_timeout_that_cost_no_point_is_not_retried(course, monkeypatch):
    attempts = cut_short(monkeypatch, 9, is_starved=True, points=2)
    course.put("in/Anna Berg/a.ipynb", 2)
    course.grade("in")
    assert len(attempts) == 1


def test_retry_runs_alone(course, monkeypatch):
    together = threading.Barrier(3, timeout=60)
    running, seen, others_at_retry = set(), set(), []

    def judge(lesson, cells, source_folder, **options):
        name = (source_folder / "name.txt").read_text()
        running.add(name)
        is_retry = name in seen
        seen.add(name)
        if not is_retry and name in "abc":
            together.wait()
        judgment = judge_without_kernel(lesson, cells)
        if is_retry:
            others_at_retry.append(running - {name})
        running.remove(name)
        return replace(judgment, is_cut_short=True)

    monkeypatch.setattr(runner, "judge", judge)
    for name in "abcdef":
        course.put(f"in/student {name}/a.ipynb", 1)
        course.put(f"in/student {name}/name.txt", name)
    course.grade("in", "--jobs", 3)
    assert others_at_retry == [set()] * 6


@pytest.mark.parametrize(("cores", "memory", "jobs"), [(2, 64e9, 2), (32, 4e9, 2), (8, 1e9, 1)])
def test_default_jobs_respect_cores_and_memory(monkeypatch, cores, memory, jobs):
    monkeypatch.setattr(runner, "count_usable_cores", lambda: cores)
    monkeypatch.setattr(runner, "read_available_memory", lambda: memory)
    assert runner._count_default_jobs() == jobs


@pytest.mark.skipif(sys.platform == "darwin", reason="On macOS, psutil reports a blocked process as running.")
@pytest.mark.parametrize(
    ("code", "is_starved"),
    [("os.kill(os.getpid(), signal.SIGSTOP)", True), ("sys.stdin.read()", False), ("while True: pass", False)],
    ids=["stopped", "blocked", "computing"],
)
def test_only_a_process_that_is_ready_but_gets_no_cpu_time_is_starved(monkeypatch, code, is_starved):
    # Each sample takes 10 ms on the meter's clock, during which a computing process gets at least as much CPU time.
    command = [sys.executable, "-c", f"import os, signal, sys\nprint(flush=True)\n{code}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        process = cpu_meter.psutil.Process(child.pid)
        samples = []

        def wait(seconds):
            start = sum(process.cpu_times()[:2])
            while process.status() == "running" and sum(process.cpu_times()[:2]) == start:
                os.sched_yield()
            samples.append(seconds)
            return len(samples) > 10

        try:
            child.stdout.readline()
            monkeypatch.setattr(cpu_meter, "time", SimpleNamespace(monotonic=lambda: 0.01 * len(samples)))
            meter = cpu_meter.CpuMeter(child.pid)
            meter._stop = SimpleNamespace(wait=wait)
            meter._measure()
        finally:
            child.kill()
    assert meter.is_starved is is_starved


@pytest.mark.parametrize(
    ("error", "is_the_machines"),
    [
        (OSError("AF_UNIX path too long"), True),
        (MemoryError(), True),
        (RuntimeError("can't start new thread"), True),
        (TypeError("unsupported operand type(s) for -: 'NoneType' and 'int'"), False),
    ],
)
def test_error_inside_a_check_is_the_machines_unless_the_answers_value_explains_it(error, is_the_machines):
    def raise_in(file):
        with pytest.raises(type(error)) as raised:
            exec(compile("raise error", file, "exec"), {"error": error.with_traceback(None)})
        return explain_error(raised.value.with_traceback(raised.value.__traceback__.tb_next)).hint

    assert (raise_in(sys.modules[Exercise.__module__].__file__) == CHECK_FAILED_HINT) is is_the_machines
    assert raise_in("<cell>").startswith("It was raised in")


@pytest.mark.ci_cases("killed")
@pytest.mark.grading
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "stopped"])
def test_answer_whose_kernel_is_interrupted_once_earns_its_point(course, monkeypatch, number):
    monkeypatch.setattr(runner, "judge", judge)
    marker = course.put("marker", "")
    cell = f"import os\nif os.path.exists({str(marker)!r}):\n"
    cell += f"    os.remove({str(marker)!r})\n    os.kill(os.getpid(), {int(number)})\nanswer_04_1 = 8"
    course.put("in/Anna Berg/a.ipynb", make_notebook(cell))
    course.grade("in", "--seconds", 5)
    assert course.points() == [("Anna Berg", "1")]


@pytest.mark.exhaustive
@pytest.mark.grading
def test_kernel_that_is_stopped_during_a_check_is_starved(monkeypatch):
    monkeypatch.setattr("minilayup.course.grading.judge.CHECK_TIMEOUT", 5.0)
    result = judge("10", ["import os, signal\nanswer_10_2 = lambda *_: os.kill(os.getpid(), signal.SIGSTOP)"])
    assert result.is_cut_short
    assert result.is_starved


@pytest.mark.grading
@pytest.mark.usefixtures("forked_kernels")
def test_check_that_cannot_start_its_ranks_raises_instead_of_scoring_zero():
    no_folder = "import tempfile\ntempfile.tempdir = '/no/such/folder'"
    with pytest.raises(EnvironmentFailed, match=r"exercise 02\.4 could not run"):
        judge("02", [read_solutions("02"), no_folder])


@pytest.mark.grading
def test_long_temporary_folder_costs_no_point(tmp_path, monkeypatch):
    folder = tmp_path / ("x" * 60)
    folder.mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    assert "02.4" in list_passed(judge("02", [read_solutions("02")]))


def test_time_limit_of_a_check_is_recognizable(monkeypatch):
    monkeypatch.setattr("minilayup.course.lessons.thread_stepper.TIMEOUT_SECONDS", 0.2)

    def answer(*arguments, **options):
        while True:
            pass

    assert TIMEOUT_HINT in Lesson("04").exercises["04.4"].grade(answer).hint
