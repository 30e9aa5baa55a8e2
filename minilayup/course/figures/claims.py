"""A claim is written down first; then runs that nobody has seen judge it.

>>> register = Register()
>>> claim = register.write(Claim("LayUp", "SyncSGD", times=1.32, condition="IID, one 4x slower", seeds=range(8, 13)))
>>> print(register.judge(claim))

The methods, conditions and learning rates are those of `minilayup.experiments.baselines`, on the virtual clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from ...errors import ArgumentError, choose, number
from ...experiments import baselines
from ...experiments.compare import trial
from ...experiments.comparison import Comparison
from ...methods import Method
from ...rules import SGD
from ...runtime.engines.preflight import check_seeds
from ...runtime.results.result import Result
from ..stored import stored
from .claim_card import drawn
from .verdict import half_width, in_words, interval, verdict

__all__ = ["SEEN", "Card", "Claim", "Register", "half_width", "interval", "measure"]

METRICS = ("seconds", "samples")
SEEN = (*range(8), 100, 101)  # the figure and the tables show the first eight; the others chose the learning rates


@dataclass(frozen=True)
class Claim:
    """To the target ``than`` needs at least ``times`` times as many seconds, or samples, as ``better``.

    Args:
        better, than: two methods, as the tables of ``data/results/baselines.md`` name them.
        times: the threshold, above 0.
        condition: the data and the workers' speeds, as named there; or the title of a comparison of your own.
        seeds: how many (0, 1, …), or which.
        metric: "seconds" or "samples".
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
            raise ArgumentError(f"better and than are both {self.better!r}: a claim compares two methods")
        if len(set(self.seeds)) < len(self.seeds):
            raise ArgumentError(
                f"seeds={self.seeds}: one of them is there twice, and the same run again is no evidence"
            )

    def __str__(self) -> str:
        first, last = self.seeds[0], self.seeds[-1]
        in_a_row = len(self.seeds) > 2 and self.seeds == tuple(range(first, last + 1))
        seeds = f"{first} to {last}" if in_a_row else ", ".join(map(str, self.seeds))
        return (
            f"{self.than} needs at least {self.times:g} times as many {self.metric} to the target as {self.better} "
            f"({self.condition}; seeds {seeds})"
        )


# -- the judge ---------------------------------------------------------------------------------------------------------
@dataclass(frozen=True)
class Card:
    """A claim and what its runs say.  ratios: for each seed, what ``than`` needed over what ``better`` needed."""

    claim: Claim
    ratios: tuple[float | None, ...]

    @property
    def verdict(self) -> str:
        """One of `VERDICTS`."""
        return verdict(self.ratios, self.claim.times)

    def __str__(self) -> str:
        return f"{self.claim}.\n{in_words(self.ratios, self.claim.times)}"

    def _repr_html_(self) -> str:
        return drawn(self)


# -- the register ------------------------------------------------------------------------------------------------------
class Register:
    """Claims in the order in which they were written down.  It judges these alone, and only by runs nobody has seen."""

    def __init__(self) -> None:
        self.claims: list[Claim] = []
        self._seen: set[tuple[str, str, int]] = set()  # method, condition, seed

    def write(self, claim: Claim) -> Claim:
        """Write a claim down; it cannot be changed after that.

        Raises: `ArgumentError` when some of its runs have been seen.
        """
        seen = [seed for seed in claim.seeds if self._was_seen(claim, seed)]
        if seen:
            raise ArgumentError(
                f"runs with the seeds {', '.join(map(str, seen))} have been seen before this claim was written down, "
                "so they cannot judge it: take others"
            )
        self.claims.append(claim)
        return claim

    def judge(self, claim: Claim, race: Comparison | None = None) -> Card:
        """Make the runs that the claim names, and judge it by them.

        Args:
            race: a comparison of your own that has made them, with a target; its title is the claim's condition.

        Raises: `ArgumentError` for a claim that was not written down before, or not like this.
        """
        if claim not in self.claims:
            raise ArgumentError(f"this claim was not written down before its runs, so they cannot judge it: {claim}")
        ratios = measure(claim) if race is None else measure_own(claim, race)
        self._seen |= {(name, claim.condition, seed) for name in (claim.better, claim.than) for seed in claim.seeds}
        return Card(claim, ratios)

    def _was_seen(self, claim: Claim, seed: int) -> bool:
        shown = seed in SEEN and claim.condition in stored("baselines")["virtual"]["methods"]["SGD"]
        return shown or any((name, claim.condition, seed) in self._seen for name in (claim.better, claim.than))


def measure(claim: Claim) -> tuple[float | None, ...]:
    """Make a claim's runs on the virtual clock: the ratio for each seed, None where a run never arrives."""
    for name, method in (("better", claim.better), ("than", claim.than)):
        choose(name, method, methods())
    slow = conditions()[choose("condition", claim.condition, conditions())]["slow"]
    for method in (claim.better, claim.than):
        if slow and not slow.keys() & methods()[method].slowable():
            raise ArgumentError(f"nothing of {method} is slow under {claim.condition!r}, so it is no fair test")
    return _ratios(claim, lambda method, seed: needed(method, claim.condition, seed)[claim.metric])


def measure_own(claim: Claim, race: Comparison) -> tuple[float | None, ...]:
    """The same from a comparison of the reader's own."""
    if race.title != claim.condition:
        raise ArgumentError(f"the claim is about {claim.condition!r}, the comparison about {race.title!r}")
    if race.target is None:
        raise ArgumentError("the comparison has no target whose time could be compared: give target= to compare")
    runs: dict[str, dict[int, Result]] = {}
    for name, method in (("better", claim.better), ("than", claim.than)):
        runs[method] = {run.settings["seed"]: run for run in race.results[choose(name, method, race.results)]}
    missing = sorted({seed for own in runs.values() for seed in claim.seeds if seed not in own})
    if missing:
        raise ArgumentError(f"the claim names the seeds {claim.seeds}; not finished in the comparison: {missing}")
    target = race.target
    return _ratios(claim, lambda method, seed: runs[method][seed].to_target(target, claim.metric))


def _ratios(claim: Claim, needs: Callable[[str, int], float]) -> tuple[float | None, ...]:
    pairs = [(needs(claim.than, seed), needs(claim.better, seed)) for seed in claim.seeds]
    if any(0 in pair for pair in pairs):
        raise ArgumentError("a run was at the target before it had begun, so there is nothing to compare: aim higher")
    return tuple(than / better if math.isfinite(than + better) else None for than, better in pairs)


@lru_cache(maxsize=1)
def methods() -> dict[str, Method]:
    """The methods that a claim can name."""
    return baselines.contestants()


@lru_cache(maxsize=1)
def conditions() -> dict[str, dict[str, Any]]:
    """The conditions that it can name: {name: arguments of `train`}."""
    return baselines.conditions()


@lru_cache(maxsize=1024)
def needed(method: str, condition: str, seed: int) -> dict[str, float]:
    """What a run needs to the target, by `METRICS`; infinity if it never gets there.  Takes half a second."""
    where, lr = conditions()[condition], stored("baselines")["virtual"]["methods"][method][condition]["lr"]
    run = trial(
        where["task"], methods()[method], slow=where["slow"], samples=baselines.SAMPLES, batch_size=baselines.BATCH,
        evaluate_every=baselines.SAMPLES // 20, target=baselines.TARGET, rule=SGD(lr), seed=seed, engine="virtual",
        trace=False,
    ).run()  # fmt: skip
    return {x: run.to_target(baselines.TARGET, x) if isinstance(run, Result) else math.inf for x in METRICS}
