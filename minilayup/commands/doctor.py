"""The hardware and installation checks of `minilayup doctor`.

Each check returns a `Finding`. `findings` runs all checks and `report` formats the results. The checks count the
resources available to this process, which can be less than the total in a container or on a shared machine.
"""

import importlib.metadata
import os
import platform
import shutil
import sys
import sysconfig
import tempfile
import textwrap
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import torch
from packaging.version import Version

from .._version import __version__
from ..data import load_fashion_mnist
from ..experiments.comparison import format_count as pluralize
from ..host.limits import count_usable_cores, read_available_memory
from ..runtime.gpu.simulated import is_simulated
from ..trainer.config.devices import describe_cpu_build, gpus

# Version requirements from pyproject.toml. tests/commands/test_doctor.py checks that they match.
OLDEST_TORCH = "2.16"
OLDEST_LAB = {"jupyterlab": "4.7.1", "ipywidgets": "8.1.9", "ipykernel": "7.4"}

LOW_MEMORY = 2 * 2**30  # Bytes.
GPU_ADVICE = (
    "Pass devices= to train on a GPU, and run `minilayup doctor --gpu` to test it. The virtual clock supports only "
    "the CPU."
)


@dataclass(frozen=True)
class Finding:
    """The result of one hardware or installation check.

    Attributes:
        topic: Subject of the check, such as "GPU".
        state: "ok", "note" (works, with a caveat) or "problem" (something will fail).
        text: The observation.
        what_follows: Its consequence, or the recommended fix.
    """

    topic: str
    state: Literal["ok", "note", "problem"]
    text: str
    what_follows: str

    def __str__(self) -> str:
        return f"{self.text} {self.what_follows}"


def findings() -> list[Finding]:
    """Run all hardware and installation checks, in report order."""
    return [
        check_python(),
        check_cores(),
        check_memory(),
        check_pytorch(),
        check_gpu(),
        check_environment(),
        check_data(),
        check_notebooks(),
        check_directory(),
    ]


def report(findings: Sequence[Finding]) -> str:
    """Format `Finding` objects for a terminal: the version, one paragraph each, and the number of problems."""
    paragraphs = [f"minilayup {__version__}", ""]
    for finding in findings:
        margin = f"{finding.state:<9}{finding.topic:<11}"
        lines = textwrap.wrap(str(finding), 100 - len(margin), break_on_hyphens=False)
        paragraphs.append(margin + f"\n{' ' * len(margin)}".join(lines))
    problems = sum(finding.state == "problem" for finding in findings)
    summary = f"{pluralize(problems, 'problem')} found." if problems else "No problems found."
    return "\n".join([*paragraphs, "", summary])


def check_python() -> Finding:
    """Report the Python version, which ``import minilayup`` has checked, and whether the GIL is enabled."""
    version = f"Python {platform.python_version()}"
    # Checked after importing torch, because an import can enable the GIL.
    if not sys._is_gil_enabled():
        text = f"{version}, free-threaded, and the GIL is disabled."
        advice = "The lessons' timings were measured with the GIL; small models may gain more from threads here."
        return Finding("Python", "note", text, advice)

    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        text = f"{version}, free-threaded, but an imported package has enabled the GIL."
        return Finding("Python", "note", text, "Set PYTHON_GIL=0 to keep the GIL disabled, at your own risk.")

    text = f"{version}, with the GIL: one thread at a time runs Python."
    advice = "PyTorch operations still run in parallel, but small models gain less from threads."
    return Finding("Python", "ok", text, advice)


def check_cores() -> Finding:
    """Check how many CPU cores this process can use."""
    total = os.cpu_count() or 1
    usable = count_usable_cores()

    text = f"{pluralize(usable, 'core')}."
    if usable < total:
        text = f"{pluralize(usable, 'core')} of the machine's {total} available to this process."
    if usable == 1:
        advice = "Workers cannot run in parallel on one core. Use the virtual clock to simulate the speedup."
        return Finding("cores", "note", text, advice)

    advice = f"Races use {4 if usable >= 4 else 2} workers. Expect at most {usable}x the throughput of one thread."
    return Finding("cores", "note" if usable < total else "ok", text, advice)


def check_memory() -> Finding:
    """Check how much memory is available for weights and activations."""
    usable = read_available_memory()
    text = f"{usable / 2**30:.1f} GiB of memory available."
    if usable < LOW_MEMORY:
        return Finding("memory", "note", text, "Memory is low. Close other programs or use fewer workers.")

    advice = "Each worker stores a copy of the weights, and each batch in flight stores its activations."
    return Finding("memory", "ok", text, advice)


def check_pytorch() -> Finding:
    """Check that the installed PyTorch version is supported."""
    text = f"PyTorch {torch.__version__}, {pluralize(torch.get_num_threads(), 'intra-op thread')}."
    if Version(torch.__version__).release < Version(OLDEST_TORCH).release:  # A nightly build counts as its release.
        return Finding("PyTorch", "problem", text, f"minilayup needs {OLDEST_TORCH} or later. Upgrade torch.")

    advice = "Each training thread uses one intra-op thread. The setting is restored after training."
    return Finding("PyTorch", "ok", text, advice)


