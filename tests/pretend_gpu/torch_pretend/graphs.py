"""The graphs and generators of `torch.cuda` for the simulated GPUs. ``graphs.h`` describes what is simulated."""

import itertools

import torch

from . import backend, timing

_pool_ids = itertools.count(1)


def graph_pool_handle() -> tuple[int, int]:
    """Return a new pool's token. Simulated graphs never reuse memory, so pools have no effect."""
    return 0, next(_pool_ids)


class CUDAGraph:
    """A sequence of recorded kernels, like `torch.cuda.CUDAGraph`. Every error mode acts as "thread_local"."""

    def __init__(self):
        self._graph = backend.Graph()
        self._device = torch.device("pretend", backend.device())
        self._capture_id = None
        self._pool = None
        self._timed_kernels = []

    def capture_begin(self, pool=None, capture_error_mode="global"):
        self._capture_id = self._graph.begin()
        self._device = torch.device("pretend", backend.device())
        self._pool = pool or graph_pool_handle()
        self._timed_kernels = timing.captured[self._capture_id] = []

    def capture_end(self):
        timing.captured.pop(self._capture_id, None)
        self._graph.end()

    def replay(self):
        self._graph.replay(self._device.index)
        for seconds, note in self._timed_kernels:
            timing.launch(self._device, seconds, note)

    def reset(self):
        self._graph.reset()

    def pool(self):
        return self._pool


class DefaultGenerator:
    """A GPU's default generator. It delegates to a CPU generator: `torch.default_generator`, until another is set."""

    def __init__(self, index):
        self._index = index
        self._state = torch.default_generator

    def __getattr__(self, name):
        return getattr(self._state, name)

    def graphsafe_get_state(self):
        return self._state

    def graphsafe_set_state(self, state):
        self._state = state
        backend.set_generator(self._index, None if state is torch.default_generator else state)

    def manual_seed(self, seed):
        if self._state is not torch.default_generator:  # Seeding a GPU must not seed the CPU.
            self._state.manual_seed(seed)
        return self

    def set_state(self, state):
        if self._state is not torch.default_generator:
            self._state.set_state(state)
        return self
