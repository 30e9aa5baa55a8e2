"""LAPSGD: Hogwild! on each device, with periodic averaging across devices that does not pause training."""

from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from ...errors import positive_int
from ...runtime.method import Method, create_replicas
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from ...weights.replica import Replica


@dataclass(frozen=True)
class LAPSGD(Method):
    """Locally asynchronous parallel SGD (Chatterjee, Kungurtsev and Alistarh 2022, arXiv 2203.06638).

    On device i, P trainer threads update the shared weights x_i without locks, each with its own momentum. Whenever the
    fastest device has taken another K steps, an extra thread on each device copies x_i to y_i, all-reduces the copies
    to their mean y, and applies ``x_i += y - y_i``. Adding the difference preserves updates made during the all-reduce.

    The authors' code counts K from the slowest device's step count at the previous averaging, so it averages
    continuously once a device lags by K steps. This implementation counts from the fastest device's step count.

    Args:
        workers: Number of devices, each with its own replica.
        trainers: Trainer threads per device, P.
        steps: Steps between two averaging rounds, K.
        post_local: Number of initial training samples during which K is 1.
    """

    workers: int = 2
    trainers: int = 4
    steps: int = 16
    post_local: int = 0
    synchronous = True  # The all-reduce needs every device.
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
        replicas = create_replicas(run, self.workers)
        last_averaged = run.memory.integers(self.workers)

        programs = []
        for i, replica in enumerate(replicas):
            for p in range(self.trainers):
                programs.append(Program(i, partial(self.train, run, replica, run.own_state(replica), p)))
        for i in range(self.workers):
            programs.append(Program(i, partial(self.average, run, replicas, last_averaged, i), group="mean"))
        return programs

    def train(self, run: Run, x: Replica, momentum: list[Any], p: int) -> None:
        """Run one trainer thread.

        Args:
            run: The current run.
            x: The replica that the device's trainers share.
            momentum: This trainer's optimizer state, one entry per layer.
            p: Index of the trainer on its device.
        """
        view = run.view(x, run.write, update="block", on_all_layers=partial(run.step, states=momentum))
        for batch in run.batches(x.worker):
            loss = view.forward(batch)
            view.backward(loss)

    def average(self, run: Run, x: list[Replica], averaged: list[int], i: int) -> None:
        """Run the averaging thread of one device.

        Args:
            run: The current run.
            x: The replicas of all devices.
            averaged: Each device's record of the fastest device's step count at the previous averaging.
            i: Index of this device.
        """

        def max_steps() -> int:
            return max(replica.batches for replica in x)

        def is_due() -> bool:
            samples = averaged[i] * self.workers * run.budget.batch_size
            interval = 1 if samples < self.post_local else self.steps
            return max_steps() >= averaged[i] + interval

        replica = x[i]
        while True:
            run.wait_until(is_due)
            if not is_due():  # The wait ended because no batches are left.
                return

            # Devices may read different step counts. All-reducing the count makes them agree on the next round.
            steps = torch.tensor(float(max_steps()), device=replica.device)
            copies = [flat.clone() for flat in replica.flats]
            mean_steps, *means = run.all_reduce(i, [steps, *copies])
            for layer, mean, copy in zip(replica.layers, means, copies):
                run.add(layer, mean - copy)
            averaged[i] = int(mean_steps)
