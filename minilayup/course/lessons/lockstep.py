"""Detection of mismatched collectives between two ranks, without waiting for a timeout.

Before a rank enters a collective, it publishes a description of the call in the rendezvous store and reads its peer's.
Only matching calls reach Gloo, which would hang or abort the process on a mismatch.
"""

import inspect
import json
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d
from torch.nn.parallel import DistributedDataParallel

from ..exercise import locate_line

# Collectives on Python objects, such as all_gather_object, call these.
COLLECTIVES = (
    "all_reduce",
    "broadcast",
    "reduce",
    "all_gather",
    "all_gather_into_tensor",
    "gather",
    "scatter",
    "reduce_scatter",
    "reduce_scatter_tensor",
    "all_to_all",
    "all_to_all_single",
    "barrier",
)
POINT_TO_POINT = ("send", "recv", "isend", "irecv", "batch_isend_irecv")
RETURNED = "has returned"
FAILED = "has failed"


class Violation(BaseException):
    """A misuse of ``torch.distributed``. Its arguments are a description and a hint.

    It is not an `Exception`, so that the student's code does not catch it.
    """


class PeerFailed(BaseException):
    """A signal that the other rank has stopped with an error, which that rank reports."""


@dataclass(eq=False, repr=False)
class DeferredWork:
    """The handle of a collective, which runs as late as possible: on `wait`, or before a later collective.

    An answer that reads the result of an asynchronous collective too early therefore fails on every run.

    Attributes:
        description: The collective, its arguments and the student's line that called it.
        tensor: The tensor that it operates on, if it has only one.
        run: The function that executes it.
        queue: This rank's unfinished collectives, in the order of their calls.
    """

    description: str
    tensor: Any
    run: Callable[[], None]
    queue: deque[DeferredWork]

    def wait(self, timeout: object = None) -> bool:
        """Run this collective and all earlier ones."""
        while self in self.queue:
            self.queue.popleft().run()
        return True

    def is_completed(self) -> bool:
        """Complete the collective, so that a polling loop ends."""
        return self.wait()

    def get_future(self) -> torch.futures.Future[list[Any]]:
        """Complete the collective, and return a future that holds its tensor."""
        self.wait()
        future: torch.futures.Future[list[Any]] = torch.futures.Future()
        future.set_result([self.tensor])
        return future


class Lockstep:
    """A monitor that compares each collective of this rank with the corresponding call of the other rank.

    Args:
        store: A key-value store that both ranks can reach.
        rank: This process's rank, 0 or 1.

    Attributes:
        is_waiting: Whether this rank is waiting for the other rank's next call.
    """

    def __init__(self, store: Any, rank: int) -> None:
        self.is_waiting = False
        self._store = store
        self._rank = rank
        self._count = 0
        self._pending: deque[DeferredWork] = deque()

    def install(self) -> None:
        """Replace the functions of ``torch.distributed`` for the rest of this process's life."""
        replacements: dict[str, Callable[..., Any]] = {}
        for name in COLLECTIVES:
            replacements[name] = partial(self._call_collective, name, getattr(dist, name))
        for name in POINT_TO_POINT:
            replacements[name] = partial(_reject, name, "Use collectives here. Lesson 08 covers send and recv.")
        for name in ("init_process_group", "destroy_process_group"):  # The check owns the group.
            replacements[name] = lambda *args, **kwargs: None

        for name, replacement in replacements.items():
            setattr(dist, name, replacement)
            setattr(distributed_c10d, name, replacement)  # Where pickle looks for a function imported by name.
        hint = "DistributedDataParallel is the reference here. Call the collectives yourself."
        DistributedDataParallel.__init__ = partial(_reject, "DistributedDataParallel", hint)  # type: ignore

    def finish(self) -> None:
        """Check that the student's function has left no collective unfinished on either rank."""
        if self._pending:
            raise Violation(
                f"{self._pending[0].description} is never waited for",
                "With async_op=True, the result is ready only after you call wait() on the returned handle.",
            )
        self._compare(RETURNED, "")

    def close(self) -> None:
        """Release the other rank, in case it is waiting for this rank to call another collective."""
        self._publish(FAILED, "")

    def _call_collective(self, name: str, collective: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        arguments = inspect.signature(collective).bind(*args, **kwargs).arguments
        is_async = arguments.pop("async_op", False)
        call = _describe_call(name, arguments)
        location = locate_caller()
        description = f"{call} from {location}"
        tensor: Any = arguments.get("tensor")
        snapshot = tensor.detach().clone() if isinstance(tensor, Tensor) else None

        def run() -> None:
            if snapshot is not None and not torch.allclose(snapshot, tensor, 0, 0, equal_nan=True):
                raise Violation(
                    f"a tensor is modified while {description} is still using it",
                    "After a call with async_op=True, leave the tensor unchanged until wait() has returned.",
                )
            self._compare(f"calls {call}", location)
            with torch.no_grad():
                collective(**arguments)

        work = DeferredWork(description, tensor, run, self._pending)
        self._pending.append(work)
        if is_async:
            return work
        work.wait()
        return None

    def _publish(self, action: str, location: str) -> None:
        self._count += 1
        self._store.set(f"lockstep/{self._count}/{self._rank}", json.dumps([action, location]))

    def _compare(self, action: str, location: str) -> None:
        self._publish(action, location)
        self.is_waiting = True
        calls = [json.loads(self._store.get(f"lockstep/{self._count}/{rank}")) for rank in range(2)]
        self.is_waiting = False

        (first, _), (second, _) = calls
        if FAILED in (first, second):
            raise PeerFailed
        if first != second:
            places = "".join(f" Rank {rank} is in {where}." for rank, (_, where) in enumerate(calls) if where)
            raise Violation(
                f"mismatched collectives, which would hang or corrupt a real job: rank 0 {first}, but rank 1 {second}",
                f"Every rank must call the same collectives, in the same order and with matching arguments.{places}",
            )


def locate_caller() -> str:
    """Describe the innermost line of student code on the current stack."""
    # The outermost frame of a spawned process is in "<string>".
    return locate_line(ignore=("<string>",), quote="`") or "a library function"


def _describe_call(name: str, arguments: dict[str, Any]) -> str:
    """Describe a collective by the arguments that must be equal on all ranks."""
    parts = []
    tensor = arguments.get("tensor", arguments.get("input_tensor"))
    if isinstance(tensor, Tensor):
        parts.append(f"{str(tensor.dtype).removeprefix('torch.')} tensor of shape {list(tensor.shape)}")
    parts += [f"{key}={arguments[key]}" for key in ("src", "dst") if arguments.get(key) is not None]
    if (operation := getattr(arguments.get("op"), "name", "SUM")) != "SUM":
        parts.append(f"op={operation}")
    return f"{name}({', '.join(parts)})"


def _reject(name: str, hint: str, /, *args: Any, **kwargs: Any) -> NoReturn:
    raise Violation(f"your function uses {name} in {locate_caller()}", hint)
