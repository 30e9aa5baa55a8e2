"""The GPUs under test, real or simulated (tests/pretend_gpu), and the tasks and methods that the tests share."""

from functools import partial

import pytest
import torch

import minilayup as lu
from minilayup.runtime.gpu.streams import is_gpu

ACCELERATOR = torch.accelerator.current_accelerator(check_available=True)
DEVICE_TYPE = ACCELERATOR.type if ACCELERATOR is not None and is_gpu(ACCELERATOR) else None
gpu = torch.get_device_module(DEVICE_TYPE or "cuda")
IS_SIMULATED = DEVICE_TYPE == "pretend"
ONE_GPU = [f"{DEVICE_TYPE}:0"]
TWO_GPUS = [f"{DEVICE_TYPE}:0", f"{DEVICE_TYPE}:1"]

real_only = pytest.mark.skipif(IS_SIMULATED, reason="a simulated GPU computes synchronously on the CPU")
simulated_only = pytest.mark.skipif(not IS_SIMULATED, reason="needs the simulated GPU's detectors: make test-gpu")
two_gpus = pytest.mark.skipif(DEVICE_TYPE is None or gpu.device_count() < 2, reason="needs two GPUs")

engines = pytest.mark.parametrize("engine", ["threads", "processes"])
placements = pytest.mark.parametrize(
    "devices", [ONE_GPU, pytest.param(TWO_GPUS, marks=two_gpus)], ids=["one GPU", "two GPUs"]
)

OPTIONS = {"samples": 960, "batch_size": 16, "evaluate_every": 480, "progress": False}
LEARNING = {**OPTIONS, "lr": 0.2}  # every method reaches about 0.8 accuracy on the small task; chance is 0.3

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
    lu.BackupSGD(3),
    lu.FeedbackAlignment(),
]

# Methods that support one process per worker.
MULTIPROCESS_METHODS = {
    "SyncSGD": lu.SyncSGD(2),
    "DDP": lu.DDP(2),
    **{
        f"LayUp {rule}": lu.LayUp(2, exchange=rule, probability=1.0)
        for rule in ("average", "push-sum", "relaxed", "increment", "cumulative")
    },
    "LocalSGD": lu.LocalSGD(2, 4),
    "GoSGD": lu.GoSGD(2, 0.5),
    "SlowMo": lu.SlowMo(2, 4),
    "DiLoCo": lu.DiLoCo(2, 10),
    "StreamingDiLoCo": lu.StreamingDiLoCo(2),
    "ADPSGD": lu.ADPSGD(2),
    "SGP": lu.SGP(2),
    "SGP, late": lu.SGP(2, late=2),
    "CO2": lu.CO2(2, 4),
}


def small_task(width=16, batch_norm=True):
    """Create a task that a small MLP learns quickly. BatchNorm gives the model buffers."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(512, width, generator=generator)
    data = x, (x @ torch.randn(width, 3, generator=generator)).argmax(1)
    factory = partial(make_model, width, batch_norm)
    return lu.Task(factory, data, data, lu.tasks.classification_loss, lu.tasks.classification_accuracy)


def make_model(width, batch_norm):
    norm = torch.nn.BatchNorm1d(16) if batch_norm else torch.nn.Identity()
    return torch.nn.Sequential(torch.nn.Linear(width, 16), norm, torch.nn.ReLU(), torch.nn.Linear(16, 3))


def flatten_state(result):
    """Return a result's parameters and buffers as one float64 vector on the CPU."""
    return torch.cat([value.double().flatten().cpu() for value in result.model.state_dict().values()])


def limit_devices(method, devices):
    """Return at most as many devices as the method can use."""
    return devices[: method.max_devices]


def skip_unsupported_ddp(name, devices):
    if name == "DDP" and len(devices) == 1 and IS_SIMULATED:
        pytest.skip("processes that share a GPU use Gloo, which does not support simulated GPUs")
