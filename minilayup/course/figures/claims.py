"""Preregistered claims: state a speedup first, then test it with seeds whose results you have not seen.

>>> register = Register()
>>> claim = register.write(Claim("LayUp", "SyncSGD", times=1.32, condition="IID, one 4x slower", seeds=range(8, 13)))
>>> print(register.judge(claim))

Runs use the virtual clock and the methods, conditions and learning rates of `minilayup.experiments.paper.baselines`.
"""

import math
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from matplotlib.figure import Figure as Canvas
from matplotlib.ticker import MaxNLocator, NullLocator

from ...display.plotting import COLORS
from ...errors import ArgumentError, choose, number
from ...experiments.compare import trial
from ...experiments.comparison import Comparison
from ...experiments.paper import baselines
from ...methods import Method
from ...rules import SGD
from ...trainer.checks.preflight import check_seeds
from ...trainer.results.result import Result
from ..chart import Chart, open_canvas
from ..resources import stored
from .verdict import VERDICT_TEXT, describe_verdict, half_width, interval, verdict

__all__ = ["SEEN", "Card", "Claim", "Register", "half_width", "interval", "measure"]

METRICS = ("seconds", "samples")
SEEN = (*range(8), 100, 101)  # The lessons show seeds 0 to 7. Seeds 100 and 101 tuned the learning rates.
MAX_SEED_LABELS = 8


@dataclass(frozen=True)
class Claim:
    """A claim that ``than`` needs at least ``times`` times the seconds or samples of ``better`` to a target accuracy.

    Args:
        better: The method claimed to be faster, named as in ``data/results/baselines.md``.
        than: The method it is compared with.
        times: The claimed minimum ratio. Must be positive.
        condition: The data split and worker speeds, named as in ``baselines.md``, or the title of your own comparison.
        seeds: A number of seeds, counted from 0, or a sequence of seeds.
        metric: ``"seconds"`` or ``"samples"``.
    """

    better: str
    than: str
    times: float
    condition: str
    seeds: Any
    metric: str = "seconds"

    def __post_init__(self) -> None:
        number("times", self.times, 0, open_low=True)
        choose("metric", self.metric, METRICS)
        object.__setattr__(self, "seeds", check_seeds(self.seeds))

        if self.better == self.than:
            raise ArgumentError(f"better= and than= are both {self.better!r}. Pass two different methods.")
        if len(set(self.seeds)) < len(self.seeds):
            raise ArgumentError(
                f"seeds={self.seeds} contains duplicates, and a repeated run adds no evidence. Pass distinct seeds."
            )

    def __str__(self) -> str:
        first = self.seeds[0]
        last = self.seeds[-1]
        is_consecutive = len(self.seeds) > 2 and self.seeds == tuple(range(first, last + 1))
        seeds = f"{first} to {last}" if is_consecutive else ", ".join(map(str, self.seeds))
        return (
            f"{self.than} needs at least {self.times:g} times as many {self.metric} to the target as {self.better} "
            f"({self.condition}; seeds {seeds})"
        )


@dataclass(frozen=True, repr=False)
class Card:
    """The result of testing a `Claim`.

    Attributes:
        claim: The tested claim.
        ratios: Per seed, the speedup of ``claim.better`` over ``claim.than``, or None if a run missed the target
            score.
    """

    claim: Claim
    ratios: tuple[float | None, ...]

    @property
    def verdict(self) -> str:
        """The verdict's identifier: ``"holds"``, ``"does not hold"`` or ``"cannot be told"``.

        It applies only to the claim's condition. Printing the card words it as "reached in this setting", "not reached
        in this setting" or "inconclusive".
        """
        return verdict(self.ratios, self.claim.times)

    def __repr__(self) -> str:
        return f"{self.claim}.\n{describe_verdict(self.ratios, self.claim.times)}"

    def chart(self) -> Chart:
        """Return a chart of each seed's speedup, their confidence interval and the claimed speedup."""
        with open_canvas(3.4) as canvas:
            _draw_card(canvas, self)
        description = f"The speedup of {self.claim.better} over {self.claim.than} with each seed, and their mean."
        return Chart(canvas, description, caption=str(self))

    def _repr_html_(self) -> str:
        return self.chart()._repr_html_()

    def _repr_png_(self) -> bytes:
        return self.chart().png


