"""The rows of the claims table that run on the virtual clock."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any

import torch
lazy from torchvision.models import resnet50

from ...errors import Diverged
from ...gossip import Exchange, PushSum
from ...methods import DDP, LPPSGD, PDASGD, SGD, GoSGD, Hogwild, LayUp, LocalSGD
from ...rules import Cosine
from ...runtime.comm.links import Link
from ...task import Task
from ...tasks import classification_loss
from ...trainer.results.result import Result
from ..footprint import footprint
from ..options import expect_skipped_sends
from ..simulation import predict
from ..stand_in import Profile, make_profile
from ..trials import Outcome, Trial
from .claims import CLAIMS, ClaimRow
from .protocol import Condition, Contestant, Protocol, Study, TunedRuns
from .ratios import UNCONFIRMED, Ratio, Sample
from .setting import BACKUP, EFFICIENT, FIXED, LAYUP, ONE_WAY, OVERLAPPED, SKEW, WORKERS, get_task, make_condition

PROTOCOL = Protocol(
    configurations=12,
    tuning_seeds=(100, 101, 102, 103),
    late_configurations=4,
    seed_sets=2,
    final_seeds=(*range(104, 112),),
)
SLOWDOWN = 4.0
ACCURACY_TOLERANCE = 0.01
PD_ASGD = Contestant("PD-ASGD 2F:4B", PDASGD(2, 4))


class _UnbufferedGoSGD(GoSGD):
    """GoSGD that merges on arrival. It differs from one-way LayUp only in updating and sending the whole model."""

    def exchange_rule(self) -> Exchange:
        return PushSum()


def make_row(
    study: Study,
    key: str,
    claim: str,
    text: str,
    numerator: Sample,
    denominator: Sample,
    verdicts: Sequence[str] = ("faster", "slower"),
    megabytes: Sequence[float] = (),
) -> ClaimRow:
    """Create a row from two samples, the verdicts for a ratio above and below 1, and the data that was sent."""
    ratio = Ratio.of(numerator, denominator, study.protocol.seed_sets)
    sent = " / ".join(f"{value:,.0f}" for value in megabytes) if any(megabytes) else "–"
    verdict = ratio.judge(CLAIMS[claim].up_to, *verdicts)
    return ClaimRow(claim, text, str(ratio), sent, verdict, (ratio.value, ratio.low, ratio.high), key, sets=ratio.sets)


def compare_times(
    study: Study, key: str, claim: str, condition: Condition, ours: Contestant, rivals: Sequence[Contestant]
) -> ClaimRow:
    """Compare a method's time to the target with that of the rival that was fastest on the tuning seeds."""
    (fastest, *_) = study.shortlist(condition, rivals)
    mine, rival = study[condition, ours], study[condition, fastest]
    text = f"{condition.name}: {_label(ours.name, mine)} against {_label(fastest.name, rival)}"
    if len(rivals) > 1:
        text += f", the best of {len(rivals)}"
    row = make_row(study, key, claim, text, rival.times, mine.times, megabytes=(mine.megabytes, rival.megabytes))
    return replace(row, rival=fastest.name)


def _label(name: str, measurement: TunedRuns) -> str:
    """Return a method's name with its probability and its misses. A dagger marks an optimum on a grid's edge."""
    best = measurement.configuration
    details = [f"p = {best.values['probability']:g}"] if "probability" in best.values else []
    if misses := measurement.times.misses:
        details.append(f"{misses} missed")
    if early := measurement.times.upper_bounds:
        details.append(f"{early} met the target too early to be timed")
    return f"{name}{'†' * bool(best.edges)}" + (f" ({', '.join(details)})" if details else "")


def collect(outcomes: Sequence[Outcome], measure: Callable[[Result], float]) -> Sample:
    """Measure each run. A diverged run gives NaN, which leaves the row without a verdict."""
    return Sample(tuple(math.nan if isinstance(outcome, Diverged) else measure(outcome) for outcome in outcomes))


