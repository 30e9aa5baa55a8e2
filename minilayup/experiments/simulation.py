"""Prediction of step times on a cluster, by training a stand-in for the model on the virtual clock."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Any

import torch

from ..display.table import Table
from ..errors import ArgumentError, positive_int, warn
from ..gossip import Exchange
from ..methods.blockwise.base import BlockwiseMethod
from ..runtime.comm.links import Link, Links, find_worst_link
from ..runtime.costs import BUCKET_BYTES, HostCosts
from ..runtime.method import Method
from ..runtime.run import Run
from ..runtime.scheduling.stragglers import Slow
from ..runtime.scheduling.trace import Trace, TraceEvent
from ..runtime.view import AUXILIARY, INPUT_GRADIENTS
from ..task import Task
from ..trainer.engines.in_process import Virtual
from ..trainer.results.score import split_test_set
from ..trainer.train import initialize_model, train
from ..weights.memory import count_bytes
from .compare import name_methods, resolve_stragglers, trial
from .options import expect_skipped_sends
from .stand_in import Model, make_profile, make_stand_in, merge_layers, narrow_resnet

LAYER_STEPS = 512  # Layers times steps per worker. A longer run merges more layers, so that it takes no longer.
MIN_LAYERS = 4
TRANSFERS = 10  # Gossip runs for this many transfer times of the model, because the unfinished last one is not counted.
MAX_BATCHES = 8192  # The limit on lengthening a run for that purpose, over all workers.
PASSES = ("forward", "backward", INPUT_GRADIENTS, AUXILIARY)
NOTES = [
    "In a step, the workers together train one batch each. Exchanges count whole models per worker and step.",
    "Times are a best case: measured GPU clusters were usually slower, some of them by almost a factor of two.",
    "This is no time to accuracy: a stand-in does not learn, and a method that exchanges less can need more steps.",
    "Measure that with lu.compare. Each worker has its own link, so nodes with several GPUs are not modeled.",
]


@dataclass(frozen=True)
class Prediction:
    """The timing of one method.

    Attributes:
        step_time: Seconds in which the workers together train as many batches as there are workers.
        waiting: Mean fraction of the time in which a thread does not compute.
        exchanges: Exchanges of the whole model that a worker completes per step. An all-reduce counts as one, and so
            does a gossip message together with its reply.
        staleness: Mean staleness of the updates.
        bytes_sent: Bytes that the network carries per batch, without those that are still queued at the end.
    """

    step_time: float
    waiting: float
    exchanges: float
    staleness: float
    bytes_sent: float


class Simulation(dict[str, Prediction]):
    """The result of `simulate`: each method's `Prediction` by name. It displays as a table."""

    def table(self) -> Table:
        """Return the predictions as a table."""
        rows = [
            [name, f"{1000 * each.step_time:,.1f}", f"{each.waiting:.0%}", f"{each.exchanges:.2g}"]
            for name, each in self.items()
        ]
        return Table("Simulated timing", ["method", "ms per step", "waiting", "exchanges per step"], rows, NOTES)

    def __repr__(self) -> str:
        return str(self.table())

    def _repr_html_(self) -> str:
        return self.table()._repr_html_()


