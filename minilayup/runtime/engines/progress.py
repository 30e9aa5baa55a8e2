"""How far a run is: a bar that leaves nothing behind, or a line now and then where nobody could see a bar."""

from __future__ import annotations

import sys
import time
from contextlib import AbstractContextManager, nullcontext
from threading import RLock
from typing import Any

EVERY = 30.0  # seconds before the first line, and at least between two


def bar(total: float | None, unit: str, title: str = "", show: bool = True) -> Any:
    """A tqdm bar on a terminal or in a notebook, `Lines` elsewhere, nothing with ``show=False``.

    tqdm's own watchdog thread is switched off: nothing but its end would end it.
    """
    from tqdm.auto import tqdm

    class Bar(tqdm):  # type: ignore[misc]
        monitor_interval = 0

    Bar.set_lock(RLock())  # its default is shared by processes, and outlives one that is ended
    made = Bar(total=total, unit=f" {unit}", desc=title or None, leave=False, disable=None if show else True)
    return Lines(total, unit, title) if show and made.disable else made


class Lines:
    """Where output goes to a file: a line on stderr every half a minute, and less often in a long run.

    Attributes:
        n: how many are done.
    """

    def __init__(self, total: float | None, unit: str, title: str) -> None:
        self.n, self._total, self._unit, self._title = 0, total, unit, title
        self._start = time.perf_counter()
        self._next = self._start + EVERY

    def update(self, more: int = 1) -> None:
        """So many more are done."""
        self.n += more
        now = time.perf_counter()
        if now < self._next:
            return
        passed = now - self._start
        self._next = now + max(EVERY, passed / 10)
        of = left = ""
        if self._total:
            of = f" of {self._total:,.0f}"
            left = f", about {passed * (self._total / self.n - 1):,.0f} s left" if self.n else ""
        sys.stderr.write(f"{self._title}: {self.n:,}{of} {self._unit} after {passed:,.0f} s{left}\n")
        sys.stderr.flush()

    def external_write_mode(self) -> AbstractContextManager[None]:
        """Others may write inside, as with a bar of tqdm; here nothing is in their way."""
        return nullcontext()

    def close(self) -> None:
        """The run says the rest."""
