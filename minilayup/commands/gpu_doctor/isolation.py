"""A child process that runs the GPU checks, so that a crash, a hang or a sticky CUDA error fails only one of them.

Importing PyTorch and initializing CUDA takes many seconds, so the process is replaced only after such a failure.
"""

import faulthandler
import os
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch

from ...host.children import signal_group, wait_for_parent_exit
from ...host.process_state import LOOPBACK_INTERFACES
from ...host.spawning import get_context, hide_main_module
from .outcome import Outcome, WrongResult

START_METHOD = "spawn"  # The caller may have initialized CUDA, which does not survive a fork.
EXIT_TIMEOUT = 5.0  # Seconds. A process that is stuck in the driver may never exit.
MAX_LOG_LINES = 400

LOOPBACK_ONLY = {
    **LOOPBACK_INTERFACES,
    "NCCL_NET": "Socket",
    "NCCL_NET_PLUGIN": "none",
    "NCCL_IB_DISABLE": "1",
    "NCCL_OOB_NET_ENABLE": "0",
    "NCCL_RAS_ENABLE": "0",
}


class CheckProcess:
    """A process that runs one check at a time. Call `close` to end it and the workers that it has started.

    Args:
        folder: Directory for the output and the temporary files of all these processes.
        timeout: Seconds allowed per check, including the start of a new process.
    """

    def __init__(self, folder: Path, timeout: float) -> None:
        self._log = folder / "log"
        self._timeout = timeout
        self._process: Any = None

    def run(self, check: Callable[[], Outcome]) -> Outcome:
        """Call a picklable function in the process. After Ctrl-C, the outcome's status is "unfinished"."""
        start = time.monotonic()
        self._log.write_bytes(b"")
        is_healthy = False
        try:
            if self._process is None:
                self._start()
            outcome, is_healthy = self._call(check, deadline=start + self._timeout)
        except KeyboardInterrupt:
            self._dump_stacks()  # The user may have given up on a hang.
            outcome = Outcome("unfinished", "interrupted")
        if not is_healthy:
            self.close()

        outcome.seconds = round(time.monotonic() - start, 2)
        outcome.log = self._log.read_text(encoding="utf-8", errors="replace").splitlines()
        if len(outcome.log) > MAX_LOG_LINES:
            outcome.log[MAX_LOG_LINES // 2 : -MAX_LOG_LINES // 2] = ["[...]"]
        return outcome

    def close(self) -> None:
        """Kill the process and its workers. An orderly exit could hang in CUDA or NCCL."""
        if self._process is not None:
            _kill_group(self._process.pid)
            self._process.kill()  # It has no group of its own until it has imported PyTorch.
            self._process.join(EXIT_TIMEOUT)
            self._pipe.close()
            self._process = None

    def _start(self) -> None:
        context = get_context(START_METHOD)
        self._pipe, child_pipe = context.Pipe()
        process = context.Process(target=_serve, args=(child_pipe, self._log), name="minilayup-doctor")
        with hide_main_module(True), child_pipe:
            process.start()
            self._process = process

    def _call(self, check: Callable[[], Outcome], deadline: float) -> tuple[Outcome, bool]:
        """Return a check's outcome, and whether the process can run another check."""
        with suppress(EOFError, OSError):  # The process has died, which is reported below.
            self._pipe.send(check)
            while self._process.is_alive():
                if self._pipe.poll(0.1):
                    outcome, is_healthy = self._pipe.recv()
                    return outcome, is_healthy
                if time.monotonic() > deadline:
                    self._dump_stacks()
                    message = f"no result within {self._timeout:g} s. On a slow machine, raise --timeout"
                    return Outcome("failed", message), False

        self._process.join(EXIT_TIMEOUT)
        code = self._process.exitcode
        cause = signal.strsignal(-code) if code and code < 0 else f"exit code {code}"
        return Outcome("failed", f"the process crashed ({cause})"), False

    def _dump_stacks(self) -> None:
        """Abort the process and its workers, which makes faulthandler log the stacks of all their threads."""
        if sys.platform != "linux" or self._process is None:
            return
        members = []
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(ProcessLookupError, PermissionError):
                pid = int(path.name)
                if os.getpgid(pid) == self._process.pid:
                    os.kill(pid, signal.SIGSTOP)  # Otherwise it would react to the end of its peers.
                    members.append(pid)
        # One at a time, so that the stacks do not interleave.
        for pid in sorted(members, key=lambda pid: pid == self._process.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGABRT)
                os.kill(pid, signal.SIGCONT)
                _wait_for_exit(pid)


def _wait_for_exit(pid: int) -> None:
    """Wait until a process, which need not be a child of this one, is a zombie or gone."""
    deadline = time.monotonic() + EXIT_TIMEOUT
    with suppress(FileNotFoundError):
        while time.monotonic() < deadline and b"State:\tZ" not in Path(f"/proc/{pid}/status").read_bytes():
            time.sleep(0.01)


def _serve(pipe: Connection, log: Path) -> None:
    """Run the checks that arrive through ``pipe``, and answer each as `CheckProcess._call` expects."""
    _prepare_process(log)
    while True:
        is_healthy = True
        try:
            outcome = pipe.recv()()
        except WrongResult as error:
            outcome = Outcome("failed", str(error))
        except Exception as error:
            traceback.print_exc()
            outcome = Outcome("failed", f"{type(error).__name__}: {error}")
            is_healthy = False  # After some CUDA errors, every further call in the process fails.
        sys.stdout.flush()
        sys.stderr.flush()
        pipe.send((outcome, is_healthy))


def _prepare_process(log: Path) -> None:
    if sys.platform != "win32":
        import resource

        os.setsid()  # Workers join this process group, and the terminal's Ctrl-C does not reach it.
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    threading.Thread(target=_exit_with_parent, daemon=True).start()

    with log.open("ab") as file:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(file.fileno(), stream.fileno())
    faulthandler.enable()
    torch.set_num_threads(1)

    tempfile.tempdir = str(log.parent)  # A killed process cannot delete its files.
    os.environ["PYTHONFAULTHANDLER"] = "1"
    os.environ["NCCL_DEBUG"] = "WARN"  # NCCL's exceptions do not state their cause.
    os.environ.pop("NCCL_DEBUG_FILE", None)
    restrict_to_loopback()


def restrict_to_loopback() -> None:
    """Keep NCCL and Gloo on this machine, whatever a cluster's environment selects. Child processes inherit this."""
    os.environ.update(LOOPBACK_ONLY)
    for name in ("NCCL_COMM_ID", "NCCL_SOCKET_FAMILY"):
        os.environ.pop(name, None)


def _exit_with_parent() -> None:
    wait_for_parent_exit()
    _kill_group(os.getpid())
    os._exit(1)


def _kill_group(leader: int) -> None:
    if sys.platform != "win32":  # No check starts workers there.
        signal_group(leader, signal.SIGKILL)