def simulate(
    model: Model,
    methods: Sequence[Method] | Mapping[str, Method],
    *,
    forward: float | None = None,
    backward: float | None = None,
    link: Links | None = None,
    slow: Slow | None = None,
    steps: int = 8,
) -> Simulation:
    """Predict each method's best-case step time, waiting and exchanges on a cluster, without training the model.

    The methods train a small stand-in with the model's layer sizes on the virtual clock. It does not learn, so the
    result says nothing about the time to an accuracy. ``docs/benchmarks.md`` compares predictions with physical GPUs.

    Times have no jitter, gradients have the parameters' dtype, and merging a message takes no time. Build the model
    with its buffers, because DDP broadcasts them before every forward pass.

    The stand-in merges adjacent layers until it has at most 32, with the default ``steps``. The predicted staleness is
    therefore rough, and it is too low with few ``steps``. The number of exchanges can be a tenth too low.

    Args:
        model: A module, which may be on the meta device, and whose layers are assumed to take equal time. Or a `Task`,
            whose layers take time in proportion to their FLOPs. Or a table with one row per layer, input side first:
            parameter bytes, forward seconds, backward seconds and, optionally, buffer bytes.
        methods: A list of methods, or ``{name: method}``.
        forward: Seconds of one forward pass on one worker. Default for a table: the sum of its rows.
        backward: Seconds of one backward pass, likewise.
        link: The network in seconds and bytes per second, as one `Link` or as ``{worker: Link}``.
        slow: Stragglers, as in `minilayup.compare`.
        steps: Steps per worker to measure, after as many to warm up. They are rounded up to a method's whole rounds.
            Gossip on a slow link gets more, so that its messages arrive. A warning says if that would take too long.

    Raises:
        ArgumentError: If an argument is invalid.
    """
    by_name = name_methods(methods)
    slow = resolve_stragglers(by_name.values(), link, slow or {})
    profile = make_profile(model, forward, backward).tolist()  # Once, because a task's model has to be built and run.
    return Simulation(
        (name, predict(profile, method, forward, backward, steps, link=link, slow=slow))
        for name, method in by_name.items()
    )


@dataclass(frozen=True)
class _ScaledVirtual(Virtual):
    """A virtual engine for a model that is ``scale`` times smaller than the real one. It logs every transfer."""

    scale: float = 1.0
    transfers: list[tuple[float, int]] = field(default_factory=list)

    def _prepare(self, run: Run) -> None:
        first, others = (round(size / self.scale) for size in BUCKET_BYTES["torch"])
        run.host_costs = HostCosts(0.0, 0.0, (first, others))
        run.trace.continue_from(Trace(run.plan.method.threads, [], capacity=2**62))  # No event may be dropped.
        assert run.network is not None
        run.network.on_transfer = lambda *transfer: self.transfers.append(transfer)


