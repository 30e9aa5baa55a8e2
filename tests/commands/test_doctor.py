"""Tests of `minilayup doctor` on mocked hardware and installations."""

import importlib.metadata
import os
import shutil
import sys
import sysconfig
import tomllib
import warnings
from pathlib import Path

import pytest
import torch
from packaging.requirements import Requirement

from minilayup.commands import doctor
from minilayup.errors import ArgumentError
from minilayup.host import limits

ROOT = Path(__file__).parents[2]
needs_cgroups = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has cgroups.")


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> pytest.MonkeyPatch:
    """Mock a machine with four available cores, no container limit and no thread settings."""
    monkeypatch.setattr(os, "cpu_count", lambda: 4)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0, 1, 2, 3}, raising=False)
    monkeypatch.setattr(limits, "CGROUP_ROOT", tmp_path / "cgroup")
    for name in list(os.environ):
        if name.startswith(("OMP_", "MKL_", "OPENBLAS_", "GOMP_")):
            monkeypatch.delenv(name)
    return monkeypatch


def set_cgroup_limit(file: str, text: str) -> None:
    """Write a resource limit to the mocked cgroup."""
    limits.CGROUP_ROOT.mkdir(exist_ok=True)
    (limits.CGROUP_ROOT / file).write_text(text + "\n")


def mock_packages(monkeypatch: pytest.MonkeyPatch, **versions: str) -> None:
    """Mock the installed packages and their versions."""

    def version(name: str) -> str:
        if name not in versions:
            raise importlib.metadata.PackageNotFoundError(name)
        return versions[name]

    monkeypatch.setattr(importlib.metadata, "version", version)


def mock_dataset(monkeypatch: pytest.MonkeyPatch, error: Exception | None = None) -> None:
    """Mock the bundled dataset so that it loads, or raises ``error``."""

    def load_fashion_mnist() -> None:
        if error is not None:
            raise error

    monkeypatch.setattr(doctor, "load_fashion_mnist", load_fashion_mnist)


def test_findings_cover_every_topic() -> None:
    findings = doctor.findings()
    topics = ["Python", "cores", "memory", "PyTorch", "GPU", "variables", "data", "notebooks", "folder"]
    assert [finding.topic for finding in findings] == topics
    for finding in findings:
        assert finding.state in ("ok", "note", "problem")
        assert finding.text
        assert finding.what_follows.endswith(".")


def test_report_wraps_findings_and_counts_problems() -> None:
    long = "A sentence that does not fit on one line. " * 5
    good = doctor.Finding("cores", "ok", "2 cores.", "Enough.")
    bad = doctor.Finding("data", "problem", long, "What follows.")
    text = doctor.report([good, bad])
    assert "ok       cores      2 cores. Enough." in text
    assert "problem  data       A sentence" in text
    assert "What follows." in text
    assert max(map(len, text.splitlines())) <= 100
    assert text.endswith("\n1 problem found.")
    assert doctor.report([bad, bad]).endswith("\n2 problems found.")
    assert doctor.report([good]).endswith("\nNo problems found.")


def test_unrestricted_cores_are_ok(machine: pytest.MonkeyPatch) -> None:
    finding = doctor.check_cores()
    assert (finding.state, finding.text) == ("ok", "4 cores.")
    assert "4 workers" in finding.what_follows
    assert "at most 4x" in finding.what_follows


def test_single_core_suggests_virtual_clock(machine: pytest.MonkeyPatch) -> None:
    machine.setattr(os, "cpu_count", lambda: 1)
    machine.setattr(os, "sched_getaffinity", lambda pid: {0}, raising=False)
    finding = doctor.check_cores()
    assert (finding.state, finding.text) == ("note", "1 core.")
    assert "cannot run in parallel" in finding.what_follows
    assert "virtual clock" in finding.what_follows


def test_cpu_affinity_limits_cores(machine: pytest.MonkeyPatch) -> None:
    machine.setattr(os, "sched_getaffinity", lambda pid: {0, 2}, raising=False)
    finding = doctor.check_cores()
    assert finding.state == "note"
    assert finding.text.startswith("2 cores of the machine's 4")
    assert "at most 2x" in finding.what_follows


