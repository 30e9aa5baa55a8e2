"""Tests for the run cache: keys, reuse, interrupts and errors."""

import multiprocessing
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, Dataset

import minilayup as lu
from minilayup.errors import ArgumentError, DataError
from minilayup.experiments import trials
from minilayup.experiments.trials import Trial, run_all
from tests.experiments.helpers import METHODS, QUADRATIC, compare, toy_task

OPTIONS = {"samples": 40, "batch_size": 4, "engine": "virtual", "seed": 0}

# The script has no __main__ guard, because the process pool must not require one.
SCRIPT = """
import signal, sys
import minilayup as lu
from minilayup.experiments import trials

signal.signal(signal.SIGINT, signal.default_int_handler)  # Background jobs inherit an ignored SIGINT.
write = trials.write

def write_and_report(path, entry):
    write(path, entry)
    print("cached", flush=True)

trials.write = write_and_report
lu.compare(lu.tasks.quadratic(), [lu.Hogwild(4)], samples=1000, batch_size=1, seeds=300,
           rule=lu.rules.SGD(0.01), engine="virtual", cache=sys.argv[1])
print("done")
"""


@pytest.mark.slow
def test_cached_outcomes_match_direct_runs_and_are_reused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs = [Trial(QUADRATIC, method, {**OPTIONS, "slow": {0: 3.0}}) for method in METHODS]
    jobs += [Trial(QUADRATIC, lu.SGD(), {**OPTIONS, "rule": lu.rules.SGD(1e30)})]
    jobs += [Trial(QUADRATIC, lu.Hogwild(2), {**OPTIONS, "engine": "threads"})]
    cached = dict(run_all(jobs, tmp_path))
    assert sorted(cached) == list(range(len(jobs)))
    assert len(list(tmp_path.iterdir())) == len(jobs)
    for index, trial in enumerate(jobs[:-2]):
        assert cached[index].to_dict() == trial.run().to_dict()  # Bit-identical to a run in this process.
    assert isinstance(cached[len(METHODS)], lu.Diverged)
    assert "1e+30" in str(cached[len(METHODS)])
    monkeypatch.setattr(trials, "train", lambda *_, **__: pytest.fail("A cached run was repeated."))
    monkeypatch.setattr(trials, "map_in_processes", lambda work, jobs: pytest.fail("Cache miss.") if jobs else iter(()))
    again = dict(run_all(jobs, tmp_path))
    assert [getattr(again[k], "seconds", None) for k in range(len(jobs))] == [
        getattr(cached[k], "seconds", None) for k in range(len(jobs))
    ]


def test_key_depends_on_every_argument_and_the_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    reference = Trial(QUADRATIC, lu.Hogwild(2), OPTIONS)
    others = [
        Trial(lu.tasks.quadratic(eigenvalues=(2.0,)), lu.Hogwild(2), OPTIONS),
        Trial(QUADRATIC.skewed(0.5), lu.Hogwild(2), OPTIONS),
        Trial(QUADRATIC, lu.Hogwild(3), OPTIONS),
        Trial(QUADRATIC, lu.Hogwild(2, update="layer"), OPTIONS),
        *(
            Trial(QUADRATIC, lu.Hogwild(2), {**OPTIONS, **changed})
            for changed in (
                {"seed": 1},
                {"samples": 44},
                {"batch_size": 2},
                {"engine": "threads"},
                {"engine": lu.Virtual(jitter=0)},
                {"slow": {0: 2.0}},
                {"slow": {1: 2.0}},
                {"link": lu.Link(latency=1.0)},
                {"rule": lu.rules.SGD(0.1)},
                {"rule": lu.rules.SGD(0.1, momentum=0.5)},
                {"schedule": lu.rules.WarmUp(8)},
                {"evaluate_every": 8},
            )
        ),
    ]
    assert len({trial.key() for trial in (reference, *others)}) == 1 + len(others)
    assert Trial(lu.tasks.quadratic((1.0,)), lu.Hogwild(), {**OPTIONS, "engine": lu.Virtual()}).key() == reference.key()
    before = reference.key()
    monkeypatch.setattr(trials, "machine_info", lambda: {"torch": "another"})
    assert reference.key() != before


