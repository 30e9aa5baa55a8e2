"""The GPUs that are tested: real ones where there are, or pretended ones (tests/pretend_gpu), and a small task."""

from functools import partial

import pytest
import torch

import minilayup as lu
from minilayup.runtime.gpu.streams import is_gpu

FOUND = torch.accelerator.current_accelerator(check_available=True)
KIND = FOUND.type if FOUND is not None and is_gpu(FOUND) else None
gpu = torch.get_device_module(KIND or "cuda")
PRETENDED = KIND == "pretend"
ONE, TWO = [f"{KIND}:0"], [f"{KIND}:0", f"{KIND}:1"]

real = pytest.mark.skipif(PRETENDED, reason="a pretend GPU computes at once, and on the CPU")
pretended = pytest.mark.skipif(not PRETENDED, reason="only a pretend GPU can tell what is in order: make test-gpu")
two_gpus = pytest.mark.skipif(KIND is None or gpu.device_count() < 2, reason="needs two GPUs")

OPTIONS = {"samples": 960, "batch_size": 16, "evaluate_every": 480, "progress": False}
LEARNING = {**OPTIONS, "lr": 0.2}  # each method here then scores about 0.8 on the small task, where guessing scores 0.3

METHODS = [
    lu.SGD(),
    lu.SGD("layer"),
    lu.SyncSGD(2),
    lu.Hogwild(2),
    lu.PDASGD(1, 2),
    lu.PDASGD(1, 2, weights="stashed"),
    *(lu.LayUp(3, exchange=rule, probability=1.0) for rule in ("average", "push-sum", "relaxed", "increment")),
    lu.LayUp(2, exchange="cumulative", draw="layer"),
    lu.LocalSGD(2, 4),
    lu.GoSGD(3, 0.5),
    lu.SlowMo(2, 4),
    lu.DiLoCo(2, 10),
    lu.StreamingDiLoCo(2),
    lu.ADPSGD(3),
    lu.SGP(3),
    lu.SGP(3, late=2),
    lu.CO2(2, 4),
    lu.LAPSGD(2, 2, 4),
    lu.LPPSGD(2, 2, 4),
    lu.FeedbackAlignment(),
]

# Those that can have a process for each worker.
RANKED = {
    "SyncSGD": lu.SyncSGD(2),
    "DDP": lu.DDP(2),
    **{f"LayUp {rule}": lu.LayUp(2, exchange=rule, probability=1.0)
       for rule in ("average", "push-sum", "relaxed", "increment", "cumulative")},
    "LocalSGD": lu.LocalSGD(2, 4),
    "GoSGD": lu.GoSGD(2, 0.5),
    "SlowMo": lu.SlowMo(2, 4),
    "DiLoCo": lu.DiLoCo(2, 10),
    "StreamingDiLoCo": lu.StreamingDiLoCo(2),
    "ADPSGD": lu.ADPSGD(2),
    "SGP": lu.SGP(2),
    "SGP, late": lu.SGP(2, late=2),
    "CO2": lu.CO2(2, 4),
}  # fmt: skip


def small_task(width=16, normed=True):
    """Something that a small perceptron learns at once, with BatchNorm for its buffers."""
    random = torch.Generator().manual_seed(0)
    x = torch.randn(512, width, generator=random)
    rows = x, (x @ torch.randn(width, 3, generator=random)).argmax(1)
    made = partial(model, width, normed)
    return lu.Task(made, rows, rows, lu.tasks.classification_loss, lu.tasks.classification_accuracy)


def model(width, normed):
    norm = torch.nn.BatchNorm1d(16) if normed else torch.nn.Identity()
    return torch.nn.Sequential(torch.nn.Linear(width, 16), norm, torch.nn.ReLU(), torch.nn.Linear(16, 3))


def weights(result):
    """All numbers of a result's model, on the CPU."""
    return torch.cat([value.double().flatten().cpu() for value in result.model.state_dict().values()])


def devices_of(method, where):
    """As many of the devices as the method has replicas."""
    return where[: method.replicas]