@expect_skipped_sends()
def make_time_rows(study: Study) -> list[ClaimRow]:
    """Test the claims about the time to the target. PD-ASGD and its rivals have six threads."""
    free, iid, slow_link = make_condition(), make_condition(skew=0), make_condition(all_reduce=2)
    straggler = make_condition(slowdown=SLOWDOWN)
    # In PD-ASGD, thread 5 is a backward thread.
    mild, severe = (Condition(f"IID, one {k}× slower thread", iid.task, {"slow": {5: k}}, iid) for k in (4, 16))
    six_synchronous = [Contestant("DDP(6)", DDP(6))]
    whole_model = Contestant("GoSGD without its queue", _UnbufferedGoSGD(WORKERS, probability=1.0), FIXED)

    tests: dict[str, tuple[str, Condition, Contestant, Sequence[Contestant]]] = {
        "ddp_free": ("synchronous", free, LAYUP, [OVERLAPPED]),
        "ddp_one_way": ("synchronous", free, ONE_WAY, [OVERLAPPED]),
        "ddp_default": ("synchronous", free, Contestant("default LayUp", LayUp(WORKERS), FIXED), [OVERLAPPED]),
        "ddp_slow_link": ("synchronous", slow_link, LAYUP, [OVERLAPPED]),
        "slow_link_one_way": ("synchronous", slow_link, ONE_WAY, [OVERLAPPED]),
        "efficient_free": ("efficient", free, LAYUP, EFFICIENT),
        "efficient_slow_link": ("efficient", slow_link, LAYUP, EFFICIENT),
        "delay": ("delay", make_condition(delay=1), LAYUP, [OVERLAPPED]),
        "straggler_ddp": ("straggler", straggler, LAYUP, [OVERLAPPED]),
        "straggler_one_way": ("straggler", straggler, ONE_WAY, [OVERLAPPED]),
        "straggler_tolerant": ("straggler", straggler, LAYUP, [BACKUP, EFFICIENT[-1]]),
        "gosgd": ("layer-wise", free, ONE_WAY, [whole_model]),
        "d_asgd": ("layer-wise", iid, PD_ASGD, [Contestant("D-ASGD 2F:4B", PDASGD(2, 4, update="block"))]),
        "lppsgd": ("lppsgd", iid, PD_ASGD, [Contestant("LPPSGD 3×2", LPPSGD(3, trainers=2))]),
        "hogwild": ("asynchronous", iid, PD_ASGD, [Contestant("layer-wise Hogwild!", Hogwild(6, update="layer"))]),
        "pd_asgd_4x": ("delayed-device", mild, PD_ASGD, six_synchronous),
        "pd_asgd_16x": ("delayed-device", severe, PD_ASGD, six_synchronous),
    }
    cases = [case[1:] for case in tests.values()]
    study.tune("Times", [(condition, each) for condition, ours, rivals in cases for each in (ours, *rivals)])
    cells = [(where, each) for where, ours, rivals in cases for each in (ours, study.shortlist(where, rivals)[0])]
    study.measure("Times", cells)
    return [compare_times(study, key, *test) for key, test in tests.items()]


def profile_resnet50() -> Profile:
    """Return the layers of ResNet-50 on ImageNet's images, with times in proportion to their FLOPs."""
    data = (torch.zeros(2, 3, 224, 224), torch.zeros(2, dtype=torch.long))
    return make_profile(Task(resnet50, data, data, classification_loss), 1.0, 2.0)


def make_utilization_rows(study: Study) -> Iterator[ClaimRow]:
    """Compare the fraction of time that workers compute, which bounds the MFU. DDP hides more in a deep model."""
    profile: Any = profile_resnet50()
    link = Link(bandwidth=Link(bandwidth=1.0).all_reduce_time(profile[:, 0].sum(), WORKERS) / 1.5)

    seeds = study.protocol.measured_seeds
    runs = [
        [predict(profile, each.method, 1.0, 2.0, jitter=0.1, link=link, seed=seed) for seed in seeds]
        for each in (LAYUP, OVERLAPPED)
    ]
    mine, rival = (Sample(tuple(1 - run.waiting for run in each)) for each in runs)
    sent = [fmean(run.bytes_sent for run in each) / 1e6 for each in runs]  # Sending less would also avoid waiting.
    text = f"ResNet-50's layers, all-reduce 0.5 steps: LayUp (p = 1) computes {mine.mean:.0%}, DDP {rival.mean:.0%}"
    yield make_row(study, "utilization", "busy", f"{text} of the time", mine, rival, ("higher", "lower"), sent)


