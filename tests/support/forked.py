"""Scripts in processes that are copied from one which has imported torch: that saves seconds for each."""

import importlib
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import torch

from minilayup.runtime.engines.spawning import context_of


class Forked:
    """A script's ``main(*arguments)`` in a process of its own; used like a ``subprocess.Popen`` with pipes.

    Args:
        module: the script's name, without .py; it lies beside this file.
        environment: what is set in the process beside what it has.
        entry: another function than ``main``.
    """

    def __init__(self, module, arguments, environment, entry="main"):
        context = context_of("forkserver")
        self._folder = tempfile.TemporaryDirectory(prefix="forked-")
        self._said = [Path(self._folder.name) / name for name in ("out", "err")]
        self._process = context.Process(target=run, args=(module, entry, arguments, environment, self._said))
        self._process.start()
        self.pid = self._process.pid

    @property
    def returncode(self):
        """The exit code, negative for a signal; None while the process runs."""
        return self._process.exitcode

    def communicate(self, timeout):
        """Wait for the end; standard output and standard error."""
        self._process.join(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(self._process.name, timeout)
        return [path.read_text(encoding="utf-8") if path.exists() else "" for path in self._said]

    def wait_for(self, text):
        """Wait until it has printed something."""
        while self.returncode is None and not (self._said[0].exists() and text in self._said[0].read_text()):
            self._process.join(0.01)

    def send_signal(self, number):
        """Send a signal."""
        os.kill(self.pid, number)

    def kill(self):
        """End it, if it has not ended."""
        self._process.kill()

    def wait(self):
        """Wait for the end."""
        self._process.join()
        self._folder.cleanup()


def run(module, entry, arguments, environment, said):
    """Entry of the process."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # who starts things in the background may ignore it
    os.environ.update(environment)
    torch.set_num_threads(int(environment.get("OMP_NUM_THREADS", 1)))  # torch has read the variable before
    for stream, path in zip((sys.stdout, sys.stderr), said):
        stream.flush()
        os.dup2(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), stream.fileno())
    getattr(importlib.import_module(module), entry)(*arguments)
    sys.stdout.flush()
