"""Training on simulated GPUs whose kernels take time, on a controlled clock that makes every run reproducible."""

import random
import threading
import types
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean
from unittest import mock

import torch
from torch import nn
from torch_pretend import timing

import minilayup as lu
from minilayup.runtime.gpu.streams import _get_cached_stream
from minilayup.runtime.scheduling import clocks
from minilayup.trainer.engines import in_process

EVALUATION_SECONDS = 0.5
JITTER = random.Random()
OPTIONS = {"batch_size": 4, "evaluate_every": 10**9, "progress": False}


class World:
    """The wall clock of a test. It advances only when every thread waits."""

    def __init__(self):
        self.time = 0.0
        self.clock = None  # The `ControlledClock` whose threads are running.
        self.host_seconds = 1e-4  # For launching one layer's part of a pass.
        self.cpu_seconds = defaultdict(float)  # By thread.

    def sleep(self, seconds):
        if self.clock is None:
            self.time += seconds
        else:
            clocks.VirtualClock.sleep(self.clock, seconds)


WORLD = World()


class ControlledClock(clocks.VirtualClock, clocks.RealClock):
    """The times and pauses of a `RealClock`, on a wall clock that the virtual clock's scheduler advances."""

    unit = "s"
    now = clocks.RealClock.now
    continue_at = clocks.RealClock.continue_at
    _time = property(lambda self: WORLD.time, lambda self, time: setattr(WORLD, "time", max(WORLD.time, time)))

    def _start_programs(self, programs):
        self._start = WORLD.time
        WORLD.clock = self
        super()._start_programs(programs)

    def _supervise(self, tick):
        self._done.wait()
        WORLD.clock = None

    def _switch(self):
        assert self.launch_lock._owner is None, "A thread waits for its GPU, and keeps the others from launching."
        super()._switch()

    def block(self, key):
        self.launch_lock.leave()
        super().block(key)

    def sleep(self, seconds):
        self.launch_lock.leave()
        end = self.now() + seconds
        while (remaining := end - self.now()) > 1e-9:
            WORLD.sleep(remaining)
            self.wait_while_paused()

    def pause(self):
        """Pause as usual. Only scheduled threads can wait, so the caller evaluates, in `wait_while_paused`."""
        if not self.is_paused:
            self._evaluator = self.program
        super().pause()

    def resume(self):
        WORLD.sleep(EVALUATION_SECONDS)
        super().resume()
        self.wake("resumed")

    def wait_while_paused(self):
        while self.is_paused:
            if self._evaluator is self.program:
                self.on_pause()
            else:
                self.block("resumed")


@contextmanager
def controlled():
    """Run the threads engine on a `ControlledClock` with timed GPUs, and yield their scheduler."""
    WORLD.__init__()
    JITTER.seed(0)
    _get_cached_stream.cache_clear()
    try:
        with (
            mock.patch.object(clocks, "time", types.SimpleNamespace(perf_counter=lambda: WORLD.time)),
            mock.patch("time.thread_time", lambda: WORLD.cpu_seconds[threading.current_thread()]),
            mock.patch.object(in_process, "RealClock", ControlledClock),
            timing.timed(timing.Scheduler(lambda: WORLD.time, WORLD.sleep)) as scheduler,
        ):
            yield scheduler
    finally:
        _get_cached_stream.cache_clear()


def launch(device, seconds, count, note):
    """Launch one layer's part of a pass as ``count`` kernels, the first of which has the note."""
    if seconds:
        WORLD.cpu_seconds[threading.current_thread()] += WORLD.host_seconds
        WORLD.sleep(WORLD.host_seconds)
        is_capturing = torch.pretend.is_current_stream_capturing()  # A graph would turn one draw into a constant error.
        for index in range(count):
            jitter = 1.0 if is_capturing else JITTER.uniform(0.9, 1.1)
            timing.launch(device, seconds / count * jitter, None if index else note)


class Kernels(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, seconds, layer):
        ctx.seconds = seconds
        launch(x.device, seconds / 3, 2, ("read", layer))
        return x.view_as(x)

    @staticmethod
    def backward(ctx, grad):
        launch(grad.device, 2 * ctx.seconds / 3, 4, None)
        return grad, None, None


class TimedLayer(nn.Linear):
    """A layer that needs ``seconds`` of GPU time per training batch. Its number of inputs identifies it."""

    def __init__(self, inputs, seconds):
        super().__init__(inputs, inputs + 1, bias=False)
        self.seconds = seconds

    def forward(self, x):
        return Kernels.apply(super().forward(x), self.seconds * self.training, self.in_features)


@dataclass(frozen=True)
class TimedSGD(lu.rules.SGD):
    """SGD whose updates appear in the scheduler's log."""

    def apply(self, tensors, grads, state, lr):
        super().apply(tensors, grads, state, lr)
        timing.launch(tensors[0].device, 2e-5, ("write", tensors[0].shape[-1]))


def make_task(step, shares=(1,) * 8):
    """Create a task whose step takes ``step`` seconds, a third of them forward. Layers take time by ``shares``."""
    generator = torch.Generator().manual_seed(0)
    data = torch.randn(4096, 4, generator=generator), torch.randint(4, (4096,), generator=generator)
    model = nn.Sequential(*(TimedLayer(4 + index, step * share / sum(shares)) for index, share in enumerate(shares)))
    return lu.Task(model, data, (data[0][:16], data[1][:16]), lu.tasks.classification_loss)


def get_executed_staleness(log):
    """Return the mean staleness of one replica's updates, in the order in which the GPU executed them."""
    versions, read, values = defaultdict(int), {}, []
    for kernel in log:
        kind, layer = kernel.note or (None, None)
        if kind == "read":
            read[kernel.stream, layer] = versions[layer]
        elif kind == "write":
            values.append(versions[layer] - read[kernel.stream, layer])
            versions[layer] += 1
    return fmean(values)


def get_idle_share(log):
    """Return the fraction of the time between its first and last kernel in which a GPU was idle."""
    return sum(later.start - earlier.end for earlier, later in pairwise(log)) / (log[-1].end - log[0].start)
