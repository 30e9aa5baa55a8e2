"""Progress reporting: a transient bar in terminals and notebooks, or occasional log lines elsewhere."""

import sys
import time
from contextlib import AbstractContextManager, nullcontext
from threading import RLock
from typing import Any

lazy from IPython.display import display
lazy from tqdm import tqdm

from ..host.process_state import is_in_kernel

LOG_INTERVAL = 30.0  # minimum seconds before the first log line and between lines


class _CellOutput:
    """A file whose latest text replaces a cell's output. tqdm's own widget would be dead in a saved notebook."""

    encoding = "utf-8"
    _handle: Any = None

    def write(self, text: str) -> None:
        bundle = {"text/plain": text.strip()}
        if self._handle is None:
            self._handle = display(bundle, raw=True, display_id=True)
        else:
            self._handle.update(bundle, raw=True)


def progress_bar(total: float | None, unit: str, title: str = "", show: bool = True, initial: int = 0) -> Any:
    """Create a tqdm bar in a terminal or notebook, or a `ProgressLog` if the output is redirected.

    Args:
        total: The count at completion, or None if it is unknown.
        unit: Name of the counted items, such as "samples".
        title: Text in front of the bar.
        show: If False, return a disabled bar.
        initial: The count that was reached earlier, and so says nothing about the speed.
    """

    class Bar(tqdm):  # type: ignore[misc]
        monitor_interval = 0  # tqdm's monitor thread would outlive the run

    Bar.set_lock(RLock())  # the default is an interprocess lock, which leaks if the process is killed
    # tqdm draws a delayed bar only at an update. Samples are reported several times per second, so a short run can do
    # without a bar, but the first of several runs may take minutes to end.
    delay = 1.0 if unit == "samples" else 0.0
    options = {"file": _CellOutput(), "position": 0, "delay": delay} if is_in_kernel() else {}
    disable = None if show else True
    bar = Bar(
        total=total, unit=f" {unit}", desc=title or None, leave=False, disable=disable, initial=initial, **options
    )
    if show and bar.disable:
        return ProgressLog(total, unit, title, initial)
    return bar


class ProgressLog:
    """A replacement for a tqdm bar that logs a line to stderr every 30 seconds, and less often in long runs.

    Attributes:
        n: Number of completed items, as in tqdm.
    """

    def __init__(self, total: float | None, unit: str, title: str, initial: int = 0) -> None:
        self.n = initial
        self._initial = initial
        self._total = total or 0
        self._unit = unit
        self._title = title
        self._postfix = ""
        self._start = time.perf_counter()
        self._next_log_time = self._start + LOG_INTERVAL

    def update(self, n: int = 1) -> None:
        """Count ``n`` more completed items, and log a progress line if one is due."""
        self.n += n
        now = time.perf_counter()
        if now < self._next_log_time:
            return

        elapsed = now - self._start
        self._next_log_time = now + max(LOG_INTERVAL, elapsed / 10)
        count = f"{self.n:,} of {self._total:,.0f}" if self._total else f"{self.n:,}"
        line = f"{self._title}: {count} {self._unit} after {elapsed:,.0f} s"
        if self._initial < self.n < self._total:  # The last batch can exceed the total.
            line += f", about {elapsed * (self._total - self.n) / (self.n - self._initial):,.0f} s left"
        if self._postfix:
            line += f"; {self._postfix}"
        sys.stderr.write(line + "\n")
        sys.stderr.flush()

    def set_postfix_str(self, text: str, refresh: bool = False) -> None:
        """Set the text at the end of the next line. ``refresh`` is tqdm's argument, and a log has nothing to redraw."""
        self._postfix = text

    def external_write_mode(self) -> AbstractContextManager[None]:
        """Return a no-op context. Unlike a tqdm bar, a log need not be hidden while other code prints."""
        return nullcontext()

    def close(self) -> None:
        """Do nothing. Unlike a tqdm bar, a log has no display to clear."""