@pytest.mark.slow
def test_abandoned_run_all_resumes_from_the_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pending = [Trial(QUADRATIC, lu.SGD(), {**OPTIONS, "seed": seed}) for seed in range(6)]
    outcomes = run_all(pending, tmp_path)
    first = {index for index, _ in (next(outcomes), next(outcomes))}
    outcomes.close()
    assert not multiprocessing.active_children()
    assert len(list(tmp_path.iterdir())) == 2
    submitted = []

    def map_in_this_process(work, jobs):
        submitted.extend(jobs)
        return enumerate(map(work, jobs))

    monkeypatch.setattr(trials, "map_in_processes", map_in_this_process)
    indices = [index for index, _ in run_all(pending, tmp_path)]
    assert sorted(indices) == list(range(6))
    assert set(indices[:2]) == first
    assert len(submitted) == 4


@pytest.mark.exhaustive
def test_interrupted_script_leaves_no_process(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, str(tmp_path / "script.py"), str(tmp_path / "cache")]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "cached\n"
    os.kill(process.pid, signal.SIGINT)
    output, errors = process.communicate(timeout=60)  # Returns only when no process holds the pipes open.
    assert process.returncode == -signal.SIGINT  # Python exits like this only after an uncaught KeyboardInterrupt.
    assert "done" not in output
    # If pickle was interrupted, its notes follow the exception.
    assert re.search(r"\nKeyboardInterrupt(\nwhen serializing .*)*$", errors.rstrip()), errors
    assert "resource_tracker" not in errors
    assert 1 <= len(list((tmp_path / "cache").iterdir())) < 300


def test_uncacheable_trials_and_corrupt_entries_fail_before_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("threading.Thread.start", lambda thread: pytest.fail("A thread was started."))
    factors = (1.0 for _ in range(100))
    with pytest.raises(ArgumentError, match=r"changes to schedule= -> factors .*generator.*cache="):
        compare([lu.SGD()], cache=tmp_path, schedule=lambda samples: next(factors))
    with pytest.raises(ArgumentError, match=r"changes to schedule= .*globals\(\).*cache="):
        compare([lu.SGD()], cache=tmp_path, schedule=lambda samples: globals()["factor"])
    trial = Trial(QUADRATIC, lu.SGD(), OPTIONS)
    (tmp_path / f"{trial.key()}.json").write_text('{"result": ')
    with pytest.raises(DataError, match=rf"{trial.key()}\.json cannot be read .*Delete"):
        list(run_all([trial], tmp_path))


def test_trials_run_one_after_another_if_the_temporary_folder_is_full(monkeypatch, tmp_path) -> None:
    def fail(*_):
        raise OSError("No space left on device")

    monkeypatch.setattr(trials, "save_for_pool", fail)
    trial = Trial(QUADRATIC, lu.SGD(), {"samples": 64, "engine": "virtual"})
    with pytest.warns(UserWarning, match="one after another"):
        ((_, result),) = run_all([trial], tmp_path)
    assert result.samples == 64


class Samples(Dataset):
    def __len__(self) -> int:
        return 16

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return torch.full((4,), index / 16), index % 3


@pytest.mark.slow
@pytest.mark.parametrize("split", ["train", "test"])
def test_trials_with_loading_processes_are_cached_without_the_pool(split, monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(trials, "map_in_processes", lambda *_: pytest.fail("The pool would pin the loader to a core."))
    task = toy_task()
    data = {"train": Samples(), "test": Samples(), split: DataLoader(Samples(), 4, num_workers=1)}
    trial = Trial(lu.Task(task.model, data["train"], data["test"], task.loss), lu.SGD(), OPTIONS)
    ((_, first),) = run_all([trial], tmp_path)
    monkeypatch.setattr(trials, "train", lambda *_, **__: pytest.fail("A cached run was repeated."))
    ((_, second),) = run_all([trial], tmp_path)
    assert second.to_dict() == first.to_dict()
