"""The rows of the claims table that run on the virtual clock."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

from ...errors import Diverged
from ...methods import DDP, LPPSGD, PDASGD, SGD, Hogwild, LayUp, LocalSGD, Method
from ...rules import Cosine
from ...runtime.results.result import Result
from ..footprint import footprint
from ..trials import Outcome, Trial
from .claims import CLAIMS, VOID, Row
from .protocol import Condition, Contestant, Measurement, Study
from .ratios import UNDECIDED, Ratio, Sample, estimate_mean
from .setting import (
    BACKUP,
    EFFICIENT,
    LAYUP,
    NO_EXCHANGE,
    OVERLAPPED,
    READINGS,
    SKEW,
    WORKERS,
    get_task,
    make_condition,
)

ALL_REDUCE_STEPS = (0.0, 0.5, 2.0)
LATENCIES = (0.0, 1.0, 10.0)
SLOWDOWN = 4.0
DEVICE_SLOWDOWNS = (4.0, 8.0, 16.0)
ACCURACY_TOLERANCE = 0.01

# Methods with six threads.
PD_ASGD = Contestant("PD-ASGD 2F:4B", PDASGD(2, 4))
D_ASGD = Contestant("D-ASGD 2F:4B", PDASGD(2, 4, update="block"))
HOGWILD = Contestant("Hogwild!", Hogwild(6))
HOGWILD_BY_LAYER = Contestant("layer-wise Hogwild!", Hogwild(6, update="layer"))
PARTITIONED = Contestant("LPPSGD 3×2", LPPSGD(3, trainers=2))
SIX_SYNCHRONOUS = Contestant("DDP", DDP(6))
SINGLE = Contestant("SGD", SGD())


def make_row(claim: str, ours: str, ratio: Ratio, verdict: str, megabytes: Sequence[float] = ()) -> Row:
    """Create a row from a ratio and the data that the two methods sent."""
    sent = " / ".join(f"{value:,.0f}" for value in megabytes) if any(megabytes) else "–"
    return Row(claim, ours, str(ratio), sent, verdict, (ratio.value, ratio.low, ratio.high))


def compare_times(
    study: Study,
    claim: str,
    condition: Condition,
    ours: Contestant,
    rivals: Sequence[Contestant],
    rival_condition: Condition | None = None,
) -> Row:
    """Compare a method's time to the target with that of the fastest of its rivals.

    A win is void if the no-exchange control ran under the same condition and beats that rival too, because the task
    then does not test communication.
    """
    (fastest, *_) = study.shortlist(rival_condition or condition, rivals)
    name, rival, mine = fastest.name, study[rival_condition or condition, fastest], study[condition, ours]
    ratio = Ratio.of(rival.times, mine.times)

    verdict = ratio.judge(CLAIMS[claim].up_to)
    control = study.measurements.get((condition.name, NO_EXCHANGE.name))
    if ratio.is_above(1) and control is not None and Ratio.of(rival.times, control.times).is_above(1):
        verdict = f"faster, but {VOID}"

    text = f"{condition.name}: {_label(ours.name, mine)} against {_label(name, rival)}"
    if len(rivals) > 1:
        text += f", the best of {len(rivals)}"
    return make_row(claim, text, ratio, verdict, (mine.megabytes, rival.megabytes))


def _label(name: str, measurement: Measurement) -> str:
    """Return a method's name with its tuned probability and its misses. A dagger marks an optimum on a grid's edge."""
    best = measurement.configuration
    details = [f"p = {best.values['probability']:g}"] if "probability" in best.values else []
    if misses := measurement.times.misses:
        details.append(f"{misses} missed")
    return f"{name}{'†' * bool(best.edges)}" + (f" ({', '.join(details)})" if details else "")


def make_layup_rows(study: Study) -> Iterator[Row]:
    """Test LayUp's claims about speed, utilization, delays and stragglers."""
    links = [make_condition(all_reduce=steps) for steps in ALL_REDUCE_STEPS]
    delays = [make_condition(latency=latency) for latency in LATENCIES]
    stragglers = [make_condition(slowdown=SLOWDOWN, is_moving=is_moving) for is_moving in (False, True)]
    iid_straggler = make_condition(slowdown=SLOWDOWN, skew=0.0)

    networks = [*links, *delays]
    periodic, asynchronous = EFFICIENT[:-1], EFFICIENT[-1:]  # AD-PSGD does not wait for a straggler, unlike the others.
    groups = [(condition, rivals) for condition in networks for rivals in ([OVERLAPPED], EFFICIENT)]
    groups += [
        (condition, rivals) for condition in stragglers for rivals in ([OVERLAPPED], [BACKUP], periodic, asynchronous)
    ]
    groups.append((iid_straggler, [BACKUP]))
    study.tune(
        "LayUp's claims", ((condition, member) for condition, rivals in groups for member in (*READINGS, *rivals))
    )

    cells = [(condition, reading) for condition, _ in groups for reading in READINGS]
    cells += [(condition, study.shortlist(condition, rivals)[0]) for condition, rivals in groups]
    study.measure("LayUp's claims", [*cells, (links[0], NO_EXCHANGE), (iid_straggler, NO_EXCHANGE)])
    # The control learns the same on any network. If it misses the target on the free one, it cannot void a row.
    if not study[links[0], NO_EXCHANGE].times.misses:
        study.measure("The control", [(condition, NO_EXCHANGE) for condition in (*networks, *stragglers)])

    for reading in READINGS:
        for condition in links:
            yield compare_times(study, "synchronous", condition, reading, [OVERLAPPED])
            yield compare_times(study, "efficient", condition, reading, EFFICIENT)
            yield _compare_busy_shares(study, condition, reading)
        for condition in delays:
            yield compare_times(study, "delay", condition, reading, [OVERLAPPED])
            yield compare_times(study, "delay", condition, reading, EFFICIENT)
        for condition in stragglers:
            for rivals in ([OVERLAPPED], [BACKUP], periodic, asynchronous):
                yield compare_times(study, "straggler", condition, reading, rivals)
        yield compare_times(study, "straggler", iid_straggler, reading, [BACKUP])
    for condition in (links[0], iid_straggler):
        yield compare_times(study, "control", condition, LAYUP, [NO_EXCHANGE])


