"""Private copies of the tensors that several ranks have in the same memory, as the launcher's arguments are.

A rank copies any optimizer state whose memory another rank has too. With ``update="step"``, it also copies such
parameters and buffers. Tied tensors of the model stay tied, and weights that a rank shares only with its own actor,
evaluator or caller stay shared. As an exception, ranks that use the same GPU copy all weights that they have received
through CUDA IPC.
"""

import socket
from collections import defaultdict
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from ..host.shared_payload import identify_shared_memory
from ..runtime.network.mesh import Mesh


def copy_common_memory(model: nn.Module, weights: set[Tensor], mesh: Mesh) -> None:
    """Copy the memory of a model's weights or optimizer state if another rank has it too. This is a collective."""
    attributes = [item for module in model.modules() for item in vars(module).values() if isinstance(item, Tensor)]
    views = defaultdict(list)
    for tensor in weights.union(attributes):  # An attribute may be tied to a weight.
        if torch._C._has_storage(tensor) and tensor.numel():
            views[tensor.untyped_storage()].append(tensor)

    host = socket.gethostname()
    storages = [storage for storage, tensors in views.items() if not weights.isdisjoint(tensors)]
    ids = {storage: (host, name) for storage in storages if (name := identify_shared_memory(storage))}
    reports = mesh.all_gather(list(ids.values()))
    foreign = {item for rank, report in reports.items() if rank != mesh.rank for item in report}
    for storage in ids:
        # GPU memory that this rank has allocated can stay. It is resizable, unlike memory opened through CUDA IPC.
        if ids[storage] in foreign and (storage.device.type == "cpu" or not storage.resizable()):
            for start, end, tensors in _group_by_bytes(views[storage]):
                if not weights.isdisjoint(tensors):
                    _copy_bytes(start, end, tensors)


def _group_by_bytes(tensors: list[Tensor]) -> Iterator[tuple[int, int, list[Tensor]]]:
    """Yield each range of bytes that overlapping or adjacent views of one storage cover, and these views."""
    start = end = 0
    group: list[Tensor] = []
    for tensor in sorted(tensors, key=Tensor.data_ptr):
        offset = int(tensor.storage_offset()) * tensor.itemsize
        if offset > end:
            yield start, end, group
            start, group = offset, []
        elements = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride()))
        end = max(end, offset + elements * tensor.itemsize)
        group.append(tensor)
    yield start, end, group


def _copy_bytes(start: int, end: int, tensors: list[Tensor]) -> None:
    """Move views of one storage into a copy of a range of its bytes, in which they stay tied."""
    first = tensors[0]
    if len(tensors) == 1 and first.nbytes < end - start:  # Such as every hundredth row of a dataset.
        first.data = first.data.clone()
        return
    start -= start % max(tensor.itemsize for tensor in tensors)
    copy = first.new_empty(0, dtype=torch.uint8).set_(first.untyped_storage())[start:end].clone().untyped_storage()
    for tensor in tensors:
        offset = tensor.storage_offset() - start // tensor.itemsize
        tensor.data = tensor.data.set_(copy, offset, tensor.shape, tensor.stride())