def _run_seeds(study: Study, title: str, trial: Trial) -> list[Outcome]:
    """Run a trial on the virtual clock with each measured seed."""
    options = {**trial.options, "batch_size": study.protocol.batch_size, "engine": "virtual", "evaluate_every": 10**9}
    trials = [replace(trial, options={**options, "seed": seed}) for seed in study.protocol.measured_seeds]
    return study.run(title, {title: trials})[title]


def make_drift_rows(study: Study) -> Iterator[ClaimRow]:
    """Compare the time average of drift with that of periodic averaging, at equal bytes.

    Per step, local SGD sends 2(n - 1) / (n H) models, and pairwise averaging 2p. Both average after their
    update. `ADPSGD` averages before it, so comparing with it would not isolate the effect of layer-wise exchange.
    """
    options = {"samples": study.protocol.samples // 4, "lr": 0.1}
    probability = (WORKERS - 1) / WORKERS / 2
    methods = (LayUp(WORKERS, probability=probability), LocalSGD(WORKERS, 2))
    runs = [_run_seeds(study, "Drift", Trial(get_task(SKEW), each, options)) for each in methods]
    mine, rival = (collect(each, lambda run: run.mean_drift) for each in runs)
    sent = [collect(each, lambda run: run.bytes_put / 1e6).mean for each in runs]
    text = f"equal bytes, lr 0.1: LayUp (p = {probability:g}) against LocalSGD with 2 local steps"
    yield make_row(study, "drift_periodic", "drift", text, rival, mine, ("less drift", "more drift"), sent)


def make_memory_rows(study: Study) -> Iterator[ClaimRow]:
    """Compare the peak memory of activations and gradients with that of Hogwild! with as many batches in flight."""
    options: dict[str, Any] = {"samples": 1024, "batch_size": 32, "evaluate_every": 10**9, "lr": 0.01}
    seeds = study.protocol.measured_seeds
    mine, rival = (
        Sample(tuple(footprint(get_task(), method, seed=seed, **options).together for seed in seeds))
        for method in (PDASGD(2, 4, slack=0), Hogwild(6, update="layer"))
    )
    text = f"activations and gradients of 6 batches: {PD_ASGD.name} against layer-wise Hogwild!"
    yield make_row(study, "memory", "memory", text, rival, mine, ("less memory", "more memory"))


def make_accuracy_rows(study: Study) -> Iterator[ClaimRow]:
    """Compare the accuracy after a long run with that of synchronous training with as many replicas and shards.

    Each side has its tuned optimizer, with cosine decay.
    """
    samples = round(study.protocol.samples * 100_000 / 25_600)  # Ten epochs with the default protocol.

    def measure(condition: Condition, contestant: Contestant) -> Sample:
        study.measure(contestant.name, [(condition, contestant)])
        best = study[condition, contestant].configuration
        options = {"samples": samples, "rule": best.rule, "schedule": Cosine(samples), "trace": False}
        runs = _run_seeds(study, "Accuracy", Trial(condition.task, best.method, options))
        return collect(runs, lambda run: run.score)

    for key, condition, ours, rival in (
        ("accuracy_layup", make_condition(), LAYUP, OVERLAPPED),
        ("accuracy_pd_asgd", make_condition(skew=0), PD_ASGD, Contestant("SGD", SGD())),
    ):
        mine, reference = measure(condition, ours), measure(condition, rival)
        name = _label(ours.name, study[condition, ours])
        text = f"{condition.name}, {samples / len(condition.task.train):.3g} epochs: {name} {mine.mean:.1%}"
        row = make_row(study, key, "accuracy", f"{text}, {rival.name} {reference.mean:.1%}", mine, reference)
        ratio = Ratio.of(mine, reference, study.protocol.seed_sets)
        threshold = 1 - ACCURACY_TOLERANCE / reference.mean
        verdict = f"over one point below {rival.name}" if ratio.is_below(threshold) else UNCONFIRMED
        verdict = f"within one point of {rival.name}" if ratio.is_above(threshold) else verdict
        yield replace(row, ratio=f"{ratio:.3f}", verdict=verdict, rival=rival.name)


def make_simulated_rows(study: Study) -> list[ClaimRow]:
    """Run all tests on the virtual clock, and return their rows."""
    makers = (make_time_rows, make_utilization_rows, make_drift_rows, make_memory_rows, make_accuracy_rows)
    return [row for make_rows in makers for row in make_rows(study)]
