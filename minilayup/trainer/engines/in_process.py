"""The single-process engines: threads that run concurrently, or one at a time on a virtual clock."""

import random
from collections.abc import Callable
from dataclasses import dataclass, fields
from functools import cache
from typing import ClassVar

import torch

from ...errors import choose, number, warn
from ...host.process_state import get_library_rng_states, set_library_rng_states
from ...runtime.costs import BUCKET_BYTES, Cost, HostCosts, count_flops, layer_costs, resolve_cost
from ...runtime.gpu.streams import synchronize
from ...runtime.run import Run
from ...runtime.scheduling.clocks import RealClock, VirtualClock
from ...runtime.scheduling.threads import Clock, Program
from ...runtime.view import Observer
from ..checkpoint.device_rng import get_device_rng_states, set_device_rng_states
from ..checkpoint.file import random_state, set_random_state
from ..checks.custom_state import describe_uncounted_threads, is_builtin
from ..config.plan import Plan
from ..results.drift import DriftMeter
from ..results.evaluate import Evaluator
from . import crowded
from .assembly import Assembly
from .loading import load_first_batches
from .segments import Segment
from .virtual_observer import VirtualObserver, make_jitter_rng


@dataclass(frozen=True)
class Threads:
    """An engine that runs workers as concurrent threads of this process, in wall-clock time."""


@dataclass(frozen=True)
class Virtual:
    """An engine that runs one thread at a time on a virtual clock. A seed reproduces a run bit for bit.

    Args:
        forward: Virtual seconds per forward pass.
        backward: Virtual seconds per backward pass.
        cost: How a pass's time is divided among the layers: "equal", by "flops", or as "measured" on this machine.
            Or each layer's time from a profile, input side first: a number, or a pair for the two passes. The times
            are scaled to add up to ``forward`` and ``backward``.
        jitter: Sigma of a log-normal factor that multiplies each duration.
        per: "batch" draws the jitter factor once per pass, and "layer" once per layer.
        overhead: Virtual seconds per batch outside the passes, such as for loading it. A straggler does not slow them.
        contention: Factor on a thread's compute time while another thread computes, as on cores with a shared cache.
        send_cost: Virtual seconds of compute per byte that a worker sends to one receiver, including any merge.
        all_reduce_cost: Virtual seconds of compute per byte that a worker all-reduces.
        buckets: What `DDP` all-reduces at a time: one "layer", or the buckets of "torch" (1 MiB, then 25 MiB).

    ``Virtual.calibrated(task)`` returns an engine whose seconds predict this machine's, from short real runs. It is
    `minilayup.experiments.calibration.calibrate`.
    """

    forward: float = 1.0
    backward: float = 2.0
    cost: Cost = "equal"
    jitter: float = 0.1
    per: str = "batch"
    overhead: float = 0.0
    contention: float = 1.0
    send_cost: float = 0.0
    all_reduce_cost: float = 0.0
    buckets: str = "layer"

    # Calibration calls train(), which needs this class. So the package's __init__ assigns the function.
    calibrated: ClassVar[Callable[..., Virtual]]

    def __post_init__(self) -> None:
        number("forward", self.forward, 0, open_low=True)
        number("backward", self.backward, 0, open_low=True)
        object.__setattr__(self, "cost", resolve_cost(self.cost))
        number("jitter", self.jitter, 0, 2)
        choose("per", self.per, ("batch", "layer"))
        number("overhead", self.overhead, 0)
        number("contention", self.contention, 0, open_low=True)
        number("send_cost", self.send_cost, 0)
        number("all_reduce_cost", self.all_reduce_cost, 0)
        choose("buckets", self.buckets, BUCKET_BYTES)

    def __repr__(self) -> str:
        # Results and checkpoints store this text. Earlier releases can read it unless it has a calibrated field.
        always, optional = fields(self)[:5], fields(self)[5:]
        shown = [*always, *(field for field in optional if getattr(self, field.name) != field.default)]
        return f"{type(self).__name__}({', '.join(f'{field.name}={getattr(self, field.name)!r}' for field in shown)})"

    def _prepare(self, run: Run) -> None:
        """Give a run the settings that concern communication, before its threads are created."""
        run.host_costs = HostCosts(self.send_cost, self.all_reduce_cost, BUCKET_BYTES[self.buckets])