def _compare_busy_shares(study: Study, condition: Condition, reading: Contestant) -> Row:
    """Compare the fraction of time that workers compute, which bounds the MFU."""

    def get_share(run: Result) -> float:
        return (1 - fmean(run.waiting)) * (1 - run.points[-1].averaging_seconds / run.seconds)

    mine, rival = (collect(study[condition, contestant].outcomes, get_share) for contestant in (reading, OVERLAPPED))
    ratio = Ratio.of(mine, rival)
    text = f"{condition.name}: {reading.name} computes {mine.mean:.0%} of the time, DDP {rival.mean:.0%}"
    return make_row("busy", text, ratio, ratio.judge(better="higher", worse="lower"))


def collect(outcomes: Sequence[Outcome], measure: Callable[[Result], float]) -> Sample:
    """Measure each run. A diverged run gives NaN, which leaves the row undecided."""
    return Sample(tuple(math.nan if isinstance(outcome, Diverged) else measure(outcome) for outcome in outcomes))


def make_drift_rows(study: Study) -> Iterator[Row]:
    """Compare the time average of drift with that of local SGD, at equal bytes and equal hyperparameters.

    Per step, local SGD sends 2(n - 1) / (n H) models, pairwise averaging 2p and push-sum p.
    """
    share = (WORKERS - 1) / WORKERS
    pairs = [(LayUp(WORKERS, probability=share / steps), LocalSGD(WORKERS, steps)) for steps in (2, 8)]
    pairs.append((LayUp(WORKERS, exchange="push-sum", probability=share), LocalSGD(WORKERS, 2)))

    protocol = study.protocol
    options = {"samples": protocol.samples // 4, "batch_size": protocol.batch_size, "lr": 0.1, "engine": "virtual"}
    options |= {"evaluate_every": protocol.samples, "score_worker0": False}
    groups = {
        method: [Trial(get_task(SKEW), method, {**options, "seed": seed}) for seed in protocol.measured_seeds]
        for pair in pairs
        for method in pair
    }
    outcomes = study.run("Drift", groups)
    for layup, local in pairs:
        mine, rival = (collect(outcomes[method], lambda run: run.mean_drift) for method in (layup, local))
        sent = [collect(outcomes[method], lambda run: run.bytes_put / 1e6).mean for method in (layup, local)]
        ratio = Ratio.of(rival, mine)
        name = "LayUp one-way" if layup.exchange == "push-sum" else "LayUp"
        text = f"equal bytes, lr 0.1: {name} with probability {layup.probability:.2g} against {local.steps} local steps"
        yield make_row("drift", text, ratio, ratio.judge(better="less drift", worse="more drift"), sent)


def _make_shared_memory_condition() -> Condition:
    return Condition("IID, 6 threads", get_task())


def make_pd_asgd_rows(study: Study) -> Iterator[Row]:
    """Test PD-ASGD's claims about speed, against methods with as many threads."""
    equal = _make_shared_memory_condition()

    def slow_down(thread: int, factor: float, name: str) -> Condition:
        return Condition(f"IID, one {factor:g}× slower {name}", equal.task, {"slow": {thread: factor}}, equal)

    workers = [slow_down(0, factor, "worker") for factor in DEVICE_SLOWDOWNS]
    ladders = [
        [slow_down(thread, factor, f"{group} thread") for factor in DEVICE_SLOWDOWNS]
        for thread, group in ((0, "forward"), (5, "backward"))
    ]
    cells = [(equal, contestant) for contestant in (PD_ASGD, D_ASGD, HOGWILD, HOGWILD_BY_LAYER, PARTITIONED)]
    cells += [(condition, SIX_SYNCHRONOUS) for condition in workers]
    cells += [(condition, PD_ASGD) for ladder in ladders for condition in ladder]
    study.measure("PD-ASGD's claims", cells)

    yield compare_times(study, "layer-wise", equal, PD_ASGD, [D_ASGD])
    yield compare_times(study, "layer-wise", equal, HOGWILD_BY_LAYER, [HOGWILD])
    yield compare_times(study, "lppsgd", equal, PD_ASGD, [PARTITIONED])
    for rival in (PARTITIONED, HOGWILD, HOGWILD_BY_LAYER):
        yield compare_times(study, "asynchronous", equal, PD_ASGD, [rival])
    for ladder in ladders:
        for condition, rival_condition in zip(ladder, workers):
            yield compare_times(study, "delayed-device", condition, PD_ASGD, [SIX_SYNCHRONOUS], rival_condition)


def make_memory_rows(study: Study) -> Iterator[Row]:
    """Compare the peak memory of activations and gradients with that of Hogwild! on as many threads."""
    batch_size = study.protocol.batch_size

    def measure(method: Method) -> Sample:
        options: dict[str, Any] = {
            "samples": 32 * batch_size,
            "batch_size": batch_size,
            "evaluate_every": 10**9,
            "lr": 0.01,
        }
        return Sample(tuple(footprint(get_task(), method, seed=seed, **options).together for seed in range(3)))

    for forward, backward in ((1, 1), (1, 2), (2, 4)):
        rival = measure(Hogwild(forward + backward, update="layer"))
        for slack in (0, 1, 4):
            mine = measure(PDASGD(forward, backward, slack))
            ratio = Ratio.of(rival, mine)
            text = (
                f"{forward}F:{backward}B, slack {slack}: {mine.mean / 1e3:,.0f} kB of activations and gradients, "
                f"layer-wise Hogwild! {rival.mean / 1e3:,.0f} kB"
            )
            verdict = "the same" if ratio.low == ratio.high == 1 else ratio.judge(None, "less memory", "more memory")
            yield make_row("memory", text, ratio, verdict)


def make_accuracy_rows(study: Study) -> Iterator[Row]:
    """Compare the accuracy after a long run with cosine decay with that of single-worker SGD."""
    iid = _make_shared_memory_condition()
    baseline = (Condition("IID, 1 thread", iid.task), SINGLE)
    cells = [(iid, PD_ASGD), *((make_condition(), reading) for reading in READINGS)]
    study.measure("Tuning SGD", [baseline, *cells])

    protocol = study.protocol
    samples = round(protocol.samples * 100_000 / 25_600)  # Ten epochs with the default protocol.
    options = {"samples": samples, "batch_size": protocol.batch_size, "schedule": Cosine(samples), "engine": "virtual"}
    options |= {"evaluate_every": samples, "trace": False}
    groups = {}
    for condition, contestant in (baseline, *cells):
        best = study[condition, contestant].configuration
        seeds = protocol.measured_seeds[: max(2, protocol.seeds // 2)]
        groups[contestant.name] = [
            Trial(condition.task, best.method, {**options, "rule": best.rule, "seed": seed}) for seed in seeds
        ]
    scores = {name: collect(runs, lambda run: run.score) for name, runs in study.run("Accuracy", groups).items()}

    reference = scores[SINGLE.name]
    for condition, contestant in cells:
        mine = scores[contestant.name]
        _, low, high = estimate_mean([a - b for a, b in zip(mine.values, reference.values)])
        verdict = UNDECIDED
        if low >= -ACCURACY_TOLERANCE:
            verdict = "within one point of SGD"
        elif high < -ACCURACY_TOLERANCE:
            verdict = "more than one point below SGD"
        data = "non-IID" if condition.task.skew else "IID"
        text = (
            f"{samples / len(iid.task.train):.3g} epochs, cosine decay, {len(mine.values)} seeds, "
            f"{data}: {contestant.name} {mine.mean:.1%}, SGD {reference.mean:.1%}"
        )
        ratio = Ratio.of(mine, reference)
        precise = f"{ratio.value:.3f} ({ratio.low:.3f}–{ratio.high:.3f})"
        yield replace(make_row("accuracy", text, ratio, verdict), ratio=precise)


def make_simulated_rows(study: Study) -> list[Row]:
    """Run all tests on the virtual clock, and return their rows."""
    makers = (make_layup_rows, make_drift_rows, make_pd_asgd_rows, make_memory_rows, make_accuracy_rows)
    return [row for make_rows in makers for row in make_rows(study)]
