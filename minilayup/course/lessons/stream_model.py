"""A deterministic model of one GPU's streams, with the interface of ``torch.cuda``. It runs on any machine.

Tensor operations compute their values at once, on the CPU. The model tracks when they would run on a GPU, and which of
them are ordered. It follows "CUDA semantics" and `torch.Tensor.record_stream` in PyTorch's documentation:

* Operations on one stream run in order. Different streams are unordered, unless an event or the host orders them.
* ``wait_stream`` and ``wait_event`` cover the work that was launched before the call, and do not block the host.
* A copy from the host blocks it, unless the source is pinned and the call passes ``non_blocking=True``.
* The stream that allocated a tensor may reuse its memory as soon as it is freed, except after ``record_stream``.

The GPU runs one copy from the host at a time, and a launch takes no time. Order is tracked with vector clocks, so a
race is reported even if the modeled durations happen to hide it.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map

from ..exercise import locate_line

DEVICE = torch.device("cuda", 0)
COPY_MS = 3.0  # Duration of any copy from the host.
KERNEL_MS = 0.01  # Duration of any other tensor operation.
MAX_CALLS = 5_000  # Ends an endless loop.
MAX_QUERIES = 10  # The host's time does not pass, so a loop that polls would never end.
HOST_READS = ("item", "tolist", "numpy", "__bool__", "__float__", "__format__", "__int__", "__repr__")


class GPUProgress(NamedTuple):
    """A point in the GPU's work.

    Attributes:
        counts: A vector clock: for each stream, the number of its operations that precede this point.
        ms: The time at which they have all completed.
    """

    counts: Counter[int]
    ms: float

    def join(self, other: GPUProgress) -> GPUProgress:
        """Return the earliest point that follows both."""
        return GPUProgress(self.counts | other.counts, max(self.ms, other.ms))  # The union keeps the larger counts.


START = GPUProgress(Counter(), 0.0)


class Operation(NamedTuple):
    """A kernel or a copy.

    Attributes:
        name: Its name in messages.
        stream: The index of its stream. The default stream has index 0.
        done: The point at which it has completed.
    """

    name: str
    stream: int
    done: GPUProgress

    def precedes(self, point: GPUProgress) -> bool:
        """Return whether the operation is guaranteed to have completed at ``point``."""
        return self.done.counts <= point.counts

    def __str__(self) -> str:
        return f"{self.name} on {f'side stream {self.stream}' if self.stream else 'the default stream'}"


class Hazard(NamedTuple):
    """A race, or a call that blocks the host.

    Attributes:
        kind: One of these:

            * "read", "write": a read races with an earlier write, or a write with an earlier use.
            * "unrecorded": a new tensor reuses the memory of a freed one that lacked ``record_stream``.
            * "reuse": a new tensor is written on another stream than the one that allocated it, without waiting.
            * "wait", "value": the host synchronizes, or reads a GPU tensor.
            * "copy", "pageable": a copy lacks ``non_blocking=True``, or its source is not pinned.

        description: What happened.
        line: The line of the reader's code that made the call.
    """

    kind: str
    description: str
    line: str


@dataclass(eq=False)
class _Block:
    """The GPU memory that a tensor shares with its views. It is freed with the last of them."""

    stream: Stream  # The stream that allocated it.
    numel: int
    nbytes: int
    previous_uses: list[Operation]  # Of the freed tensors whose memory this may be.
    uses: list[Operation] = field(default_factory=list)
    writes: list[Operation] = field(default_factory=list)
    recorded: set[int] = field(default_factory=set)

    def __del__(self) -> None:
        protected = self.recorded - {self.stream.index}
        self.stream.freed_uses += [use for use in self.uses if use.stream not in protected]


class _ModelTensor(Tensor):
    """A CPU tensor that stands for one in GPU memory or in pinned host memory."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]
    block: _Block | None  # None for pinned memory.

    @property
    def device(self) -> torch.device:  # type: ignore[override]
        return DEVICE if self.is_cuda else torch.device("cpu")

    @property
    def is_cuda(self) -> bool:  # type: ignore[override]
        return self.block is not None

    def record_stream(self, stream: Any) -> None:
        if self.block is None:
            raise RuntimeError("record_stream works only on GPU tensors. Call it on the result of the copy.")
        self.block.recorded.add(_get_index(stream))