def run_in_threads(segment: Segment) -> Evaluator:
    """Train in concurrent threads until the next checkpoint or the end of the run, and return the run's evaluator."""
    plan = segment.plan
    clock = RealClock()
    assembly = _assemble(segment, clock)
    programs = assembly.programs()
    segment.begin(assembly.evaluator)
    clock.rng_state = segment.rng_states.get("process")
    set_device_rng_states(plan.devices, segment.rng_states.get("devices"), assembly.run.samples)

    _run_programs(assembly, programs, segment)

    segment.seconds = clock.ended
    segment.rng_states |= {"process": clock.rng_state, "devices": get_device_rng_states(plan.devices)}
    return assembly.evaluator


def run_virtual(engine: Virtual, segment: Segment) -> Evaluator:
    """Train on the virtual clock until the next checkpoint or the end of the run, and return the run's evaluator.

    Each thread has its own PyTorch RNG state, and a separate RNG that varies its simulated compute times.
    """
    torch.set_num_threads(1)  # Results must not depend on the caller's number of intra-op threads.
    plan = segment.plan
    clock = VirtualClock()
    assembly = _assemble(segment, clock)
    engine._prepare(assembly.run)
    jitter_rngs = [make_jitter_rng(index, plan.seed) for index in range(plan.method.threads)]
    programs = assembly.programs(_make_virtual_observer(plan, engine, jitter_rngs, assembly))
    evaluator = assembly.evaluator
    if plan.trace and len(assembly.run.replicas) > 1 and not plan.method.identical:
        evaluator.drift_meter = DriftMeter(evaluator.measure_drift, (engine.forward + engine.backward) / 2)
        clock.on_advance = evaluator.drift_meter.on_advance
    segment.begin(evaluator)
    saved = segment.rng_states
    for program, torch_state, jitter_state in zip(programs, saved.get("programs", []), saved.get("jitter", [])):
        program.rng_state = torch_state
        set_random_state(jitter_rngs[program.index], jitter_state)

    _run_programs(assembly, programs, segment)

    segment.seconds = clock.now()
    segment.rng_states |= {
        "programs": [program.rng_state for program in programs],
        "jitter": [random_state(rng) for rng in jitter_rngs],
    }
    return evaluator


def _assemble(segment: Segment, clock: Clock) -> Assembly:
    assembly = Assembly(segment.plan, clock, until=segment.until)
    assembly.run.keeps_initial_weights = not is_builtin(segment.plan.method)
    return assembly


def _make_virtual_observer(
    plan: Plan, engine: Virtual, jitter_rngs: list[random.Random], assembly: Assembly
) -> Observer:
    """Create the `Observer` that advances the virtual clock by each layer's simulated compute time."""
    run = assembly.run
    data = run.task.batch(torch.arange(plan.batch_size), run.device(0), run.seed, 0)
    costs = layer_costs(
        engine.cost, run.task, run.model, data, plan.layers, forward=engine.forward, backward=engine.backward
    )

    @cache
    def count_batch_flops() -> int:
        flops = count_flops(run.task, run.model, data, plan.layers)
        return flops.forward + flops.backward

    is_crowded = plan.method.threads >= crowded.MIN_THREADS and plan.method.replicas > 1
    observer = (crowded.CrowdedObserver if is_crowded else VirtualObserver)(
        clock=run.clock,
        trace=run.trace,
        slow=assembly.slowdowns,
        check=assembly.evaluator.record_loss,
        costs=costs,
        jitter=engine.jitter,
        per=engine.per,
        randoms=jitter_rngs,
        operations=count_batch_flops,
        overhead=engine.overhead,
        contention=engine.contention,
    )
    observer.atomic_forward = bool(plan.traits.shared_hooks)
    return observer


def _run_programs(assembly: Assembly, programs: list[Program], segment: Segment) -> None:
    """Run the training threads to completion while the calling thread reports progress and handles Ctrl-C."""
    run = assembly.run
    if len(programs) > run.plan.method.threads:
        warn(describe_uncounted_threads(run.plan.method, programs))

    load_first_batches(run)
    set_library_rng_states(segment.rng_states.get("libraries"))
    initial_states = get_library_rng_states()
    with segment.monitor(assembly.evaluator) as report_progress:
        run.clock.run(programs, report_progress)
        synchronize(segment.plan.devices)  # messages still in flight were merged after the threads synchronized
        report_progress()
    run.model_states.finish()
    if (states := get_library_rng_states()) != initial_states:  # Most runs use only PyTorch's RNG.
        segment.rng_states["libraries"] = states
    if segment.until is not None or segment.state is not None:
        assembly.warn_about_replaced_state()
