"""Train with both drivers and `lu.layup` on the null CUDA runtime, and print what `test_smoke` checks."""

import copy
import ctypes
import json
import os
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from statistics import median
from unittest import mock

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore

import minilayup as lu
from minilayup import core
from minilayup.host.process_state import get_worker_environment
from minilayup.runtime.gpu.streams import release_gpu_memory
from minilayup.runtime.graph_view import GraphView
from minilayup.weights.copying import copy_model
from tests.null_cuda import memory

GPUS = ["cuda:0", "cuda:1"]
STEPS = 16
DATA = torch.zeros(512, 3, 8, 8), torch.arange(512) % 10
BATCH = DATA[0][:2], DATA[1][:2]
MODEL = lu.models.resnet18(10, 3)
LOSS = lu.tasks.classification_loss
LAYUP = lu.LayUp(2, probability=1.0)


def train_in_core(devices):
    core.train(MODEL, LOSS, [BATCH] * STEPS, core.layup, workers=2, devices=devices, momentum=0.9)


def train_in_runtime(devices, method=LAYUP, **options):
    options |= {"batch_size": 2, "rule": lu.rules.SGD(0.01, 0.9), "evaluate_every": 10**9, "progress": False}
    task = lu.Task(MODEL, DATA, BATCH, LOSS)
    result = lu.train(task, method, samples=2 * STEPS, devices=devices, **options)
    assert result.merges == (2 * STEPS * len(result.trace.layers) if method is LAYUP else 0)


def train_with_frozen_weights():
    """Capture a model and a teacher whose frozen weights are copy-on-write, which a capture rejects."""
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(192, 8), torch.nn.Linear(8, 10)).to(GPUS[0])
    model[1].requires_grad_(False)
    teacher = copy_model(model).requires_grad_(False)
    task = lu.Task(model, DATA, BATCH, lambda module, batch: (module(batch[0]) - teacher(batch[0])).square().mean())
    return lu.train(task, LAYUP, samples=8, batch_size=2, devices=GPUS[:1], cuda_graphs=True, progress=False).updates


def refuse_synchronization():
    """Return the error for a loss that waits for the GPU, which PyTorch's capture code must survive.

    Also return the GPU memory that is still reserved after the error.
    """
    task = lu.Task(MODEL, DATA, BATCH, lambda model, batch: LOSS(model, batch) + batch[1].sum().item())
    try:
        lu.train(task, lu.SGD(), samples=2, batch_size=2, devices=GPUS[:1], cuda_graphs=True, progress=False)
    except lu.ArgumentError as error:
        message = str(error)
    release_gpu_memory([torch.device(GPUS[0])])
    return message, torch.cuda.memory_reserved(GPUS[0])


def train_with_ddp(devices):
    """Train one of two ranks in a thread. One kernel per bucket stands in for the all-reduce."""

    def all_reduce(state, bucket):
        future = torch.futures.Future()
        future.set_result(bucket.buffer().div_(2))
        return future

    def train():
        model = DistributedDataParallel(copy.deepcopy(MODEL).to(devices[0]), init_sync=False)
        model.register_comm_hook(None, all_reduce)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, fused=True)
        batch = [tensor.to(devices[0]) for tensor in BATCH]
        with torch.autograd.set_multithreading_enabled(False):
            for _ in range(STEPS):
                LOSS(model, batch).backward()
                optimizer.step()
                optimizer.zero_grad()

    torch.distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    # Reordering the buckets would read their indices back from the GPU.
    with (
        ThreadPoolExecutor(1) as pool,
        mock.patch.object(torch.distributed.Reducer, "_rebuild_buckets", lambda _: False),
    ):
        pool.submit(train).result()
    torch.distributed.destroy_process_group()


@memory.finite_weights
def train_in_loop():
    """Return the merges of three steps with one layer, which is too large for one frame."""
    device = GPUS[int(os.environ["RANK"])]
    model = torch.nn.Linear(1100, 1100, device=device)
    with lu.layup(model, lu.rules.AdamW(0.01), probability=1.0) as context:
        transport = context._group.transport
        for _ in range(3):
            model(torch.zeros(2, 1100, device=device)).sum().backward()
            transport.flush()
    return sum(transport.merges)


def count_per_step(train, marker=LOSS):
    """Return the median Python calls and GPU launches of a thread, from one call of ``marker`` to the next."""
    get_launches = ctypes.CDLL(os.environ["LD_PRELOAD"]).get_launches
    threads = []

    def start_profile(*_):
        calls = 0
        marks = []
        threads.append(marks)

        def profile(frame, event, argument):
            nonlocal calls
            if event == "call":
                calls += 1
                if frame.f_code is marker.__code__:
                    marks.append({"calls": calls, "launches": get_launches()})

        sys.setprofile(profile)

    threading.setprofile(start_profile)
    train(GPUS)
    threading.setprofile(None)
    steps = [pair for marks in threads for pair in pairwise(marks)]
    return {name: median(end[name] - start[name] for start, end in steps) for name in ("calls", "launches")}


if __name__ == "__main__":
    warnings.filterwarnings("error", message="(?s).*stream")
    torch.backends.cudnn.enabled = False
    torch.cuda.init()  # From now on, PyTorch counts the null GPUs instead of the machine's.
    visible = os.getenv("CUDA_VISIBLE_DEVICES")
    with mock.patch.dict(os.environ, CUDA_VISIBLE_DEVICES="7"):  # This process keeps its GPUs, and so must its workers.
        assert get_worker_environment().get("CUDA_VISIBLE_DEVICES") == visible

    train_in_core(GPUS[1:])
    train_in_runtime(GPUS[1:])
    train_in_runtime(GPUS[1:], cuda_graphs=True)
    contexts = [torch._C._cuda_hasPrimaryContext(index) for index in range(2)]
    runs = {
        "core": train_in_core,
        "default": train_in_runtime,
        "fast": partial(train_in_runtime, layers="block", trace=False),
        "clipped": partial(train_in_runtime, layers="block", trace=False, max_layer_grad_norm=0.2),
        "ddp": train_with_ddp,
    }
    counts = {name: count_per_step(train) for name, train in runs.items()}
    assert train_with_frozen_weights() == 4
    refusals = [refuse_synchronization() for _ in range(2)]
    runs["sync"] = partial(runs["fast"], method=lu.SyncSGD(2))
    for name in ("default", "fast", "sync"):
        counts[f"{name} graphs"] = count_per_step(partial(runs[name], cuda_graphs=True), GraphView.forward)
    report = {"contexts": contexts, "counts": counts, "refusals": refusals, "merges": lu.launch(train_in_loop, 2)}
    print(json.dumps(report | memory.measure()))