class _Marker:
    """A stream or an event. Both mark a point in the GPU's work, for which the host can wait."""

    def __init__(self, model: StreamModel) -> None:
        self.progress = START
        self._model = model
        self._queries: Counter[int] = Counter()  # By the number of operations that had been launched.

    def synchronize(self) -> None:
        self._model.block_host(self.progress, "wait", f"{type(self).__name__}.synchronize() blocks the host")

    def query(self) -> bool:
        """Return whether the host knows that the work has completed. Asking repeatedly without a launch is a wait."""
        launches = len(self._model.operations)
        self._queries[launches] += 1
        if self._queries[launches] > MAX_QUERIES:
            self._model.block_host(self.progress, "wait", f"polling with {type(self).__name__}.query() blocks the host")
        return self.progress.counts <= self._model.host.counts


class Stream(_Marker):
    """The model's ``torch.cuda.Stream``."""

    device = DEVICE

    def __init__(self, model: StreamModel) -> None:
        super().__init__(model)
        self.index = len(model.streams)
        self.freed_uses: list[Operation] = []  # Of the freed memory that this stream may reuse.
        self._previous: list[Stream] = []
        model.streams.append(self)

    def __enter__(self) -> Stream:
        self._previous.append(self._model.current_stream())
        self._model.set_stream(self)
        return self

    def __exit__(self, *exception: object) -> None:
        self._model.set_stream(self._previous.pop())

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event(self._model)
        event.record(self)
        return event

    def wait_event(self, event: Event) -> None:
        if not isinstance(event, Event):
            raise TypeError(f"wait_event needs an event, but got {type(event).__name__}.")
        event.wait(self)

    def wait_stream(self, stream: Stream) -> None:
        _get_index(stream)
        self.wait_event(stream.record_event())


class Event(_Marker):
    """The model's ``torch.cuda.Event``. As in CUDA, waiting for an event that was never recorded has no effect."""

    def record(self, stream: Stream | None = None) -> None:
        self.progress = self._model.resolve(stream).progress.join(self._model.host)

    def wait(self, stream: Stream | None = None) -> None:
        stream = self._model.resolve(stream)
        stream.progress = stream.progress.join(self.progress)

    def elapsed_time(self, end_event: Event) -> float:
        return end_event.progress.ms - self.progress.ms


type _Stream = Stream  # Inside `StreamModel`, the name is that of a method, as in torch.cuda.


