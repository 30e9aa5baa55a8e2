"""The rows of the claims table that train the papers' workloads in wall-clock time."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch

from ... import rules, tasks
from ...methods import DDP
from ...runtime.gpu.simulated import is_simulated
from ...runtime.gpu.streams import is_gpu
from ...task import Task
from .claims import NOT_RUN, ClaimRow
from .protocol import Condition, Contestant, Protocol, Study
from .rows import SLOWDOWN, collect, compare_times, make_row
from .setting import LAYUP, ONE_WAY

TUNING_SEED = 100  # One seed, because a run takes minutes.
ENGINE = "processes"


@dataclass(frozen=True)
class PaperWorkload:
    """A model and dataset of the papers. The papers' targets and hyperparameters are unknown, so these are ours.

    Attributes:
        title: Name for tables.
        load: Function that creates the task. It takes ``download``.
        protocol: The target, budget and batch size.
        rule: The optimizer, with the center of the learning rate grid.
        warm_up: Fraction of a run in which the learning rate rises, before a cosine decay. If 0, the rate is constant.
    """

    title: str
    load: Callable[..., Task]
    protocol: Protocol
    rule: rules.Rule
    warm_up: float = 0.0


def _make_protocol(target: float, samples: int, batch_size: int) -> Protocol:
    return Protocol(target, samples, batch_size=batch_size, seeds=5, tuning_seeds=(TUNING_SEED,), seed_sets=2)


def _make_cifar(depth: int, classes: int, target: float) -> PaperWorkload:
    load = partial(tasks.by_name[f"cifar{classes}"], f"resnet{depth}", augment=True)
    protocol = _make_protocol(target, samples=20 * 50_000, batch_size=128)
    # The search starts at four times this rate, which is the lr / (1 - momentum) of bench/cifar10.py for three workers.
    rule = rules.SGD(0.75, weight_decay=5e-4)
    return PaperWorkload(f"ResNet-{depth} on CIFAR-{classes}", load, protocol, rule, warm_up=0.15)


WORKLOADS = {
    "resnet18-cifar10": _make_cifar(18, 10, target=0.8),
    "resnet18-cifar100": _make_cifar(18, 100, target=0.5),
    "resnet50-cifar10": _make_cifar(50, 10, target=0.8),
    "resnet50-cifar100": _make_cifar(50, 100, target=0.5),
    "lstm-imdb": PaperWorkload("LSTM on IMDb", tasks.imdb, _make_protocol(0.8, 8 * 25_000, 64), rules.AdamW(0.002)),
    "gpt": PaperWorkload(
        "GPT on Python source",
        lambda download: tasks.python_source(),  # It needs no download.
        _make_protocol(2.2, 43_750, 32),  # About ten epochs.
        rules.AdamW(0.002),
    ),
}


def make_workload_rows(
    study: Study, workload: PaperWorkload, task: Task, devices: Sequence[str], workers: int, cuda_graphs: bool = False
) -> Iterator[ClaimRow]:
    """Compare both readings of LayUp with PyTorch's DDP on a workload, with and without a straggler.

    A run on the CPU or on simulated GPUs gets its ratios, but no verdict on the claim.
    """
    options: dict[str, Any] = {"devices": list(devices), "rule": workload.rule, "engine": ENGINE}
    if cuda_graphs:
        options["cuda_graphs"] = True
    if rising := round(workload.warm_up * study.protocol.samples):
        options["schedule"] = rules.WarmUp(rising, then=rules.Cosine(study.protocol.samples - rising))
    equal = Condition(workload.title, task, options)
    slowed = Condition(f"{workload.title}, {SLOWDOWN:g}× straggler", task, {**options, "slow": {0: SLOWDOWN}}, equal)
    ddp = Contestant("DDP", DDP(workers))
    one_way = replace(ONE_WAY, options={"engine": "threads"})  # Processes cannot order push-sum's merges.
    readings = [
        replace(reading, method=replace(reading.method, workers=workers))  # type: ignore[type-var]
        for reading in (LAYUP, one_way)
    ]
    study.measure(workload.title, [(condition, each) for condition in (equal, slowed) for each in (*readings, ddp)])

    rows = []
    for reading in readings:
        rows += [compare_times(study, "", "workloads", condition, reading, [ddp]) for condition in (equal, slowed)]
        # With the same model and devices, the ratio of MFUs is the ratio of throughputs.
        mine, rival = (
            collect(study[equal, each].outcomes, lambda run: run.samples_per_second) for each in (reading, ddp)
        )
        text = f"{workload.title}: {reading.name} {mine.mean:,.0f} samples/s, DDP {rival.mean:,.0f}"
        rows.append(make_row(study, "", "mfu", text, mine, rival, ("higher", "lower")))

    has_gpus = is_gpu(torch.device(devices[0]))
    stand_in = "simulated GPUs" if is_simulated(devices) else "" if has_gpus else "the CPU"
    for row in rows:
        hardware = stand_in or ", ".join(dict.fromkeys(devices))
        hardware += ", with CUDA graphs" if cuda_graphs else ""
        verdict = f"{NOT_RUN} on GPUs" if stand_in else row.verdict
        yield replace(row, ours=f"{row.ours}; {workers} workers on {hardware}", verdict=verdict)
