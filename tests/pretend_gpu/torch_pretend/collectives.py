"""A stand-in for NCCL: collectives between simulated GPUs, implemented with Gloo on CPU copies."""

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import Backend, ProcessGroupGloo, _create_work_from_future

NAME = "pretend-nccl"


class Collectives(Backend):
    supports_splitting = False  # PyTorch reads this if a group has a device_id.

    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)
        self._gloo = ProcessGroupGloo(dist.PrefixStore("gloo", store), rank, size, timeout)

    def getBackendName(self):  # called by PyTorch
        return NAME

    def allreduce(self, tensors, options):
        return self._run_on_cpu(self._gloo.allreduce, tensors, options)

    def broadcast(self, tensors, options):
        return self._run_on_cpu(self._gloo.broadcast, tensors, options)

    def allgather(self, outputs, inputs, options):
        copies = [[t.cpu() for t in tensors] for tensors in outputs]
        self._gloo.allgather(copies, [t.cpu() for t in inputs], options).wait()
        for tensors, gathered in zip(outputs, copies):
            for tensor, copy in zip(tensors, gathered):
                tensor.copy_(copy)
        return _completed_work(outputs)

    def _run_on_cpu(self, operation, tensors, options):
        if any(t.device.type == "cpu" for t in tensors):
            raise RuntimeError("No backend type associated with device type cpu")
        copies = [t.cpu() for t in tensors]
        operation(copies, options).wait()
        for tensor, copy in zip(tensors, copies):
            tensor.copy_(copy)
        return _completed_work(tensors)


def _completed_work(result):
    future = torch.futures.Future()
    future.set_result(result)
    return _create_work_from_future(future)