class StreamModel(TorchFunctionMode):
    """A stand-in for the ``torch.cuda`` module. Inside its ``with`` block, the device "cuda" is the modeled GPU.

    Example::

        with StreamModel() as cuda:
            with cuda.stream(cuda.Stream()):
                x = torch.ones(8, device="cuda")
            x.sum()
        print(cuda)  # Reports a race.

    Attributes:
        streams: All streams, starting with the default stream.
        host: The work that the host has waited for.
        operations: All operations, in the order of their launch.
        problems: The races and blocking calls so far.
        blocks: The GPU memory that is allocated.
        pool: The streams that `Stream` returns before it creates more. PyTorch also reuses the streams of a pool.
    """

    def __init__(self) -> None:
        super().__init__()
        self.streams: list[Stream] = []
        self.host = START
        self.operations: list[Operation] = []
        self.problems: list[Hazard] = []
        self.blocks: WeakSet[_Block] = WeakSet()
        self.pool: list[Stream] = []
        self._current = Stream(self)
        self._calls = 0
        self._copies_end_ms = 0.0

    def __str__(self) -> str:
        return "\n".join(dict.fromkeys(problem.description for problem in self.problems)) or "no race"

    # The functions of torch.cuda

    def current_stream(self, device: Any = None) -> _Stream:
        self._count_call()
        return self._current

    def default_stream(self, device: Any = None) -> _Stream:
        return self.streams[0]

    def set_stream(self, stream: _Stream) -> None:
        self._current = self.resolve(stream)

    def stream(self, stream: _Stream | None) -> AbstractContextManager[Any]:
        return nullcontext() if stream is None else self.resolve(stream)

    StreamContext = stream

    def memory_allocated(self, device: Any = None) -> int:
        return sum(block.nbytes for block in self.blocks)

    def synchronize(self, device: Any = None) -> None:
        for stream in self.streams:
            self.host = self.host.join(stream.progress)
        self.block_host(self.host, "wait", "synchronize() blocks the host")

    def is_available(self) -> bool:
        return True

    def current_device(self) -> int:
        return 0

    def device(self, device: Any) -> AbstractContextManager[None]:
        return nullcontext()

    # The model

    def resolve(self, stream: _Stream | None) -> _Stream:
        """Return ``stream``, or the current stream for None."""
        self._count_call()
        return self._current if stream is None else self.streams[_get_index(stream)]

    def pin(self, tensor: Tensor) -> Tensor:
        """Return a host tensor that counts as pinned."""
        return _wrap(tensor, None)

    def allocate(self, values: Tensor) -> Tensor:
        """Allocate a GPU tensor on the current stream. No operation has written it yet."""
        block = _Block(self._current, values.numel(), values.nbytes, list(self._current.freed_uses))
        self.blocks.add(block)
        return _wrap(values, block)

    def launch(
        self,
        name: str,
        ms: float,
        reads: Sequence[Any] = (),
        writes: Sequence[Any] = (),
        is_copy: bool = False,
        has_workspace: bool = False,
    ) -> Operation:
        """Append an operation to the current stream, and report the races on the GPU tensors that it uses.

        Args:
            name: The operation's name in messages.
            ms: Its duration.
            reads: The tensors that it reads.
            writes: The tensors that it writes.
            is_copy: Whether it is a copy from the host, which must wait for the copies of all streams.
            has_workspace: Whether it uses temporary tensors, such as activations, which are freed while it still runs.
        """
        stream = self._current
        ready = stream.progress.join(self.host)
        end = ready.ms + ms
        if is_copy:
            end = max(end, self._copies_end_ms + ms)
            self._copies_end_ms = end
        stream.progress = GPUProgress(ready.counts + Counter([stream.index]), end)
        operation = Operation(name, stream.index, stream.progress)
        self.operations.append(operation)
        if has_workspace:
            stream.freed_uses.append(operation)

        for block in _get_blocks(reads):
            self._report_race("read", operation, block.writes, "may read a tensor before {} has written it")
            block.uses.append(operation)
        for block in _get_blocks(writes):
            self._report_race("write", operation, block.uses, "may overwrite a tensor that {} still uses")
            kind = "unrecorded" if block.stream.index == stream.index else "reuse"
            self._report_race(kind, operation, block.previous_uses, "may reuse freed memory that {} still uses")
            block.uses.append(operation)
            block.writes.append(operation)
        return operation

    def _report_race(self, kind: str, operation: Operation, earlier: Sequence[Operation], message: str) -> None:
        for other in earlier:
            if not other.precedes(operation.done):
                self.problems.append(Hazard(kind, f"race: {operation} {message.format(other)}", locate_line()))
                return

    def block_host(self, until: GPUProgress, kind: str, description: str) -> None:
        """Make the host wait for the GPU, and report it."""
        self._count_call()
        self.host = self.host.join(until)
        self.problems.append(Hazard(kind, description, locate_line()))

    def _count_call(self) -> None:
        self._calls += 1
        if self._calls > MAX_CALLS:
            raise RuntimeError(f"The code made more than {MAX_CALLS:,} GPU calls. Does a loop never end?")

    # Tensor operations

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self._count_call()
        kwargs = dict(kwargs or {})
        if func is Tensor.to:
            return self._to(*args, **kwargs)
        if func is Tensor.cuda:
            return self._to(args[0], DEVICE, non_blocking=kwargs.get("non_blocking", any(args[2:])))
        if func is Tensor.cpu:
            return self._to(args[0], "cpu")
        if func is Tensor.copy_:
            return self._copy(*args, **kwargs)
        if func is Tensor.pin_memory:
            return args[0] if _is_pinned(args[0]) else self.pin(get_values(args[0]).clone())
        if func is Tensor.is_pinned:
            return _is_pinned(args[0])
        return self._compute(func, args, kwargs)

    def _to(self, tensor: Tensor, *args: Any, copy: bool = False, **kwargs: Any) -> Tensor:
        if args and isinstance(args[0], Tensor):
            args = (args[0].device, args[0].dtype, *args[1:])
        device, dtype, non_blocking, _ = torch._C._nn._parse_to(*args, **kwargs)
        is_on_gpu = tensor.is_cuda if device is None else device.type == "cuda"
        if is_on_gpu == tensor.is_cuda and dtype in (None, tensor.dtype) and not copy:
            return tensor

        values = torch.empty(tensor.shape, dtype=dtype or tensor.dtype)
        return self._copy(self.allocate(values) if is_on_gpu else values, tensor, non_blocking)

    def _copy(self, target: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
        get_values(target).copy_(get_values(source))
        if target.is_cuda and source.is_cuda:
            self.launch("copy_", KERNEL_MS, reads=[source], writes=[target])
        elif source.is_cuda:
            self._read_on_host("a copy to the host", [source])
        elif target.is_cuda:
            done = self.launch("a copy", COPY_MS, writes=[target], is_copy=True).done
            if not non_blocking:
                self.block_host(done, "copy", "a copy blocks the host")
            elif not _is_pinned(source):
                self.block_host(done, "pageable", "a copy from memory that is not pinned blocks the host")
        return target

    def _read_on_host(self, name: str, tensors: Sequence[Tensor]) -> None:
        done = self.launch(name, 0.0, reads=tensors).done
        self.block_host(done, "value", f"{name} blocks the host")

    def _compute(self, func: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
        """Run any other operation on the CPU, and model its allocation and its kernel."""
        name = getattr(func, "__name__", "an operation")
        inputs = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, _ModelTensor)]
        gpu_inputs = [tensor for tensor in inputs if tensor.is_cuda]
        is_on_gpu = bool(gpu_inputs)
        if kwargs.get("device") is not None:
            is_on_gpu = torch.device(kwargs["device"]).type == "cuda"
            kwargs["device"] = "cpu"
        is_pinned = kwargs.pop("pin_memory", False)

        result = func(*tree_map(get_values, args), **tree_map(get_values, kwargs))
        if gpu_inputs and name in HOST_READS:
            self._read_on_host("reading a GPU tensor's value", gpu_inputs)
            return result
        if name == "__setitem__" or (name.endswith("_") and not name.endswith("__")):
            if gpu_inputs:
                self.launch(name, KERNEL_MS, reads=gpu_inputs, writes=args[:1])
            return None if result is None else args[0]

        def place(value: Any) -> Any:
            if not isinstance(value, Tensor):
                return value
            for tensor in inputs:
                if tensor.untyped_storage().data_ptr() == value.untyped_storage().data_ptr():
                    return _wrap(value, tensor.block)
            if not is_on_gpu:
                return self.pin(value) if is_pinned else value
            output = self.allocate(value)
            if "empty" not in name:
                self.launch(name, KERNEL_MS, reads=() if name.endswith("_like") else gpu_inputs, writes=[output])
            return output

        return tree_map(place, result) if type(result) in (list, tuple) else place(result)

    # These two come last, because they hide the classes of the same names from later annotations.

    def Event(self, enable_timing: bool = False, blocking: bool = False) -> Any:
        return Event(self)

    def Stream(self, device: Any = None, priority: int = 0) -> Any:
        return self.pool.pop(0) if self.pool else Stream(self)


def _get_index(stream: Any) -> int:
    if not isinstance(stream, Stream):
        raise TypeError(f"Expected a stream, such as cuda.current_stream(), but got {type(stream).__name__}.")
    return stream.index


def _wrap(values: Tensor, block: _Block | None) -> Tensor:
    tensor = values.as_subclass(_ModelTensor)
    tensor.block = block
    return tensor


def get_values(value: Any) -> Any:
    """Return the CPU tensor behind one of the model's tensors, without any effect on the model."""
    return value.as_subclass(Tensor) if isinstance(value, _ModelTensor) else value


def _is_pinned(tensor: Tensor) -> bool:
    return isinstance(tensor, _ModelTensor) and not tensor.is_cuda


def _get_blocks(tensors: Sequence[Any]) -> list[_Block]:
    return [tensor.block for tensor in tensors if isinstance(tensor, _ModelTensor) and tensor.block]
