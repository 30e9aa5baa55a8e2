"""A task whose loaders have workers, and a way to run it on any engine and see which batches were trained."""

import json
import multiprocessing
import os
import random
import signal
import threading
import time
import traceback
from functools import partial
from pathlib import Path

import numpy as np
import torch
from forked import Forked
from ranks import collect_reports, outcome
from torch import nn
from torch.utils.data import DataLoader, Dataset, get_worker_info

import minilayup as lu

SAMPLES = 64
BATCH_SIZE = 4
FAULT_SAMPLE = 41  # Trial batches do not include it.
METHODS = {
    "SGD": lu.SGD(),
    "LayUp": lu.LayUp(2),
    "Hogwild": lu.Hogwild(2),
    "PDASGD": lu.PDASGD(2, 1),
    "SyncSGD": lu.SyncSGD(2),
    "LocalSGD": lu.LocalSGD(2, 4),
    "DDP": lu.DDP(2),
}


class Noisy(Dataset):
    """Samples that tell who has loaded them, with noise from all three global RNGs. It needs `initialize`."""

    def __init__(self, fault=None, padding=0):
        self.fault = fault
        self.padding = padding

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        if index == FAULT_SAMPLE:
            self.fail()
        noise = torch.tensor([torch.rand(()), random.random(), np.random.rand()])
        padding = torch.full((self.padding,), index)
        return {"index": index, "noise": noise, "loader": self.process, "padding": padding, "label": index % 2}

    def fail(self):
        if self.fault == "exception":
            raise OSError("image file is truncated")
        if self.fault == "kill":
            signal.raise_signal(signal.SIGKILL)
        if self.fault in ("interrupt", "interrupt and hang"):
            os.killpg(0, signal.SIGINT)
        if self.fault == "terminate":
            os.killpg(0, signal.SIGTERM)
        if self.fault in ("hang", "interrupt and hang"):
            threading.Event().wait()
        self.fault = None


def initialize(worker_id):
    get_worker_info().dataset.process = os.getpid()


def compute_loss(log, straggles, module, batch):
    """Compute a loss that depends on the noise. Training threads also write the batch to the log."""
    assert torch.equal(batch["padding"], batch["index"][:, None].expand_as(batch["padding"]))
    if threading.current_thread() is not threading.main_thread():
        entry = {key: batch[key].tolist() for key in ("index", "noise", "loader")}
        with open(log, "a") as file:
            file.write(json.dumps({**entry, "worker": f"{os.getpid()} {threading.current_thread().name}"}) + "\n")
        if straggles:
            wait_if_first(Path(log))
    return (module(batch["noise"])[:, 0] - batch["label"]).square().mean()


def wait_if_first(log):
    """Hold up the first batch of the run until the other worker has trained almost all others."""
    try:
        log.with_suffix(".first").touch(exist_ok=False)
    except FileExistsError:
        return
    while log.read_text().count("\n") < SAMPLES // BATCH_SIZE - 1:
        time.sleep(0.001)


def make_task(log, fault=None, skew=0.0, straggles=False, padding=0, **loader_options):
    options = {"num_workers": 2, "worker_init_fn": initialize, **loader_options}
    train = DataLoader(Noisy(fault, padding), BATCH_SIZE, shuffle=True, **options)
    test = DataLoader(Noisy(), 24, **options)
    return lu.Task(partial(nn.Linear, 3, 1), train, test, partial(compute_loss, str(log), straggles), skew=skew)


def read_log(log):
    return [json.loads(line) for line in Path(log).read_text().splitlines()]


def list_resources():
    """Return this process's children, threads of the library and mappings of shared memory."""
    maps = Path("/proc/self/maps")
    return {
        *(f"process {process.pid}" for process in multiprocessing.active_children()),
        *(thread.name for thread in threading.enumerate() if thread.name.startswith("minilayup")),
        *(line for line in (maps.read_text().splitlines() if maps.exists() else ()) if "/dev/shm/sem." in line),
    }


def train_here(engine, method, task_options, options):
    """Train in this process, and return a report. It lists leaks while an exception still has its traceback."""
    before = list_resources()
    try:
        result = lu.train(make_task(**task_options), METHODS[method], engine=engine, progress=False, **options)
    except (Exception, KeyboardInterrupt, SystemExit) as error:
        text = "".join(traceback.format_exception(error))
        return {"error": type(error).__name__, "traceback": text, "leaks": sorted(list_resources() - before)}
    return {
        "samples": result.samples,
        "weights": result.model.weight.tolist(),
        "scores": [point.score for point in result.points],
        "loading": result.loading,
        "leaks": sorted(list_resources() - before),
    }


def main(*arguments):
    os.setpgid(0, 0)  # Signals to the group must not reach the tests.
    print(json.dumps(train_here(*arguments)))


def train(engine, method, task_options, is_isolated=False, **options):
    """Train on an engine, and return one report per rank. With ``is_isolated``, the run gets its own process group."""
    arguments = engine, method, task_options, {"epochs": 1, **options}
    if engine == "torchrun":
        if not is_isolated:  # Each rank would spend seconds on starting a fork server.
            task_options.setdefault("multiprocessing_context", "fork")
        return outcome(2, *arguments, script=__name__)
    if not is_isolated:
        return [train_here(*arguments)]
    process = Forked(__name__, arguments, {})
    try:
        return collect_reports([process])
    finally:
        process.kill()
        process.wait()
