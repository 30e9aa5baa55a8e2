"""The programs of a run as threads of this process: freely, or one at a time on a virtual clock."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch

from ...clocks import RealClock, VirtualClock
from ...errors import choose, number
from ...plan import Plan
from ...run import Diverged, Run
from ...threads import ProgramError
from ...view import Observer
from ..checkpoint.file import random_state, set_random_state
from ..gpu.streams import synchronize
from ..results.evaluate import Evaluator
from ..results.observers import VirtualObserver, source
from .assembly import Assembly, real
from .costs import count_flops, layer_costs
from .progress import bar
from .segments import Segment
from .watch import Watch


@dataclass(frozen=True)
class Threads:
    """Programs are threads that run freely; seconds are seconds."""


@dataclass(frozen=True)
class Virtual:
    """Programs run one at a time on a virtual clock; the same seed gives the same run, bit for bit.

    Args:
        forward, backward: virtual seconds of a batch's two passes.
        cost: how a pass is divided among the layers: "equal", "flops", or "measured" on this machine.
        jitter: sigma of a log-normal factor on each time.
        per: whether that factor is drawn once for each pass of a "batch" or for each "layer".
    """

    forward: float = 1.0
    backward: float = 2.0
    cost: str = "equal"
    jitter: float = 0.1
    per: str = "batch"

    def __post_init__(self) -> None:
        number("forward", self.forward, 0, open_low=True)
        number("backward", self.backward, 0, open_low=True)
        choose("cost", self.cost, ("equal", "flops", "measured"))
        number("jitter", self.jitter, 0, 2)
        choose("per", self.per, ("batch", "layer"))


def run_here(
    plan: Plan, kind: Threads | Virtual, progress: bool, watch: Callable[[Watch], None] | None, segment: Segment
) -> tuple[Run, Evaluator]:
    """Let the method's programs run to their end, as threads of this process."""
    clock = RealClock() if isinstance(kind, Threads) else VirtualClock()
    whole = Assembly(plan, clock, until=segment.until)
    run, evaluator = whole.run, whole.evaluator
    sources = [source(index, run.seed) for index in range(plan.method.threads)]

    def virtual(run: Run, evaluator: Evaluator, factors: list[float]) -> Observer:
        assert isinstance(kind, Virtual)
        data = run.task.batch(torch.arange(plan.batch_size), run.device(0), run.seed, 0)
        costs = layer_costs(kind.cost, run.task, run.model, data, plan.layers, kind.forward, kind.backward)

        def operations() -> int:
            flops = count_flops(run.task, run.model, data, plan.layers)
            return flops.forward + flops.backward

        around = run.clock, run.trace, factors, evaluator.note
        return VirtualObserver(*around, costs, kind.jitter, kind.per, sources, operations)

    programs = whole.programs(virtual if isinstance(kind, Virtual) else real)
    segment.begin(run, evaluator)
    for program, stream, jitter in zip(
        programs, segment.streams.get("programs", []), segment.streams.get("jitter", [])
    ):
        program.stream = stream
        set_random_state(sources[program.index], jitter)
    if isinstance(run.clock, RealClock):
        run.clock.stream = segment.streams.get("process")
    shown = bar(run.budget.samples, "samples", plan.method.name, progress)
    watched = Watch(run, evaluator)

    def tick() -> None:
        shown.update(run.samples - shown.n)
        if segment.stopped:
            run.budget.close()
        if watch is not None:
            watch(watched)

    try:
        run.clock.run(programs, tick)
        synchronize(plan.devices)  # messages that were still on their way have been merged last
        tick()
    except ProgramError as error:
        if isinstance(error.__cause__, Diverged):
            raise error.__cause__ from None
        raise
    finally:
        shown.close()
    if isinstance(run.clock, RealClock):
        segment.streams, segment.seconds = {"process": run.clock.stream}, run.clock.ended
    else:
        segment.seconds = run.clock.now()
        segment.streams = {"programs": [p.stream for p in programs], "jitter": [random_state(s) for s in sources]}
    return run, evaluator