def test_cores_are_counted_without_affinity_support(machine: pytest.MonkeyPatch) -> None:
    machine.delattr(os, "sched_getaffinity")
    assert doctor.check_cores().text == "4 cores."


@needs_cgroups
@pytest.mark.parametrize(
    ("cpu_max", "text"),
    [
        ("200000 100000", "2 cores of"),
        ("250000 100000", "2 cores of"),
        ("50000 100000", "1 core of"),
        ("800000 100000", "4 cores."),
        ("max 100000", "4 cores."),
    ],
)
def test_cgroup_quota_limits_cores(machine: pytest.MonkeyPatch, cpu_max: str, text: str) -> None:
    set_cgroup_limit("cpu.max", cpu_max)
    assert doctor.check_cores().text.startswith(text)


@needs_cgroups
def test_cgroup_limit_caps_memory(machine: pytest.MonkeyPatch) -> None:
    set_cgroup_limit("memory.max", "max")
    unlimited = doctor.check_memory()
    assert "GiB of memory" in unlimited.text
    set_cgroup_limit("memory.max", str(2**30))
    limited = doctor.check_memory()
    assert (limited.state, limited.text) == ("note", "1.0 GiB of memory available.")
    assert "fewer workers" in limited.what_follows


def test_gil_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "_is_gil_enabled", lambda: True)
    monkeypatch.setattr(sysconfig, "get_config_var", {"Py_GIL_DISABLED": 0}.get)
    assert "with the GIL" in doctor.check_python().text


def test_free_threaded_build_reports_gil_state(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sysconfig, "get_config_var", {"Py_GIL_DISABLED": 1}.get)
    monkeypatch.setattr(sys, "_is_gil_enabled", lambda: False)
    finding = doctor.check_python()
    assert finding.state == "note"
    assert finding.text.endswith("free-threaded, and the GIL is disabled.")
    monkeypatch.setattr(sys, "_is_gil_enabled", lambda: True)
    finding = doctor.check_python()
    assert finding.state == "note"
    assert "enabled the GIL" in finding.text
    assert "PYTHON_GIL=0" in finding.what_follows


@pytest.mark.parametrize(
    ("version", "state"), [("2.16.0", "ok"), ("2.16.1+cu130", "ok"), ("3.0.0a0", "ok"), ("2.15.0", "problem")]
)
def test_old_pytorch_is_a_problem(monkeypatch: pytest.MonkeyPatch, version: str, state: str) -> None:
    monkeypatch.setattr(torch, "__version__", version)
    finding = doctor.check_pytorch()
    assert finding.state == state
    assert version in finding.text
    assert ("Upgrade torch" in finding.what_follows) == (state == "problem")


def test_gpu_check_reports_driver_and_device_support(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.version, "cuda", "13.0")  # A CPU build gets other advice.
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(shutil, "which", lambda name: None)
    assert doctor.check_gpu().text == "No GPU that PyTorch can use."
    monkeypatch.setattr(shutil, "which", lambda name: f"/usr/bin/{name}")
    finding = doctor.check_gpu()
    assert finding.state == "note"
    assert "cannot use" in finding.text
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(doctor, "gpus", lambda: ["cuda:0", "cuda:1"])
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda i: f"Card {i}")
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda i: (8, 0))
    finding = doctor.check_gpu()
    assert (finding.state, finding.text) == ("ok", "Card 0, Card 1.")
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda i: (7, 5 + i))
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda i: ["Tesla T4", "Card 1"][i])
    finding = doctor.check_gpu()
    assert (finding.state, finding.text) == ("note", "Tesla T4, Card 1.")
    assert finding.what_follows.startswith("bfloat16 is emulated on Tesla T4")
    monkeypatch.setattr(doctor, "gpus", lambda: warnings.warn("'cuda:0' has no kernels; 'cpu' can", stacklevel=1))
    finding = doctor.check_gpu()
    assert (finding.state, finding.what_follows) == ("problem", "'cuda:0' has no kernels; 'cpu' can.")


