"""Subprocesses forked from a server that has already imported PyTorch, which saves seconds per process."""

import importlib
import multiprocessing.forkserver
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

import torch

from minilayup.host.spawning import PRELOAD, get_context

NOTEBOOK_MODULES = ["ipykernel.kernelapp", "ipywidgets", "matplotlib.backends.backend_svg", "scipy.stats"]


def start_forkserver(modules=()):
    """Start the forkserver, which the library also uses, unless it is running. Preload ``modules`` and `preload`."""
    multiprocessing.forkserver.set_forkserver_preload([*modules, "preload"])
    with mock.patch.dict(os.environ, MPLBACKEND="agg"):
        multiprocessing.forkserver.ensure_running()
    multiprocessing.forkserver.set_forkserver_preload(PRELOAD)  # The library would not trust another server.


class Forked:
    """A function call in a separate process, with the interface of a ``subprocess.Popen`` that captures its output.

    Args:
        module: Importable name of the module that defines the function.
        arguments: Positional arguments of the function.
        environment: Additional environment variables.
        entry: Name of the function.
    """

    def __init__(self, module, arguments, environment, entry="main"):
        self._folder = tempfile.TemporaryDirectory(prefix="forked-")
        self._stdout = Path(self._folder.name) / "out"
        self._stderr = Path(self._folder.name) / "err"

        start_forkserver()
        self._process = get_context("forkserver").Process(
            target=_run, args=(module, entry, arguments, environment, [self._stdout, self._stderr])
        )
        self._process.start()
        self.pid = self._process.pid

    @property
    def returncode(self):
        """The exit code, which is negative after a signal and None while the process runs."""
        return self._process.exitcode

    def communicate(self, timeout):
        """Wait up to ``timeout`` seconds for the process to exit, and return its stdout and stderr."""
        self._process.join(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(self._process.name, timeout)
        return [_read(self._stdout), _read(self._stderr)]

    def wait_for(self, text, has_exited=False):
        """Wait until the process has printed ``text`` or exited. If it ``has_exited``, its children must print it."""
        while (has_exited or self.returncode is None) and text not in _read(self._stdout):
            time.sleep(0.01)

    def send_signal(self, number):
        """Send a signal to the process."""
        os.kill(self.pid, number)

    def kill(self):
        """Kill the process if it is still running."""
        self._process.kill()

    def wait(self):
        """Wait for the process to exit, and delete its captured output."""
        self._process.join()
        self._folder.cleanup()


def _read(path):
    return path.read_text(encoding="utf-8") if path.exists() else ""


def _run(module, entry, arguments, environment, output_paths):
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job may have inherited an ignored SIGINT
    os.environ.update(environment)
    torch.set_num_threads(int(environment.get("OMP_NUM_THREADS", 1)))  # PyTorch has already read the variable
    for stream, path in zip((sys.stdout, sys.stderr), output_paths):
        stream.flush()
        os.dup2(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), stream.fileno())

    getattr(importlib.import_module(module), entry)(*arguments)
    sys.stdout.flush()
