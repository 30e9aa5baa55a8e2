"""LAPSGD: Hogwild! on each device, and now and then the mean of all devices, for which nobody stops."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from ...errors import positive_int
from ...hooks import Grads
from ...replica import Layer, Replica
from ...run import Run
from ...threads import Program
from ...view import View
from ..base import Method


@dataclass(frozen=True)
class LAPSGD(Method):
    """Locally-asynchronous parallel SGD (Chatterjee, Kungurtsev and Alistarh 2022, arXiv 2203.06638).

    The P trainers of a device share its weights x_i, without a lock, and each has a momentum of its own.  When the
    fastest device has made K steps since the last time, one more program on each takes a copy y_i, has the mean y of
    all, and adds the difference: ``x_i += y - y_i``.  So no step that is made meanwhile is lost.

    In the authors' code K counts from the slowest device's steps at the last time: with one that lags by K it averages
    without a pause.  Here it counts from the fastest one's.

    Args:
        workers: devices; each has a replica.
        trainers: P.
        steps: K.
        post_local: samples after which K is that; until then it is 1.
    """

    workers: int = 2
    trainers: int = 4
    steps: int = 16
    post_local: int = 0
    synchronous = True  # for the mean all devices are needed
    common_memory = True

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        positive_int("trainers", self.trainers)
        positive_int("steps", self.steps)
        positive_int("post_local", self.post_local, at_least=0)

    @property
    def threads(self) -> int:
        return self.workers * (self.trainers + 1)

    def slowable(self) -> set[int | str]:
        return {*range(self.workers), "worker"}

    def programs(self, run: Run) -> list[Program]:
        x = [run.replica(i) for i in range(self.workers)]
        averaged = run.memory.integers(self.workers)  # steps of the fastest device at the last time, by device
        trainers = [
            Program(i, partial(self.train, run, x[i], run.own_state(x[i]), p))
            for i in range(self.workers)
            for p in range(self.trainers)
        ]
        return trainers + [Program(i, partial(self.average, run, x, averaged, i), "mean") for i in range(self.workers)]

    def train(self, run: Run, x: Replica, momentum: list[Any], p: int) -> None:
        """Trainer p of a device."""

        def write(view: View, layer: Layer, grads: Grads) -> None:
            run.write(view, layer, grads, state=momentum[layer.index])

        view = run.view(x, write, "block")
        for batch in run.batches(x.worker):
            loss = view.forward(batch)
            view.backward(loss)

    def average(self, run: Run, x: list[Replica], averaged: list[int], i: int) -> None:
        """The program of device i that has the mean taken."""

        def fastest() -> int:
            return max(replica.batches for replica in x)

        def is_due() -> bool:
            samples = averaged[i] * self.workers * run.budget.batch_size
            return fastest() >= averaged[i] + (1 if samples < self.post_local else self.steps)

        while True:
            run.wait_until(is_due)
            if not is_due():  # no batch is left
                return
            y_i = [torch.tensor(float(fastest()), device=x[i].flats[0].device), *(flat.clone() for flat in x[i].flats)]
            steps, *y = run.all_reduce(i, y_i)
            for layer, mean, own in zip(x[i].layers, y, y_i[1:]):
                run.add(layer, mean - own)
            averaged[i] = int(steps)  # the same at all devices, though each may have seen another number
