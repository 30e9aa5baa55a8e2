"""Lesson 99: a claim card.  What is claimed, what was measured with each seed, the interval, and the verdict."""

from __future__ import annotations

import html
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import TYPE_CHECKING, ClassVar

import matplotlib
from matplotlib.figure import Figure as Canvas
from matplotlib.figure import SubFigure
from matplotlib.ticker import FixedLocator, NullLocator

from ...runtime.results import plotting as picture
from ...runtime.results.table import Table
from ..stored import stored
from .controls import Choice, Number
from .figure import Data, Figure, Prediction
from .verdict import in_words, interval, verdict

if TYPE_CHECKING:
    from .claims import Card


@dataclass(frozen=True)
class Published:
    """Somebody's claim, as we read it: to the target ``than`` needs ``times`` times as long as ``better``."""

    better: str
    than: str
    times: float
    source: str


PUBLISHED = {
    "LayUp 1.32 × SyncSGD": Published(
        "LayUp", "SyncSGD", 1.32, "arXiv 2410.05985 v4: up to about 32 % faster than synchronous training"
    ),
    "LayUp 1.27 × DiLoCo": Published(
        "LayUp", "DiLoCo", 1.27,
        "arXiv 2410.05985 v4: up to about 27 % faster than comparable methods; that DiLoCo is one is our guess",
    ),
    "PD-ASGD 5.95 × SyncSGD": Published(
        "PD-ASGD 1F:3B", "SyncSGD", 5.95,
        "arXiv 2410.05985 v3: up to 5.95 times faster than synchronous training, in the presence of delays",
    ),
    "PD-ASGD 2.14 × LAPSGD": Published(
        "PD-ASGD 1F:3B", "LAPSGD", 2.14,
        "arXiv 2410.05985 v3: up to 2.14 times faster than comparable methods; LAPSGD was one in version 1",
    ),
    "Hogwild! 3.25 × SyncSGD": Published(
        "Hogwild!", "SyncSGD", 3.25, "lesson 02: so much more work is done without a barrier, one of four 4x slower"
    ),
    "by layer 1 × by block": Published(
        "Hogwild!, by layer", "Hogwild!", 1.0, "a guess after lesson 05: what is written earlier arrives earlier"
    ),
}  # fmt: skip


class ClaimCard(Figure):
    """A published claim, judged by the first of eight stored seeds, under one of six conditions."""

    title = "A claim card"
    finding = "One faster curve proves nothing: a claim holds only under conditions that can be stated."
    teaser: ClassVar[Data] = {"seeds": 2}  # as much as the question says
    size = (7.2, 3.3)

    def __init__(self) -> None:
        found = stored("lesson99")["needed"]
        self._needed = found
        conditions = list(found["SyncSGD"])
        super().__init__(
            {
                "claim": Choice("Claim", list(PUBLISHED), next(iter(PUBLISHED))),
                "condition": Choice("Condition", conditions, conditions[0]),
                "metric": Choice("Counted in", ["seconds", "samples"], "seconds"),
                "seeds": Number("Seeds", 1, 8, 1, 8),
            },
            Prediction(
                "Four equal workers. LayUp is said to be 1.32 times as fast as synchronous SGD, and with the first two "
                "seeds it is: 1.34 and 1.62 times. With how many of eight seeds is it at least 1.32 times as fast?",
                Number("Seeds with 1.32 or more", 0, 8, 1, 8),
                {"seeds": 8},
                lambda data: sum(ratio >= data["times"] for ratio in data["ratios"]),
            ),
        )

    def model(self, *, claim: str, condition: str, metric: str, seeds: float) -> Data:
        """The ratio of each seed, and what they say together."""
        said = PUBLISHED[claim]
        pairs = zip(*(self._needed[name][condition][metric][: int(seeds)] for name in (said.than, said.better)))
        ratios = [None if than is None or better is None else than / better for than, better in pairs]
        names = named(said.better, said.than, condition, metric)
        return {**names, **numbers(ratios, said.times), "seeds": list(range(int(seeds))), "source": said.source}

    def draw(self, canvas: SubFigure) -> None:
        """The card's artists."""
        self._marks = Marks(canvas)

    def update(self, data: Data) -> None:
        """Move them."""
        self._marks.update(data)

    def read(self, data: Data) -> str:
        """What is compared, what is claimed, what was measured, and the verdict."""
        return f"{data['axis']}; {data['condition']}. {data['words']}"

    def table(self) -> Table:
        """A row for each seed."""
        data = self.data()
        rows = [
            [str(seed), "never" if ratio is None else f"{ratio:.2f}"]
            for seed, ratio in zip(data["seeds"], data["ratios"])
        ]
        title = f"{data['axis']}; {data['condition']}"
        return Table(title, ["seed", "times"], rows, [data["words"], f"The claim: {data['source']}."])


