"""Calibration of the virtual clock from short real runs, so that its seconds predict this machine's."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean, median, pstdev
from typing import Any, NamedTuple

from ..errors import ArgumentError, choose, number, positive_int
from ..methods import ADPSGD, LayUp, Method, SyncSGD
from ..runtime.engines.in_process import Virtual
from ..runtime.results.result import Result
from ..task import Task
from ..train import train

# Options of `train` that change what a batch costs. Calibration sets the others itself.
COST_OPTIONS = ("rule", "optimizer", "layers", "autocast", "channels_last", "micro_batches", "max_layer_grad_norm")
MIN_BATCHES = 4


class Timing(NamedTuple):
    """The mean seconds per batch of a run's parts.

    Attributes:
        forward: The forward pass.
        backward: The backward pass with its updates, without sends.
        sends: Gossip sends and their merges.
        other: Everything else, such as loading the batch and waiting.
        jitter: Standard deviation of the log duration of the passes.
    """

    forward: float
    backward: float
    sends: float
    other: float
    jitter: float


def calibrate(
    task: Task,
    *,
    batch_size: int = 64,
    engine: str = "processes",
    seconds: float = 1.0,
    repeats: int = 1,
    **options: Any,
) -> Virtual:
    """Measure what training on a task costs on this machine's CPU, and return a virtual engine with those costs.

    Four short runs give the pass times of one worker, their slowdown beside a second worker, the compute time of a
    gossip exchange, and that of an all-reduce. The result assumes a free core for each simulated worker. Describe a
    network between machines with ``link=``.

    Args:
        task: The model, data and loss.
        batch_size: Samples per batch. The result holds only for this size.
        engine: The engine to predict: "processes" or "threads".
        seconds: Training time of each run.
        repeats: Number of times to repeat the runs. The median of each cost counts, which helps on a busy machine.
        **options: The arguments of `minilayup.train` that affect the cost of a batch, see `COST_OPTIONS`.

    Raises:
        ArgumentError: If an argument is invalid, or if ``seconds`` is too short for a few batches.
    """
    choose("engine", engine, ("processes", "threads"))
    number("seconds", seconds, 0, open_low=True)
    positive_int("repeats", repeats)
    for name in options:
        choose("argument", name, COST_OPTIONS)

    def run(method: Method) -> Result:
        # A tiny learning rate costs as much as any other, and cannot diverge.
        fixed: dict[str, Any] = {"lr": 1e-9, "evaluate_every": 10**12, "score_worker0": False, "progress": False}
        return train(task, method, seconds=seconds, batch_size=batch_size, engine=engine, **fixed, **options)

    methods = [LayUp(1), LayUp(2, probability=0.0), ADPSGD(2), SyncSGD(2)]
    estimates = [estimate_costs(*map(run, methods)) for _ in range(repeats)]
    costs: dict[str, Any] = {name: median(estimate[name] for estimate in estimates) for name in estimates[0]}
    return Virtual(**costs, cost="flops", buckets="torch")


def estimate_costs(alone: Result, independent: Result, gossip: Result, synchronous: Result) -> dict[str, float]:
    """Derive the arguments of `Virtual` from traced runs of one worker, and of two that differ in communication."""
    single, pair = summarize_trace(alone), summarize_trace(independent)
    contention = (pair.forward + pair.backward + pair.other) / (single.forward + single.backward + single.other)
    size = sum(parameter.nbytes for parameter in alone.model.parameters() if parameter.requires_grad)

    # A synchronous step waits for the slower of two workers, which the virtual clock adds by itself. Two normal
    # durations have an expected maximum of their mean plus their standard deviation over the square root of pi.
    step = summarize_trace(synchronous)
    waiting = pair.jitter * math.hypot(step.forward, step.backward) / math.sqrt(math.pi)
    update = max(0.0, pair.backward - step.backward)  # SyncSGD updates after the all-reduce, outside the pass.
    mean_factor = math.exp(pair.jitter**2 / 2)  # The mean of the virtual clock's log-normal jitter.
    return {
        "forward": single.forward / mean_factor,
        "backward": single.backward / mean_factor,
        "overhead": single.other,
        "jitter": pair.jitter,
        "contention": contention,
        "send_cost": summarize_trace(gossip).sends / size,
        "all_reduce_cost": max(0.0, step.other - pair.other - waiting - update) / size,
    }


def summarize_trace(result: Result) -> Timing:
    """Split the time per batch of a traced run into its parts, leaving out each thread's first and last batch."""
    by_thread: defaultdict[int, dict[int, list[Any]]] = defaultdict(dict)
    for event in result.trace.events():
        by_thread[event.program].setdefault(event.batch, []).append(event)

    parts = []
    for by_batch in by_thread.values():
        batches = list(by_batch.values())[1:]  # The trace may have dropped some events of its oldest batch.
        for events, following in pairwise(batches):
            forward = _get_span(events, ("forward",))
            # SyncSGD's updates follow the all-reduce, and belong to neither pass.
            is_synchronous = any(event.kind == "all-reduce" for event in events)
            backward = _get_span(events, ("backward",) if is_synchronous else ("backward", "write", "put"))
            sends = sum(event.end - event.start for event in events if event.kind == "put")
            period = following[0].start - events[0].start
            parts.append((forward, backward - sends, sends, period - forward - backward))

    if len(parts) < MIN_BATCHES:
        raise ArgumentError(f"{result.method} completed too few batches to time. Increase seconds=.")
    forward, backward, sends, other = map(fmean, zip(*parts))
    jitter = pstdev(math.log(part[0] + part[1]) for part in parts)
    return Timing(forward, backward, sends, max(0.0, other), min(jitter, 2.0))


def _get_span(events: Sequence[Any], kinds: Sequence[str]) -> float:
    """Return the time from the first to the last event of some kinds."""
    selected = [event for event in events if event.kind in kinds]
    return float(max(event.end for event in selected) - min(event.start for event in selected))