def check_gpu() -> Finding:
    """Check which accelerators PyTorch can use."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # An incompatible driver is reported below.
        available = torch.cuda.is_available()
    with warnings.catch_warnings(record=True) as device_warnings:
        warnings.simplefilter("always")
        usable = gpus()
    names = [torch.cuda.get_device_name(i) for i in range(torch.cuda.device_count())] if available else []
    emulating = dict.fromkeys(name for i, name in enumerate(names) if is_bfloat16_emulated(i))

    text = ", ".join(names or usable) + "."
    if device_warnings:
        return Finding("GPU", "problem", text, str(device_warnings[0].message).removesuffix(".") + ".")

    if is_simulated(usable):
        text = f"{pluralize(len(usable), 'simulated GPU')}: {', '.join(usable)}."
        return Finding("GPU", "note", text, "Simulated GPUs compute on the CPU and say nothing about real hardware.")

    if emulating:
        advice = f"bfloat16 is emulated on {' and '.join(emulating)}, which is slow. Use autocast='float16' there."
        return Finding("GPU", "note", text, f"{advice} {GPU_ADVICE}")

    if names or usable:
        return Finding("GPU", "ok", text, GPU_ADVICE)

    if torch.backends.mps.is_available():
        advice = (
            "Single-threaded methods such as SGD() run with devices=['mps'] on the threads engine. A second thread or "
            "process is not supported, so lu.gpus(), --device gpu and doctor --gpu do not include MPS."
        )
        return Finding("GPU", "note", "Apple MPS.", advice)

    if advice := describe_cpu_build():
        return Finding("GPU", "note", "Everything runs on the CPU.", advice)

    if shutil.which("nvidia-smi"):
        text = "An NVIDIA driver is installed, but PyTorch cannot use a GPU."
        advice = f"Everything runs on the CPU. Check that the driver supports PyTorch's CUDA ({torch.version.cuda})."
        return Finding("GPU", "note", text, advice)

    return Finding("GPU", "ok", "No GPU that PyTorch can use.", "Everything runs on the CPU, as the notebooks expect.")


def check_environment() -> Finding:
    """Check for environment variables that set thread counts or CPU affinity."""
    affinity = read_variables("OMP_PROC_BIND", "OMP_PLACES", "GOMP_CPU_AFFINITY")
    thread_counts = read_variables("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS")
    text = ", ".join(f"{name}={value}" for name, value in (affinity | thread_counts).items()) + "."

    if affinity:
        advice = f"{' and '.join(affinity)} can pin all workers to one core. Remove the setting before training."
        return Finding("variables", "problem", text, advice)

    if thread_counts:
        advice = "This limits intra-op threads only outside training. Each training thread always uses one."
        return Finding("variables", "note", text, advice)

    return Finding("variables", "ok", "No thread settings in the environment.", "The defaults apply.")


def check_data() -> Finding:
    """Check that the bundled Fashion-MNIST subset is present and intact."""
    try:
        load_fashion_mnist()
    except Exception as error:  # Report any failure instead of crashing.
        text = f"The bundled Fashion-MNIST subset failed to load: {error}"
        return Finding("data", "problem", text, "The race and most notebooks need it.")

    return Finding("data", "ok", "Fashion-MNIST is installed.", "The race and the notebooks need no downloads.")


def check_notebooks() -> Finding:
    """Check that the installed Jupyter packages support the notebooks and their interactive figures."""
    installed: dict[str, str] = {}
    missing: list[str] = []
    for name in OLDEST_LAB:
        try:
            installed[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            missing.append(name)
    if missing:
        advice = "Only the notebooks need these packages. Run `pip install jupyterlab ipywidgets`."
        return Finding("notebooks", "note", f"Not installed: {', '.join(missing)}.", advice)

    text = ", ".join(f"{name} {version}" for name, version in installed.items()) + "."
    outdated = [name for name, oldest in OLDEST_LAB.items() if Version(installed[name]) < Version(oldest)]
    if outdated:
        advice = f"The notebooks need later versions. Run `pip install --upgrade {' '.join(outdated)}`."
        return Finding("notebooks", "problem", text, advice)

    if hasattr(os, "geteuid") and os.geteuid() == 0:
        advice = "You are running as root. Start JupyterLab with `minilayup lab --allow-root`."
        return Finding("notebooks", "note", text, advice)

    return Finding("notebooks", "ok", text, "These versions support the notebooks and their interactive figures.")


def check_directory() -> Finding:
    """Check that the current directory is writable."""
    try:
        with tempfile.NamedTemporaryFile(dir="."):
            pass
    except OSError as error:
        text = f"The current directory is not writable: {error.strerror}."
        return Finding("folder", "problem", text, "The race cannot save its report. Change to another directory.")

    return Finding("folder", "ok", "The current directory is writable.", "Reports can be saved there.")


def is_bfloat16_emulated(index: int) -> bool:
    """Return whether a GPU emulates bfloat16 in float32, as NVIDIA GPUs before Ampere (such as the T4) do."""
    return torch.version.hip is None and torch.cuda.get_device_capability(index) < (8, 0)


def read_variables(*names: str) -> dict[str, str]:
    """Return the values of the named environment variables, omitting those that are unset, empty or "false"."""
    values = {name: os.environ.get(name, "") for name in names}
    return {name: value for name, value in values.items() if value.lower() not in ("", "false")}