def _draw_card(canvas: Canvas, card: Card) -> None:
    claim = card.claim
    per_seed, summary = canvas.subplots(2, 1, sharex=True, height_ratios=[6, 1])
    per_seed.set_title(f"{claim.condition}: {VERDICT_TEXT[card.verdict]}", parse_math=False)

    reached = {row: ratio for row, ratio in enumerate(card.ratios) if ratio is not None}
    ratios = list(reached.values())
    per_seed.plot(ratios, list(reached), "o", color=COLORS[0], markersize=6 if len(card.ratios) <= 16 else 3)
    for row in set(range(len(card.ratios))) - reached.keys():
        per_seed.text(0.01, row, "missed the target", va="center", transform=per_seed.get_yaxis_transform())
    labeled_rows = range(0, len(claim.seeds), math.ceil(len(claim.seeds) / MAX_SEED_LABELS))
    per_seed.set_yticks(labeled_rows, [f"seed {claim.seeds[row]}" for row in labeled_rows])
    margin = 0.5 + 0.03 * len(card.ratios)
    per_seed.set_ylim(len(card.ratios) - 1 + margin, -margin)

    shown = [1.0, claim.times, *ratios]
    if len(ratios) == len(card.ratios) > 1:
        mean, low, high = interval(ratios)
        summary.errorbar(mean, 0, xerr=[[mean - low], [high - mean]], fmt="D", color=COLORS[2], capsize=5)
        shown += [low, high]
    summary.set_yticks([0], ["mean and\n95% interval"])
    summary.set_ylim(-1, 1)

    for axes in (per_seed, summary):
        axes.axvline(1, color=COLORS[4], linewidth=0.8, label="equally fast")
        axes.axvline(claim.times, color=COLORS[1], linestyle="--", label=f"claimed: at least {claim.times:g}")
    canvas.legend(*per_seed.get_legend_handles_labels(), loc="outside lower center", ncols=2)

    summary.set_xscale("log", base=2)
    summary.set_xlim(min(shown) / 1.15, max(shown) * 1.15)
    if max(shown) / min(shown) < 8:  # Powers of two would leave too few ticks.
        summary.xaxis.set_major_locator(MaxNLocator(7, steps=[1, 2.5, 5, 10]))
    summary.xaxis.set_minor_locator(NullLocator())
    summary.xaxis.set_major_formatter("{x:g}")
    summary.set_xlabel(
        f"Speedup of {claim.better} over {claim.than}, in {claim.metric} to the target", parse_math=False
    )


# The claim that lesson 99 registers and then tests, in its full and its short version. It is older than its results.
_EXAMPLES = [Claim("LayUp", "SyncSGD", 1.32, "IID, one 4x slower", range(8, stop)) for stop in (13, 11)]


class Register:
    """An ordered record of speedup claims, which ensures that each claim is registered before its runs are seen.

    A seed is fresh for a claim unless it is in `SEEN`, or lesson 99 or this register has shown its result for the
    claim's two methods and condition. The check of exercise 99.2 applies the same rule.
    """

    def __init__(self) -> None:
        self.claims: list[Claim] = []
        # (methods, condition, seeds)
        self._seen: list[tuple[Collection[str], str, Collection[int]]] = [
            (("LayUp", "SyncSGD"), "IID, one 4x slower", range(8, 13)),
            (("LayUp", "SyncSGD"), "IID, equal", range(73_100, 73_164)),
        ]

    def write(self, claim: Claim) -> Claim:
        """Register a `Claim`, which cannot be changed afterward, and return it. Writing it again has no effect.

        Raises:
            ArgumentError: If the claim is new, and the results of any of its seeds have already been seen.
        """
        if claim in self.claims:
            return claim
        if claim not in _EXAMPLES and (seen := self._find_seen_seeds(claim)):
            raise ArgumentError(
                f"The results of seeds {', '.join(map(str, seen))} have already been seen, so they cannot test a new "
                "claim. Choose other seeds."
            )
        self.claims.append(claim)
        return claim

    def judge(self, claim: Claim, race: Comparison | None = None) -> Card:
        """Test a registered claim by running both of its methods with each seed.

        Args:
            claim: A claim previously passed to `write`.
            race: Your own comparison, to use instead of new runs. It needs a target score, and its title must equal the
                claim's condition.

        Raises:
            ArgumentError: If this exact claim is not registered.
        """
        if claim not in self.claims:
            raise ArgumentError(f"This claim is not registered: {claim}. Pass it to write() before running it.")

        ratios = measure(claim) if race is None else measure_comparison(claim, race)
        self._seen.append((race.results if race else (claim.better, claim.than), claim.condition, claim.seeds))
        return Card(claim, ratios)

    def _find_seen_seeds(self, claim: Claim) -> list[int]:
        seen = set(SEEN if claim.condition in stored("baselines")["virtual"]["methods"]["SGD"] else ())
        for names, condition, seeds in self._seen:
            if claim.better in names and claim.than in names and claim.condition == condition:
                seen.update(seeds)
        return sorted(seen.intersection(claim.seeds))


