"""Calibration of the virtual clock from short real runs, so that its seconds predict this machine's."""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import fmean, median, pstdev
from typing import Any, NamedTuple

from ..errors import ArgumentError, choose, number, positive_int
from ..loops.launch import launch
from ..methods import LayUp, SyncSGD
from ..task import Task
from ..trainer.engines.in_process import Virtual
from ..trainer.results.result import Result
from ..trainer.train import train

# Options of `train` that change what a batch costs. Calibration sets the others itself.
COST_OPTIONS = ("rule", "optimizer", "layers", "autocast", "channels_last", "micro_batches", "max_layer_grad_norm")
MIN_BATCHES = 4
ALONE = LayUp(1)
PAIRS = (LayUp(2, probability=0.0), LayUp(2, probability=1.0), SyncSGD(2))  # Independent, gossip, synchronous.


class Timing(NamedTuple):
    """The mean seconds per batch of a run's parts.

    Attributes:
        forward: The forward pass.
        backward: The backward pass with its updates, without sends.
        sends: Gossip sends and their merges.
        other: Everything else, such as loading the batch and waiting.
        jitter: The standard deviation of the log duration of a pass that explains the variation between batches.
    """

    forward: float
    backward: float
    sends: float
    other: float
    jitter: float

    @property
    def total(self) -> float:
        """The mean seconds from one batch to the next."""
        return self.forward + self.backward + self.sends + self.other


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
        engine: The engine to predict: "processes", "threads" or "torchrun". For "torchrun", call this from a single
            process. It starts two ranks on this machine, to measure the compute time of sending through sockets.
        seconds: Training time of each run.
        repeats: Number of times to repeat the runs. The median of each cost counts, which helps on a busy machine.
        **options: The arguments of `minilayup.train` that affect the cost of a batch, see `COST_OPTIONS`.

    Raises:
        ArgumentError: If an argument is invalid, or if ``seconds`` is too short for a few batches.
    """
    choose("engine", engine, ("processes", "threads", "torchrun"))
    number("seconds", seconds, 0, open_low=True)
    positive_int("repeats", repeats)
    for name in options:
        choose("argument", name, COST_OPTIONS)

    # A tiny learning rate costs as much as any other, and cannot diverge.
    options |= {"lr": 1e-9, "evaluate_every": 10**12, "score_worker0": False, "progress": False}
    options |= {"seconds": seconds, "batch_size": batch_size}

    def estimate() -> dict[str, float]:
        alone = train(task, ALONE, engine="processes" if engine == "torchrun" else engine, **options)
        if engine == "torchrun":
            pair, gossip, step = launch(_time_pairs, 2, task, engine, options)[0]
        else:
            pair, gossip, step = _time_pairs(task, engine, options)
        size = sum(parameter.nbytes for parameter in alone.model.parameters() if parameter.requires_grad)
        return estimate_costs(size, summarize_trace(alone), pair, gossip, step, engine == "torchrun")

    estimates = [estimate() for _ in range(repeats)]
    costs: dict[str, Any] = {name: median(estimate[name] for estimate in estimates) for name in estimates[0]}
    return Virtual(**costs, cost="flops", buckets="torch")


def _time_pairs(task: Task, engine: str, options: Mapping[str, Any]) -> list[Timing]:
    """Time the two-worker runs. With the "torchrun" engine, every rank calls this."""
    return [summarize_trace(train(task, method, engine=engine, **options)) for method in PAIRS]


def estimate_costs(
    size: int, single: Timing, pair: Timing, gossip: Timing, step: Timing, merges_in_background: bool = False
) -> dict[str, float]:
    """Derive the arguments of `Virtual` from the timings of `ALONE` and `PAIRS`.

    Args:
        size: Bytes of the trainable parameters.
        single: One worker.
        pair: Two independent workers.
        gossip: Two workers that exchange their models in every step.
        step: Two synchronous workers.
        merges_in_background: Whether other threads transmit and merge messages. Their time is not in the trace, but
            slows the training threads down.
    """
    sends = max(gossip.sends, gossip.total - pair.total) if merges_in_background else gossip.sends

    # A synchronous step waits for the slower of two workers, which the virtual clock adds by itself. Two normal
    # durations have an expected maximum of their mean plus their standard deviation over the square root of pi.
    waiting = pair.jitter * math.hypot(step.forward, step.backward) / math.sqrt(math.pi)
    update = max(0.0, pair.backward - step.backward)  # SyncSGD updates after the all-reduce, outside the pass.
    mean_factor = math.exp(pair.jitter**2 / 2)  # The mean of the virtual clock's log-normal jitter.
    return {
        "forward": single.forward / mean_factor,
        "backward": single.backward / mean_factor,
        "overhead": single.other,
        "jitter": pair.jitter,
        "contention": pair.total / single.total,
        "send_cost": sends / size,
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
    # The virtual clock varies the two passes independently, so their sum varies less than each of them.
    jitter = (
        pstdev(math.log(part[0] + part[1]) for part in parts) * (forward + backward) / math.hypot(forward, backward)
    )
    return Timing(forward, backward, sends, max(0.0, other), min(jitter, 2.0))


def _get_span(events: Sequence[Any], kinds: Sequence[str]) -> float:
    """Return the time from the first to the last event of some kinds."""
    selected = [event for event in events if event.kind in kinds]
    return float(max(event.end for event in selected) - min(event.start for event in selected))
