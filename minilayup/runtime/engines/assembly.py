"""A plan becomes a run: its parts are put together, and its programs made ready."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from ...budget import Budget
from ...gossip import Puts
from ...memory import Memory
from ...plan import Plan
from ...replica import Replica, trainable
from ...run import Run
from ...threads import Clock, Program
from ...transport import LinkedPuts
from ...view import Observer, View
from ..comm.collectives import Meeting
from ..comm.gpu_transport import GPUPuts
from ..gpu.formats import in_formats
from ..gpu.streams import is_gpu, on_stream
from ..gpu.view import GPUView, OnGPUs
from ..results.evaluate import Evaluator
from ..results.observers import RealObserver, TracedRun
from ..results.trace import Trace
from .preflight import check_slow
from .reassignment import Kept

MakeObserver = Callable[[Run, Evaluator, list[float]], Observer]


def real(run: Run, evaluator: Evaluator, factors: list[float]) -> Observer:
    """Real time passes by itself."""
    return RealObserver(run.clock, run.trace, factors, evaluator.note)


class Assembly:
    """A run over the given memory, and its evaluator.

    Args:
        memory: None: its own.
        until: samples after which this segment of the run ends.
        devices: of the replicas; default those of the plan.
        budget, meeting, transport, evaluator: what the engine has in the place of what serves programs of one process.
            `transport` is called with the clock, what the run has on GPUs, the exchange rule, writers and memory.
    """

    def __init__(
        self,
        plan: Plan,
        clock: Clock,
        memory: Memory | None = None,
        until: int | None = None,
        devices: Sequence[torch.device] | None = None,
        budget: Callable[..., Budget] = Budget,
        meeting: Callable[..., Meeting] = Meeting,
        transport: Callable[..., Puts] | None = None,
        evaluator: Callable[..., Evaluator] = Evaluator,
    ) -> None:
        self._plan, memory = plan, Memory() if memory is None else memory
        self._gpus = gpus = OnGPUs(in_order=plan.method.exchange_rule().in_order)
        if transport is not None:
            puts: Callable[..., Puts] = partial(transport, clock, gpus.sides)
        elif any(map(is_gpu, plan.devices)):
            puts = partial(GPUPuts, clock, gpus.sides, plan.link)
        elif plan.link is not None:
            puts = partial(LinkedPuts, clock, plan.link)
        else:
            puts = Puts

        def view(replica: Replica, loss: Callable[..., torch.Tensor], *others: Any) -> View:
            kind = partial(GPUView, gpus) if is_gpu(replica.device) else View
            loss = in_formats(loss, replica.device, plan.autocast, plan.channels_last)
            return kind(replica, Kept(loss), *others)

        counted = budget(plan.samples, plan.seconds, plan.target, plan.batch_size, memory)
        counted.until = until
        trace = Trace(plan.method.threads, [name for name, *_ in trainable(plan.model, plan.layers)], on=plan.trace)
        meet = partial(meeting, clock, plan.link)
        kind = TracedRun if plan.trace else Run
        self.run = kind(plan, clock, counted, memory, trace, devices or plan.devices, meet, puts, view)
        self.evaluator = evaluator(self.run, plan.every, on_the_fly=plan.target is not None)

    def programs(self, observer: MakeObserver = real) -> list[Program]:
        """The method's programs, numbered and slowed down as asked, ready to be run."""
        plan, run = self._plan, self.run
        factors: list[float] = [1.0] * plan.method.threads
        run.watched_by(observer(run, self.evaluator, factors), self.evaluator.crossed)
        programs = run.trace.programs = plan.method.programs(run)
        for index, program in enumerate(programs):
            program.index, program.seed = index, 1_000_003 * run.seed + index
        check_slow(plan.slow, {key for program in programs for key in (program.worker, program.group)})
        factors[:] = [float(plan.slow.get(p.worker, 1)) * float(plan.slow.get(p.group, 1)) for p in programs]
        for program in programs:
            if is_gpu(device := run.device(program.worker)):
                body = partial(self._to_the_end, program.body, program.index)
                program.body = on_stream(body, self._gpus.streams.new(device), plan.devices)
        return programs

    def _to_the_end(self, body: Callable[[], None], program: int) -> None:
        """A program on a GPU, with the losses that it has not looked at yet."""
        body()
        self._gpus.launches.finish(program)
