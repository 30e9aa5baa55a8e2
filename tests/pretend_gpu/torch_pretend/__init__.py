"""Simulated GPUs "pretend:0" and "pretend:1" that run on any CPU. ``backend.cpp`` describes what is simulated.

Set ``PYTHONPATH=$(python tests/pretend_gpu/build.py)`` to enable them. PyTorch autoloads the backends on the path
(https://docs.pytorch.org/tutorials/unstable/python_extension_autoload.html).

`torch.pretend` implements the part of `torch.cuda` that minilayup uses, and exposes the race detector's reports.
"""

import os
import types
from contextlib import contextmanager
from multiprocessing.reduction import ForkingPickler

import torch
import torch.distributed
import torch.multiprocessing

from . import backend, graphs

NAME = "pretend"
KIND = 20  # c10::DeviceType::PrivateUse1
COUNT = int(os.environ.get("PRETEND_GPUS", "2"))


def number(device=None) -> int:
    """Return the index of ``device``, or of the current device if it is None."""
    if isinstance(device, int):
        return device
    index = None if device is None else torch.device(device).index
    return backend.device() if index is None else index


def _stream(device, id: int) -> torch.Stream:
    return torch.Stream(stream_id=id, device_index=number(device), device_type=KIND)


def _create_event(enable_timing=False, blocking=False) -> torch.Event:
    return torch.Event(torch.device(NAME, number()), enable_timing=enable_timing)


@contextmanager
def _use_stream(stream):
    """Select a stream, like ``torch.cuda.stream``."""
    if stream is None:
        yield
        return
    index = stream.device.index
    device = backend.set_device(index)
    previous = backend.set_current(index, stream.stream_id)
    try:
        yield
    finally:
        backend.set_current(index, previous)
        backend.set_device(device)


@contextmanager
def _use_device(device):
    """Select a device, like ``torch.cuda.device``."""
    previous = backend.set_device(number(device))
    try:
        yield
    finally:
        backend.set_device(previous)


def _module() -> types.ModuleType:
    module = types.ModuleType(f"torch.{NAME}", "Simulated GPUs, with the functions of torch.cuda.")
    generators = tuple(graphs.DefaultGenerator(index) for index in range(COUNT))
    functions = {
        "Stream": lambda device=None, priority=0: torch.Stream(device=torch.device(NAME, number(device))),
        "Event": _create_event,
        "stream": _use_stream,
        "device": _use_device,
        "current_stream": lambda device=None: _stream(device, backend.current(number(device))),
        "default_stream": lambda device=None: _stream(device, 0),
        "synchronize": lambda device=None: backend.synchronize(number(device)),
        "is_available": lambda: True,
        "is_initialized": lambda: True,
        "init": lambda: None,
        "device_count": lambda: COUNT,
        "current_device": backend.device,
        "set_device": lambda device: backend.set_device(number(device)),
        "get_device_name": lambda device=None: "Pretend GPU",
        "get_device_properties": lambda device=None: types.SimpleNamespace(uuid=f"pretend-{number(device)}"),
        "get_amp_supported_dtype": lambda: [torch.bfloat16, torch.float16],
        "empty_cache": lambda: None,
        "memory_allocated": lambda device=None: backend.allocated(number(device)),
        "max_memory_allocated": lambda device=None: backend.most_allocated(number(device)),
        "reset_peak_memory_stats": lambda device=None: backend.reset_most(number(device)),
        "CUDAGraph": graphs.CUDAGraph,
        "graph_pool_handle": graphs.graph_pool_handle,
        "is_current_stream_capturing": lambda: bool(backend.capture_id(number())),
        "get_sync_debug_mode": lambda: 0,
        "set_sync_debug_mode": lambda debug_mode: None,
        # Random numbers come from the CPU generator, unless `graphsafe_set_state` has selected another.
        "default_generators": generators,
        "manual_seed": lambda seed: generators[number()].manual_seed(seed),
        "manual_seed_all": lambda seed: [generator.manual_seed(seed) for generator in generators],
        "get_rng_state": lambda device=None: generators[number(device)].get_state(),
        "set_rng_state": lambda state, device=None: generators[number(device)].set_state(state),
        "_is_in_bad_fork": lambda: False,
        # The race and leak detectors and the counts of captures and replays, which torch.cuda does not have.
        "watch": backend.watch,
        "found": backend.found,
        "tag": backend.tag,
        "never_closed": backend.never_closed,
        "graph_counts": backend.graph_counts,
    }
    module.__dict__.update(functions)
    return module


# -- sharing tensors, as in CUDA IPC -----------------------------------------------------------------------------------
def _reduce(tensor: torch.Tensor):
    if tensor.device.type != NAME:
        return torch.multiprocessing.reductions.reduce_tensor(tensor)
    layout = tensor.dtype, tensor.size(), tensor.stride(), tensor.storage_offset()
    return _rebuild, (type(tensor), backend.share(tensor.detach()), tensor.device.index, layout, tensor.requires_grad)


def _rebuild(cls, shared, device, layout, requires_grad):
    dtype, size, stride, offset = layout
    storage = backend.open_shared(*shared, device).untyped_storage()
    tensor = torch.empty(0, dtype=dtype, device=torch.device(NAME, device)).set_(storage, offset, size, stride)
    return torch.nn.Parameter(tensor, requires_grad) if cls is torch.nn.Parameter else tensor


def _set(self, source):
    numel = source.nbytes() // self.element_size()
    return torch.ops.aten.set_.source_Storage_storage_offset(self, source, 0, [numel], [1])


def _lstm_cell(input_gates, hidden_gates, cell, input_bias=None, hidden_bias=None):
    """Compute the step that PyTorch's LSTM expects a fused GPU kernel for. Autograd differentiates these operations."""
    gates = input_gates + hidden_gates
    if input_bias is not None:
        gates = gates + input_bias + hidden_bias
    admit, forget, candidate, emit = gates.chunk(4, dim=1)
    cell = forget.sigmoid() * cell + admit.sigmoid() * candidate.tanh()
    return emit.sigmoid() * cell.tanh(), cell, gates


def load() -> None:
    """Register the backend. ``import torch`` calls this entry point."""
    global _library
    backend.set_devices(COUNT)
    torch.utils.rename_privateuse1_backend(NAME)
    torch._register_device_module(NAME, _module())
    _library = torch.library.Library("aten", "IMPL")
    _library.impl("set_.source_Storage", _set, "PrivateUse1")
    for key in ("PrivateUse1", "AutogradPrivateUse1"):
        _library.impl("_thnn_fused_lstm_cell", _lstm_cell, key)
    for cls in (torch.Tensor, torch.nn.Parameter):
        ForkingPickler.register(cls, _reduce)
    torch.distributed.Backend.register_backend("pretend-nccl", _collectives, devices=[NAME])


def _collectives(*args):
    from .collectives import Collectives  # deferred because it is slow to import

    return Collectives(*args)
