"""Deferral of Ctrl-C and SIGTERM until a checkpoint has been written."""

import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ..errors import warn


class DeferredSignals:
    """A context that records Ctrl-C and SIGTERM, and acts on them when it exits.

    Ctrl-C then raises `KeyboardInterrupt`. SIGTERM calls the program's own handler, or else raises ``SystemExit(143)``.
    If that handler returns, the program continues. A second Ctrl-C interrupts at once. A second SIGTERM does not,
    because SLURM and torchrun each send one.

    Args:
        on_signal: Callback that asks training to stop.
        active: Whether to install the handlers. Python allows that only on the main thread.

    Attributes:
        received: The number of the signal to act on, or 0. SIGTERM takes precedence.
        message: What to tell the user on exit.
        is_active: Whether the context installs its handlers.
    """

    def __init__(self, on_signal: Callable[[], None], active: bool) -> None:
        self.received = 0
        self.message = "No checkpoint was written."
        self._on_signal = on_signal
        self.is_active = active and threading.current_thread() is threading.main_thread()
        self._previous: dict[int, Any] = {}

    def __enter__(self) -> DeferredSignals:
        if self.is_active:
            self._install(signal.SIGINT, self._record)
            if signal.getsignal(signal.SIGTERM) != signal.SIG_IGN:
                self._install(signal.SIGTERM, self._record)
        return self

    def __exit__(self, error_type: object, error: BaseException | None, traceback: object) -> None:
        while self._previous:
            signal.signal(*self._previous.popitem())
        if self.received == signal.SIGINT and error is None:
            raise KeyboardInterrupt(self.message)
        if self.received != signal.SIGTERM:
            return

        message = f"Stopped by SIGTERM. {self.message}"
        handler = signal.getsignal(signal.SIGTERM)
        if callable(handler):
            handler(signal.SIGTERM, sys._getframe())
            warn(message)  # The program continues, with a shorter run than it asked for.
            return
        if error is not None:  # Python prints nothing about the cause of a SystemExit.
            message += f"\n{type(error).__name__}: {error}"
        with suppress(OSError):  # The signal may also have ended the reader of a pipe.
            sys.stderr.write(f"minilayup: {message}\n")
        raise SystemExit(128 + signal.SIGTERM)

    def _install(self, number: int, handler: Callable[[int], None]) -> None:
        # None stands for a handler that was not installed from Python and could not be restored.
        if number not in self._previous and (previous := signal.getsignal(number)) is not None:
            self._previous[number] = previous
            handle_in_this_process(number, handler)

    def _record(self, number: int) -> None:
        self.received = max(self.received, number)
        self._on_signal()
        if number == signal.SIGINT and number in self._previous:
            signal.signal(number, self._previous[number])
        elif hasattr(signal, "SIGCHLD") and callable(signal.getsignal(signal.SIGCHLD)):
            # The signal also kills DataLoader workers, and PyTorch's handler would then raise in the middle of saving.
            self._install(signal.SIGCHLD, lambda _: None)


def handle_in_this_process(number: int, handler: Callable[[int], None]) -> None:
    """Install a signal handler that does not apply to forked children, so that ``terminate()`` still ends them."""
    pid = os.getpid()

    def on_signal(number: int, frame: object) -> None:
        if os.getpid() == pid:
            handler(number)
        else:
            signal.signal(number, previous)
            signal.raise_signal(number)

    previous = signal.signal(number, on_signal)
