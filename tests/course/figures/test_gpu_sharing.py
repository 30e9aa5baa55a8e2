"""Tests that the model of lesson 10's figure agrees with the virtual clock."""

import json
from dataclasses import dataclass

import node
import pytest

import minilayup as lu
from minilayup import Hogwild, Program, Run
from minilayup.runtime.method import create_programs
from minilayup.runtime.scheduling.queues import ClockQueue

pytestmark = pytest.mark.node


@dataclass(frozen=True)
class Sharing(Hogwild):
    """A Hogwild! variant that simulates workers competing for devices, each of which runs one batch at a time.

    It is meant for the virtual clock, on which threads otherwise never compete for hardware.

    Args:
        devices: Number of devices. Worker w uses device ``w % devices``.
        away: Seconds that a worker spends off the device before each batch.
    """

    devices: int = 1
    away: float = 0.0

    def programs(self, run: Run) -> list[Program]:
        replica = run.replica()
        free: list[ClockQueue[None]] = [run.clock.queue() for _ in range(self.devices)]
        for device in free:
            device.put(None)

        def worker(i: int) -> None:
            view = run.view(replica, run.write)
            device = free[i % self.devices]
            for batch in run.batches(i):
                start = run.clock.now()
                run.clock.sleep(self.away)
                run.trace.record((i, i, "slowed", -1, batch.index, 0, 0, start, run.clock.now()))
                device.get()
                view.backward(view.forward(batch))
                device.put(None)

        return create_programs(worker, self.workers)


@pytest.mark.sampled
@pytest.mark.parametrize("workers, gpus, loading", [(1, 1, 1.5), (2, 1, 1.5), (3, 2, 0.5), (4, 1, 9), (4, 2, 0)])
def test_schedule_matches_virtual_clock(workers, gpus, loading):
    settings = json.dumps({"workers": workers, "gpus": gpus, "loading": loading})
    batches = node.node("gpu_sharing", f"gpu_sharingModule.schedule({settings})")
    method = Sharing(workers, devices=gpus, away=loading)
    run = lu.train(lu.tasks.quadratic(), method, seconds=48, batch_size=1, engine=lu.Virtual(jitter=0), progress=False)
    expected = [(event.worker, event.end) for event in run.trace.events("backward") if event.layer == 0]
    drawn = [(batch["worker"], batch["end"]) for batch in batches]
    assert sorted(pair for pair in drawn if pair[1] <= 36) == sorted(pair for pair in expected if pair[1] <= 36)


def test_speedup_is_the_limit_of_a_long_schedule():
    cases = [
        {"workers": workers, "gpus": gpus, "loading": loading}
        for workers in (1, 2, 3, 4)
        for gpus in (1, 2)
        for loading in (0, 1.5, 3, 7.5)
    ]
    measure = "s => [gpu_sharingModule.speedup(s), gpu_sharingModule.schedule(s, 6000).length * (3 + s.loading) / 6000]"
    for formula, simulated in node.node("gpu_sharing", f"{json.dumps(cases)}.map({measure})"):
        assert formula == pytest.approx(simulated, rel=0.01)
