"""Detection of a hung training thread, as opposed to one that waits for a slow link or another rank."""

import sys
import threading
import traceback
from collections.abc import Callable
from functools import partial
from types import FrameType

from ...runtime.comm.pending import has_backend_for
from ...runtime.gpu.formats import apply_formats
from ...runtime.gpu.streams import is_gpu
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from ..checks.reassignment import ReassignmentGuard

# A thread whose innermost Python frame is in one of these modules is waiting for a collective.
COLLECTIVE_MODULES = ("torch.distributed", "torch.nn.parallel", "minilayup.runtime.comm")
DDP_MODULES = ("torch.autograd",)  # DDP waits at the end of backward().
# NCCL blocks a stream, not the caller.
NCCL_MODULES = ("torch.cuda", "torch.accelerator", "minilayup.core.gpu", "minilayup.runtime.gpu")
# The modules that call a task's code: its layers, its backward pass and its loss.
TASK_CALLERS = ("torch.nn.modules", "torch.autograd", ReassignmentGuard.__module__, apply_formats.__module__)
METHOD_CALLERS = ("minilayup.", "torch.nn.parallel", "torch.distributed.algorithms")


class HangDetector:
    """A timer for how long a rank's training threads have neither completed a batch nor waited for a collective.

    A collective takes as long as the slowest link or rank needs, so only a rank outside of one can be blamed. The
    detector looks at the threads' stacks, because DDP and user-defined methods call ``torch.distributed`` directly.
    A collective in the loss or the model does count, because the other ranks may never enter it.

    Args:
        run: This rank's run.
        programs: This rank's programs, which have not started yet.
        patience: Seconds after which a thread counts as hung.
    """

    def __init__(self, run: Run, programs: list[Program], patience: float) -> None:
        self._run = run
        self._patience = patience
        self._threads: dict[int, int] = {}  # Thread identifier by index, for the programs that are running.
        for program in programs:
            program.body = partial(self._run_program, program.index, program.body)

        self._waiting_modules: tuple[str, ...] = ()
        if run.synchronous:
            device = run.device(programs[0].worker)
            self._waiting_modules = COLLECTIVE_MODULES
            if run.plan.method.needs_processes:
                self._waiting_modules += DDP_MODULES
            if is_gpu(device) and has_backend_for(device):
                self._waiting_modules += NCCL_MODULES

    def is_hung(self) -> bool:
        """Return whether a thread has exceeded the time limit. Call this several times per second."""
        now = self._run.clock.now()
        for index, thread in dict(self._threads).items():
            idle_seconds = now - self._run.heartbeats[index]
            if idle_seconds > self._patience / 10 and self._is_waiting(thread):
                self._run.heartbeats[index] = now
            elif idle_seconds > self._patience:
                return True
        return False

    def _run_program(self, index: int, body: Callable[[], None]) -> None:
        self._threads[index] = threading.get_ident()
        try:
            body()
        finally:
            del self._threads[index]

    def _is_waiting(self, thread: int) -> bool:
        frame = sys._current_frames().get(thread)
        if frame is None or not _get_module(frame).startswith(self._waiting_modules):
            return False
        return not (_get_module(frame).startswith("torch.distributed") and _is_called_by_task(frame))


def _is_called_by_task(collective: FrameType) -> bool:
    """Return whether the loss or the model has called a collective, rather than the library, the method or DDP."""
    for frame, _ in traceback.walk_stack(collective):
        module = _get_module(frame)
        if module.startswith(TASK_CALLERS + METHOD_CALLERS):
            return module.startswith(TASK_CALLERS)
    return False


def _get_module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