def named(better: str, than: str, condition: str, metric: str) -> Data:
    """What a card compares, in words."""
    return {"condition": condition, "title": f"{better} against {than}: {condition}",
            "axis": f"{than}'s {metric} to the target over {better}'s"}  # fmt: skip


def numbers(ratios: Sequence[float | None], times: float) -> Data:
    """What a card shows of some ratios: the interval is empty where there is none."""
    there = [ratio for ratio in ratios if ratio is not None]
    whole = len(there) == len(ratios) > 1
    return {"ratios": list(ratios), "times": times, "interval": list(interval(there)) if whole else [],
            "verdict": verdict(ratios, times), "words": in_words(ratios, times)}  # fmt: skip


def drawn(card: Card) -> str:
    """The picture of a card from the reader's own runs, as an HTML ``<figure>``."""
    claim = card.claim
    names = named(claim.better, claim.than, claim.condition, claim.metric)
    data = {**names, **numbers(card.ratios, claim.times), "seeds": claim.seeds}
    with picture.DRAWING, matplotlib.rc_context(picture.STYLE):
        canvas = picture.canvas(*ClaimCard.size)
        Marks(canvas).update(data)
    words = html.escape(str(card))
    return f"<figure>{picture.render(canvas, str(card), 'Card')}<figcaption>{words}</figcaption></figure>"


class Marks:
    """The artists of a card: on the left a dot for each seed, their interval below, on the right the words."""

    def __init__(self, canvas: SubFigure | Canvas) -> None:
        axes = self._axes = canvas.add_axes((0.1, 0.15, 0.64, 0.73))
        axes.set_xscale("log")
        axes.xaxis.set_major_locator(FixedLocator([0.25, 0.35, 0.5, 0.7, 1, 1.4, 2, 3, 4, 6, 8, 12, 16]))
        axes.xaxis.set_minor_locator(NullLocator())
        axes.xaxis.set_major_formatter("{x:g}")
        self._same = axes.axvline(1, color=picture.COLOURS[4], linewidth=0.8)
        self._claimed = axes.axvline(1, color=picture.COLOURS[1], linestyle="--")
        self._claimed_label = axes.text(1, 0, "claimed", va="bottom")
        self._dots = picture.line(axes, 0, linestyle="")
        self._never = [axes.text(0, 0, "never arrived", va="center", visible=False) for _ in range(8)]
        self._span = axes.plot([], [], color=picture.COLOURS[2], linewidth=2, marker="|", markersize=12)[0]
        self._mean = axes.plot([], [], "D", color=picture.COLOURS[2], markersize=8)[0]
        self._words = [canvas.text(0.78, y, "", va="top") for y in (0.86, 0.68, 0.5, 0.32)]

    def update(self, data: Data) -> None:
        """Move them to these data, see `numbers`."""
        axes, ratios, times, span = self._axes, data["ratios"], data["times"], data["interval"]
        places = [row * min(1.0, 8 / len(ratios)) for row in range(len(ratios))]
        there = [(ratio, place) for place, ratio in zip(places, ratios) if ratio is not None]
        last = places[-1] + 1.3  # the row of the interval
        self._dots.set_data([ratio for ratio, _ in there], [place for _, place in there])
        self._span.set_data(span[1:], [last] * len(span[1:]))
        self._mean.set_data(span[:1], [last] * len(span[:1]))
        self._claimed.set_xdata([times, times])
        everything = [1.0, times, *(ratio for ratio, _ in there), *span]
        low, high = min(everything) / 1.25, max(everything) * 1.25
        axes.set(xlim=(low, high), ylim=(last + 0.7, -1.3), title=data["title"])
        axes.set_xlabel(data["axis"])
        self._claimed_label.set(position=(times * (high / low) ** 0.01, -0.6))
        rows = range(0, len(ratios), -(-len(ratios) // 8))  # at most eight labels
        labels = [f"seed {data['seeds'][row]}" for row in rows]
        axes.set_yticks([*(places[row] for row in rows), last], [*labels, "together"])
        missing = [place for place, ratio in zip(places, ratios) if ratio is None]
        for text, place in zip_longest(self._never, missing[: len(self._never)]):
            text.set(visible=place is not None, position=(low * (high / low) ** 0.02, place or 0))
        measured = f"{span[0]:.2f}" if span else f"{there[0][0]:.2f}" if len(ratios) == 1 and there else "–"
        between = f"{span[1]:.2f} to {span[2]:.2f}" if span else "none"
        for text, words in zip(
            self._words,
            (f"Claimed\n{times:g} or more", f"Measured\n{measured}", f"95 % interval\n{between}",
             f"Verdict\n{data['verdict']}"),
        ):  # fmt: skip
            text.set_text(words)
        self._words[-1].set_fontweight("bold")