def measure(claim: Claim) -> tuple[float | None, ...]:
    """Simulate both methods of a `Claim`. Return each seed's speedup, or None if a run missed the target accuracy."""
    pair = _choose_methods(claim, methods())
    slow = conditions()[choose("condition", claim.condition, conditions())]["slow"]
    for method in pair:
        if slow and not slow.keys() & methods()[method].slowable():
            raise ArgumentError(
                f"condition={claim.condition!r} slows down no worker of {method}, so the comparison is unfair. "
                "Choose another method or condition."
            )
    return _compute_ratios(claim, lambda method, seed: needed(method, claim.condition, seed)[claim.metric])


def measure_comparison(claim: Claim, race: Comparison) -> tuple[float | None, ...]:
    """Return the measured speedup for each seed of a `Claim`, from the runs of an existing `Comparison`."""
    if race.title != claim.condition:
        raise ArgumentError(
            f"The claim has condition={claim.condition!r}, but the comparison has title={race.title!r}. "
            "Pass the comparison that the claim is about."
        )
    if race.target is None:
        raise ArgumentError("The comparison has no target, so there is no time to target. Pass target= to compare().")

    pair = _choose_methods(claim, race.results)
    costs = {
        (method, run.settings["seed"]): run.to_target(race.target, claim.metric)
        for method in pair
        for run in race.results[method]
    }
    if missing := sorted({seed for method in pair for seed in claim.seeds if (method, seed) not in costs}):
        raise ArgumentError(f"The comparison lacks finished runs for seeds {missing}. Run it with seeds={claim.seeds}.")

    if any(map(race.has_upper_bound, pair)):
        raise ArgumentError("A run met the target too early to be timed. Choose a harder target.")

    return _compute_ratios(claim, lambda method, seed: costs[method, seed])


def _choose_methods(claim: Claim, names: Collection[str]) -> tuple[str, str]:
    """Check that both methods of a claim are among ``names``, and return them."""
    return choose("better", claim.better, names), choose("than", claim.than, names)


def _compute_ratios(claim: Claim, get_cost: Callable[[str, int], float]) -> tuple[float | None, ...]:
    pairs = [(get_cost(claim.than, seed), get_cost(claim.better, seed)) for seed in claim.seeds]
    return tuple(than / better if math.isfinite(than + better) else None for than, better in pairs)


@lru_cache(maxsize=1)
def methods() -> dict[str, Method]:
    """Return the training methods that a `Claim` can compare, by name."""
    return baselines.contestants()


@lru_cache(maxsize=1)
def conditions() -> dict[str, dict[str, Any]]:
    """Return the `train` arguments of each condition (data split and worker speeds) that a `Claim` can use, by name."""
    return baselines.conditions()


@lru_cache(maxsize=1024)
def needed(method: str, condition: str, seed: int) -> dict[str, float]:
    """Run one method and return the seconds and samples to the target accuracy, or infinity if it is never reached.

    An uncached call takes about half a second.
    """
    lr = stored("baselines")["virtual"]["methods"][method][condition]["lr"]
    run = trial(
        method=methods()[method],
        **conditions()[condition],
        samples=baselines.SAMPLES,
        batch_size=baselines.BATCH,
        evaluate_every=baselines.SAMPLES // 20,
        target=baselines.TARGET,
        rule=SGD(lr),
        seed=seed,
        engine="virtual",
        trace=False,
    ).run()
    return {
        metric: run.to_target(baselines.TARGET, metric) if isinstance(run, Result) else math.inf for metric in METRICS
    }
