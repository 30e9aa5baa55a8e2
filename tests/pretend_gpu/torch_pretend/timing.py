"""Time for the simulated GPUs: kernels queue on streams, and the host blocks only when it synchronizes.

Values are still computed at launch, and only kernels from `launch` take time. A GPU runs one kernel at a time, first
the one that has been ready for longest. Streams thus take turns, as Amert et al. (RTSS 2017) observed on NVIDIA GPUs.
Each process has its own queues, so processes do not compete for a GPU. None of this is a measurement of real hardware.
"""

import threading
import time
from collections import defaultdict, deque
from contextlib import ExitStack, contextmanager
from typing import NamedTuple
from unittest import mock

import torch

from . import backend

POLL_SECONDS = 0.0005


class Kernel(NamedTuple):
    """An executed kernel, with its (device index, stream ID) and the note that it was launched with."""

    start: float
    end: float
    stream: tuple[int, int]
    note: object


class Scheduler:
    """The queues of all streams. ``now`` and ``sleep`` tell and pass time, by default on the wall clock.

    Attributes:
        log: The executed kernels.
        waits: Whether the event was a blocking one, for each time that the host had to wait for one.
    """

    def __init__(self, now=time.perf_counter, sleep=time.sleep):
        self.now = now
        self.sleep = sleep
        self.log: list[Kernel] = []
        self.waits: list[bool] = []
        self.queues = defaultdict(deque)  # By stream: (launch time, kind, duration or marker, note).
        self._lock = threading.RLock()
        self._reached = defaultdict(float)  # By stream: when its last operation ended.
        self._free = defaultdict(float)  # By device: when its last kernel ends.

    def enqueue(self, stream, kind, value, note=None):
        """Append a "kernel" of ``value`` seconds, or the "record" of or "wait" for a marker: a list of its time."""
        with self._lock:
            self.queues[stream.device_index, stream.stream_id].append((self.now(), kind, value, note))

    def advance(self):
        """Execute everything that has started by now, and return when the next kernel starts, if one is ready."""
        with self._lock:
            while True:
                while any([self._pass_markers(stream) for stream in self.queues]):
                    pass
                heads = []
                for stream, queue in self.queues.items():
                    if queue and queue[0][1] == "kernel":
                        ready = max(self._reached[stream], queue[0][0])
                        heads.append((max(ready, self._free[stream[0]]), ready, stream))
                if not heads:
                    return None
                start, _, stream = min(heads)
                if start > self.now():
                    return start
                *_, seconds, note = self.queues[stream].popleft()
                self._reached[stream] = self._free[stream[0]] = start + seconds
                self.log.append(Kernel(start, start + seconds, stream, note))

    def _pass_markers(self, stream):
        queue = self.queues[stream]
        length = len(queue)
        while queue and (queue[0][1] == "record" or (queue[0][1] == "wait" and queue[0][2])):
            launched, kind, marker, _ = queue.popleft()
            self._reached[stream] = max(self._reached[stream], launched, *marker)
            if kind == "record":
                marker.append(self._reached[stream])
        return len(queue) < length

    def wait(self, marker):
        """Block until a marker has been reached."""
        while True:
            next_start = self.advance()
            if marker and marker[0] <= self.now():
                return
            until = marker[0] if marker else next_start or self.now() + POLL_SECONDS
            self.sleep(max(until - self.now(), 1e-9))


scheduler: Scheduler | None = None  # Set while `timed` is active.
captured: dict[int, list] = {}  # By the ID of a capture in progress: its kernels' seconds and notes.


def launch(device, seconds, note=None):
    """Queue a kernel on the current stream of a simulated GPU. During a capture, record it for the replays instead."""
    if device.type != "pretend":
        return
    if capture_id := backend.capture_id(-1 if device.index is None else device.index):
        captured[capture_id].append((seconds, note))
    elif scheduler is not None:
        scheduler.enqueue(torch.pretend.current_stream(device), "kernel", seconds, note)


def _convert(cls, stream):
    return cls(stream_id=stream.stream_id, device_index=stream.device_index, device_type=stream.device_type)


class Event:
    """An event that completes when the scheduler reaches it. The race detector's event does the ordering."""

    def __init__(self, enable_timing=False, blocking=False):
        self._event = None
        self._is_blocking = blocking
        self._marker = [0.0]

    def record(self, stream=None):
        stream = stream or torch.pretend.current_stream()
        self._event = _convert(torch.Stream, stream).record_event()
        self._marker = []
        scheduler.enqueue(stream, "record", self._marker)

    def wait(self, stream=None):
        stream = stream or torch.pretend.current_stream()
        self._event.wait(_convert(torch.Stream, stream))
        scheduler.enqueue(stream, "wait", self._marker)

    def query(self):
        scheduler.advance()
        return bool(self._marker) and self._marker[0] <= scheduler.now()

    def synchronize(self):
        if not self.query():
            scheduler.waits.append(self._is_blocking)
            scheduler.wait(self._marker)
        self._event.synchronize()

    def elapsed_time(self, end):
        return 1e3 * (end._marker[0] - self._marker[0])


class Stream(torch.Stream):
    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event):
        event.wait(self)

    def wait_stream(self, stream):
        self.wait_event(stream.record_event())

    def synchronize(self):
        self.record_event().synchronize()


@contextmanager
def timed(new_scheduler=None):
    """Give the simulated GPUs time within this context, and yield their `Scheduler`."""
    gpu = torch.pretend
    synchronize_at_once = gpu.synchronize

    def synchronize(device=None):
        default = gpu.default_stream(device)
        ids = [id for index, id in list(scheduler.queues) if index == default.device_index]
        streams = [
            Stream(stream_id=id, device_index=default.device_index, device_type=default.device_type) for id in ids
        ]
        for event in [stream.record_event() for stream in streams]:
            event.synchronize()
        synchronize_at_once(device)

    def returning_timed(function):
        return lambda *args, **kwargs: _convert(Stream, function(*args, **kwargs))

    def blocking(method):
        def read(tensor, *args, **kwargs):
            if tensor.device.type == "pretend":
                gpu.current_stream(tensor.device).synchronize()
            return method(tensor, *args, **kwargs)

        return read

    def to(tensor, *args, move=torch.Tensor.to, **kwargs):
        moved = move(tensor, *args, **kwargs)
        if tensor.device.type == moved.device.type == "pretend" and tensor.device != moved.device:
            source, target = gpu.current_stream(tensor.device), gpu.current_stream(moved.device)
            source.wait_stream(target)  # As in PyTorch's Copy.cu.
            target.wait_stream(source)
        return moved

    streams = {name: returning_timed(getattr(gpu, name)) for name in ("Stream", "current_stream", "default_stream")}
    reads = {name: blocking(getattr(torch.Tensor, name)) for name in ("item", "cpu", "__bool__", "__float__")}
    with ExitStack() as stack:
        stack.enter_context(mock.patch(f"{__name__}.scheduler", new_scheduler or Scheduler()))
        stack.enter_context(mock.patch.multiple(gpu, Event=Event, synchronize=synchronize, **streams))
        stack.enter_context(mock.patch("torch.accelerator.current_stream", streams["current_stream"]))
        stack.enter_context(mock.patch.multiple(torch.Tensor, to=to, **reads))
        yield scheduler