def predict(
    model: Model,
    method: Method,
    forward: float | None,
    backward: float | None,
    steps: int = 8,
    jitter: float = 0.0,
    batch_size: int | None = None,
    **options: Any,
) -> Prediction:
    """Predict the timing of one method.

    Args:
        model, method, forward, backward, steps: See `simulate`.
        jitter: See `Virtual`.
        batch_size: The real batch size. Only block-wise methods need it, because they send activations.
        **options: The arguments of `minilayup.train` that change timing, such as ``link``, ``slow`` and ``layers``.
    """
    round_length = getattr(method, "steps", 1)
    steps = 2 * round_length * math.ceil(positive_int("steps", steps) / round_length)
    tiny_batch = 2 * options.get("micro_batches", 1)

    link = options.get("link") or Link()
    training = {**options, "slow": options.get("slow") or {}, "batch_size": tiny_batch, "evaluate_every": 10**12}
    cost: Any = "flops"
    if not isinstance(method, BlockwiseMethod):
        profile = make_profile(model, forward, backward, training.pop("layers", "module"))
        profile = merge_layers(profile, max(MIN_LAYERS, LAYER_STEPS // steps))
        task, scale = make_stand_in(profile)
        cost = profile[:, 1:3]
        forward = cost[:, 0].sum() if forward is None else forward
        backward = cost[:, 1].sum() if backward is None else backward
    elif isinstance(model, Task) and batch_size:
        module = initialize_model(model, 0, [torch.device("cpu")])
        scale = narrow_resnet(module) * batch_size / tiny_batch
        task = replace(model, model=module, test=model.test.batch(split_test_set(model, 2)[0]))
        steps = max(2, 8 // method.threads)  # Every thread takes part in every batch, so about 8 batches in all.
    else:
        raise ArgumentError(f"{method} sends activations, which a stand-in lacks. Use lu.train with engine='virtual'.")

    engine = _ScaledVirtual(forward, backward, cost, jitter, scale=scale)  # type: ignore[arg-type]
    training |= {"link": _scale_links(link, scale), "samples": steps * method.threads * tiny_batch}
    with expect_skipped_sends():  # The prediction reports the exchanges.
        result = train(task, method, engine=engine, lr=1e-9, progress=False, **trial(task, method, **training).options)

    events = result.trace.events()
    batches = result.samples / tiny_batch
    throughput, waiting = _measure_steady_state(events)
    trainers = {event.program for event in events if event.kind in PASSES}  # A thread that only averages can end later.
    end = max(event.end for event in events if event.program in trainers)
    # A synchronous method waits for every transfer sooner or later, whereas gossip and such a thread can fall behind.
    is_blocking = method.synchronous and len(trainers) == method.threads
    delivered = sum(size for arrival, size in engine.transfers if arrival <= end or is_blocking)
    sent = sum(size for _, size in engine.transfers)
    model_bytes = count_bytes(result.model.parameters())
    if delivered < sent and not isinstance(method, BlockwiseMethod):
        worst = find_worst_link(training["link"])
        needed = round(steps / 2 * TRANSFERS * (model_bytes / worst.bandwidth + worst.latency) / end)
        if longer := _choose_longer_run(method, steps, needed):
            return predict(model, method, forward, backward, longer, jitter, **options)

    has_replies = result.merges and type(method.exchange_rule()).settle is not Exchange.settle
    merged = delivered * (1 - result.lost / max(len(engine.transfers), 1))
    return Prediction(
        step_time=method.workers / throughput,
        waiting=waiting,
        exchanges=merged / (2 if has_replies else 1) / model_bytes / batches,
        staleness=result.trace.mean_staleness(),
        bytes_sent=scale * result.bytes_put * (delivered / sent if sent else 1) / batches,
    )


def _choose_longer_run(method: Method, steps: int, needed: int) -> int | None:
    """Return the ``steps=`` with which to repeat a run whose messages did not all arrive, or None to keep the run.

    Args:
        method: The method of the run.
        steps: Its steps per worker, including the warm-up.
        needed: The ``steps=`` in which `TRANSFERS` transfers of the model finish.
    """
    affordable = min(needed, MAX_BATCHES // (2 * method.threads))
    worthwhile = 0.6 * steps  # With its own warm-up, such a run is a fifth longer.
    if affordable > worthwhile:
        return affordable
    if needed > worthwhile:
        warn(f"The link is so slow that the exchanges of {method} are undercounted. Pass steps={needed}.")
    return None


def _scale_links(link: Any, scale: float) -> Any:
    if isinstance(link, Mapping):
        return {worker: _scale_links(each, scale) for worker, each in link.items()}
    return replace(link, bandwidth=link.bandwidth / scale)


def _measure_steady_state(events: list[TraceEvent]) -> tuple[float, float]:
    """Return the batches per second and the mean fraction of waiting, over the second half of each thread's batches.

    Each thread is timed until its own last event, because at the end of a short run the others wait for a straggler.
    """
    last_thread = {event.batch: event.program for event in events if event.kind == "backward"}
    timelines: dict[int, list[TraceEvent]] = {}
    for event in events:
        timelines.setdefault(event.program, []).append(event)

    throughput = 0.0
    waiting = []
    for thread, timeline in timelines.items():
        passes = [event for event in timeline if event.kind in PASSES]
        if batches := list(dict.fromkeys(event.batch for event in passes)):
            measured = set(batches[len(batches) // 2 :])
            first = next(event for event in passes if event.batch in measured)
            start = max((event.end for event in timeline[: timeline.index(first)]), default=0.0)
            seconds = max(event.end for event in timeline) - start
            throughput += sum(last_thread.get(batch) == thread for batch in measured) / seconds
            waiting.append(1 - sum(event.end - event.start for event in passes if event.start >= start) / seconds)
    return throughput, max(0.0, fmean(waiting))