def test_thread_variables_are_reported(machine: pytest.MonkeyPatch) -> None:
    assert doctor.check_environment().text == "No thread settings in the environment."
    machine.setenv("OMP_PROC_BIND", "false")
    assert doctor.check_environment().state == "ok"
    machine.setenv("OMP_NUM_THREADS", "1")
    finding = doctor.check_environment()
    assert (finding.state, finding.text) == ("note", "OMP_NUM_THREADS=1.")
    assert "limits intra-op threads" in finding.what_follows
    machine.setenv("OMP_PROC_BIND", "true")
    finding = doctor.check_environment()
    assert (finding.state, finding.text) == ("problem", "OMP_PROC_BIND=true, OMP_NUM_THREADS=1.")
    assert "one core" in finding.what_follows


def test_dataset_load_failure_is_a_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    mock_dataset(monkeypatch)
    assert doctor.check_data().state == "ok"
    mock_dataset(monkeypatch, ArgumentError("the file is not there."))
    finding = doctor.check_data()
    assert finding.state == "problem"
    assert finding.text.endswith("failed to load: the file is not there.")


def test_supported_jupyter_is_ok_with_a_note_for_root(monkeypatch: pytest.MonkeyPatch) -> None:
    mock_packages(monkeypatch, jupyterlab="4.7.1", ipywidgets="8.1.10", ipykernel="7.4.0")
    monkeypatch.setattr(os, "geteuid", lambda: 1000, raising=False)
    finding = doctor.check_notebooks()
    assert (finding.state, finding.text) == ("ok", "jupyterlab 4.7.1, ipywidgets 8.1.10, ipykernel 7.4.0.")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    finding = doctor.check_notebooks()
    assert finding.state == "note"
    assert "minilayup lab --allow-root" in finding.what_follows


def test_missing_jupyter_suggests_pip_install(monkeypatch: pytest.MonkeyPatch) -> None:
    mock_packages(monkeypatch, ipykernel="6.29.5")
    finding = doctor.check_notebooks()
    assert (finding.state, finding.text) == ("note", "Not installed: jupyterlab, ipywidgets.")
    assert "`pip install jupyterlab ipywidgets`" in finding.what_follows  # Works without a checkout.


def test_unsupported_jupyter_is_a_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    mock_packages(monkeypatch, jupyterlab="4.7.1", ipywidgets="8.1.9", ipykernel="7.0.1")
    finding = doctor.check_notebooks()
    assert finding.state == "problem"
    assert "`pip install --upgrade ipykernel`" in finding.what_follows
    mock_packages(monkeypatch, jupyterlab="4.6.0", ipywidgets="7.7.1", ipykernel="7.4.0")
    finding = doctor.check_notebooks()
    assert finding.state == "problem"
    assert "`pip install --upgrade jupyterlab ipywidgets`" in finding.what_follows


def test_mps_advice_states_its_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    monkeypatch.setattr(doctor, "gpus", list)
    finding = doctor.check_gpu()
    assert (finding.state, finding.text) == ("note", "Apple MPS.")
    assert "SGD() run with devices=['mps']" in finding.what_follows
    assert "--device gpu" in finding.what_follows


def test_unwritable_directory_is_a_problem(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    assert doctor.check_directory().state == "ok"
    assert list(tmp_path.iterdir()) == []
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    finding = doctor.check_directory()
    assert finding.state == "problem"
    assert "not writable" in finding.text


def test_version_requirements_match_pyproject() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    lines = project["dependencies"] + extras["notebook"] + extras["lab"]
    bounds = {requirement.name: requirement.specifier for requirement in map(Requirement, lines)}
    assert bounds["torch"] == Requirement(f"torch>={doctor.OLDEST_TORCH}").specifier
    for name, oldest in doctor.OLDEST_LAB.items():
        assert bounds[name] == Requirement(f"{name}>={oldest}").specifier
