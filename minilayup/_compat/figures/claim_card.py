"""Lesson 99: a chart of a claimed speedup, the ratio measured with each seed, the interval and the verdict."""

from __future__ import annotations

import html
import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import ClassVar

from matplotlib.figure import Figure as Canvas
from matplotlib.figure import SubFigure
from matplotlib.ticker import FixedLocator, NullLocator

from ...course.figures.verdict import VERDICT_TEXT, describe_verdict, interval, verdict
from ...course.resources import stored
from ...runtime.results import plotting
from ...runtime.results.table import Table
from .artists import add_marks, line, unzip
from .controls import Choice, Number, Prediction
from .figure import Data, Figure


@dataclass(frozen=True)
class Published:
    """A speedup claimed in a paper, as this course interprets it.

    The baseline method ``than`` takes ``times`` times as long as the method ``better`` to reach a target accuracy.
    """

    better: str
    than: str
    times: float
    source: str


PUBLISHED = {
    "LayUp 1.32 × SyncSGD": Published(
        "LayUp", "SyncSGD", 1.32, "arXiv 2410.05985 v4: up to about 32 % faster than synchronous training"
    ),
    "LayUp 1.27 × DiLoCo": Published(
        "LayUp",
        "DiLoCo",
        1.27,
        "arXiv 2410.05985 v4: up to about 27 % faster than comparable methods; that DiLoCo is one is our guess",
    ),
    "PD-ASGD 5.95 × SyncSGD": Published(
        "PD-ASGD 1F:3B",
        "SyncSGD",
        5.95,
        "arXiv 2410.05985 v3: up to 5.95 times faster than synchronous training, in the presence of delays",
    ),
    "PD-ASGD 2.14 × LAPSGD": Published(
        "PD-ASGD 1F:3B",
        "LAPSGD",
        2.14,
        "arXiv 2410.05985 v3: up to 2.14 times faster than comparable methods; LAPSGD was one in version 1",
    ),
    "Hogwild! 3.25 × SyncSGD": Published(
        "Hogwild!", "SyncSGD", 3.25, "lesson 02: so much more work is done without a barrier, one of four 4x slower"
    ),
    "by layer 1 × by block": Published(
        "Hogwild!, by layer", "Hogwild!", 1.0, "a guess after lesson 05: what is written earlier arrives earlier"
    ),
}


class ClaimCard(Figure):
    """A chart that tests a published speedup against stored runs, for a chosen data split and worker speeds."""

    title = "A claim card"
    finding = "One faster curve proves nothing: a claim holds only under conditions that can be stated."
    teaser: ClassVar[Data] = {"seeds": 2}  # Show only the seeds that the question already reveals.
    size = (7.2, 3.3)

    def __init__(self) -> None:
        self._costs = stored("lesson99")["needed"]
        conditions = list(self._costs["SyncSGD"])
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
        """Compute the figure's data by testing a published speedup against stored runs.

        Returns:
            The speedup measured with each seed, the confidence interval of their geometric mean and the verdict on the
            claim.
        """
        published = PUBLISHED[claim]
        baseline_costs = self._costs[published.than][condition][metric][: int(seeds)]
        candidate_costs = self._costs[published.better][condition][metric][: int(seeds)]
        pairs = zip(baseline_costs, candidate_costs)
        ratios = [None if than is None or better is None else than / better for than, better in pairs]
        labels = make_labels(published.better, published.than, condition, metric)
        return {
            **labels,
            **summarize_ratios(ratios, published.times),
            "seeds": list(range(int(seeds))),
            "source": published.source,
        }

    def draw(self, canvas: SubFigure) -> None:
        """Create the matplotlib artists that show the claimed and measured speedups."""
        self._artists = CardArtists(canvas)

    def update(self, data: Data) -> None:
        """Update the chart of claimed and measured speedups with ``data``."""
        self._artists.update(data)

    def read(self, data: Data) -> str:
        """Describe the comparison, the claimed and measured speedups, and the verdict."""
        return f"{data['axis']}; {data['condition']}. {data['words']}"

    def table(self) -> Table:
        """Return a table of the speedup measured with each seed."""
        data = self.data()
        rows = [
            [str(seed), "never" if ratio is None else f"{ratio:.2f}"]
            for seed, ratio in zip(data["seeds"], data["ratios"])
        ]
        title = f"{data['axis']}; {data['condition']}"
        return Table(title, ["seed", "times"], rows, [data["words"], f"The claim: {data['source']}."])


def make_labels(better: str, than: str, condition: str, metric: str) -> Data:
    """Return the title, axis label and experimental condition for a `ClaimCard` chart."""
    return {
        "condition": condition,
        "title": f"{better} against {than}: {condition}",
        "axis": f"{than}'s {metric} to the target over {better}'s",
    }


def summarize_ratios(ratios: Sequence[float | None], times: float) -> Data:
    """Compare per-seed speedups with the claimed speedup ``times``, and return the data for a `ClaimCard`.

    A speedup is None if a run missed the target accuracy. In that case, or with only one seed, the confidence interval
    is an empty list.
    """
    reached = [ratio for ratio in ratios if ratio is not None]
    has_interval = len(reached) == len(ratios) > 1
    return {
        "ratios": list(ratios),
        "times": times,
        "interval": list(interval(reached)) if has_interval else [],
        "verdict": verdict(ratios, times),
        "words": describe_verdict(ratios, times),
    }


def render_card(data: Data, caption: str) -> str:
    """Render a `ClaimCard` chart as an HTML ``<figure>``. See `CardArtists.update` for the contents of ``data``."""
    with plotting.use_style():
        canvas = plotting.canvas(*ClaimCard.size)
        CardArtists(canvas).update(data)
    svg = plotting.render(canvas, caption, "Card")
    return f"<figure>{svg}<figcaption>{html.escape(caption)}</figcaption></figure>"


class CardArtists:
    """The matplotlib artists of a `ClaimCard`: a point per seed, the confidence interval, and a text summary."""

    def __init__(self, canvas: SubFigure | Canvas) -> None:
        axes = canvas.add_axes((0.1, 0.15, 0.64, 0.73))
        self._axes = axes
        axes.set_xscale("log")
        axes.xaxis.set_major_locator(FixedLocator([0.25, 0.35, 0.5, 0.7, 1, 1.4, 2, 3, 4, 6, 8, 12, 16]))
        axes.xaxis.set_minor_locator(NullLocator())
        axes.xaxis.set_major_formatter("{x:g}")

        axes.axvline(1, color=plotting.COLORS[4], linewidth=0.8)
        self._claimed = axes.axvline(1, color=plotting.COLORS[1], linestyle="--")
        self._claimed_label = axes.text(1, 0, "claimed", va="bottom")
        self._dots = line(axes, 0, linestyle="")
        self._missing_labels = [axes.text(0, 0, "never arrived", va="center", visible=False) for _ in range(8)]
        self._span = add_marks(axes, color=2, linewidth=2, marker="|", markersize=12)
        self._mean = add_marks(axes, "D", color=2, markersize=8)
        self._summary = [canvas.text(0.78, y, "", va="top") for y in (0.86, 0.68, 0.5, 0.32)]

    def update(self, data: Data) -> None:
        """Update the artists. ``data`` holds ``"seeds"`` and the entries of `make_labels` and `summarize_ratios`."""
        axes = self._axes
        ratios = data["ratios"]
        times = data["times"]
        span = data["interval"]
        ys = [row * min(1.0, 8 / len(ratios)) for row in range(len(ratios))]
        reached = [(ratio, y) for y, ratio in zip(ys, ratios) if ratio is not None]
        interval_y = ys[-1] + 1.3

        self._dots.set_data(unzip(reached))
        self._span.set_data(span[1:], [interval_y] * len(span[1:]))
        self._mean.set_data(span[:1], [interval_y] * len(span[:1]))
        self._claimed.set_xdata([times, times])

        xs = [1.0, times, *(ratio for ratio, _ in reached), *span]
        low = min(xs) / 1.25
        high = max(xs) * 1.25
        axes.set(xlim=(low, high), ylim=(interval_y + 0.7, -1.3), title=data["title"])
        axes.set_xlabel(data["axis"])
        self._claimed_label.set(position=(times * (high / low) ** 0.01, -0.6))

        rows = range(0, len(ratios), math.ceil(len(ratios) / 8))  # At most eight labels fit.
        labels = [f"seed {data['seeds'][row]}" for row in rows]
        axes.set_yticks([*(ys[row] for row in rows), interval_y], [*labels, "together"])
        missing = [y for y, ratio in zip(ys, ratios) if ratio is None]
        for text, y in zip_longest(self._missing_labels, missing[: len(self._missing_labels)]):
            text.set(visible=y is not None, position=(low * (high / low) ** 0.02, y or 0))

        self._update_summary(data)

    def _update_summary(self, data: Data) -> None:
        ratios = data["ratios"]
        measured = "–"
        bounds = "none"
        if data["interval"]:
            mean, low, high = data["interval"]
            measured = f"{mean:.2f}"
            bounds = f"{low:.2f} to {high:.2f}"
        elif len(ratios) == 1 and ratios[0] is not None:
            measured = f"{ratios[0]:.2f}"

        texts = [
            f"Claimed\n{data['times']:g} or more",
            f"Measured\n{measured}",
            f"95 % interval\n{bounds}",
            f"Verdict\n{VERDICT_TEXT[data['verdict']].replace(' in this setting', ' here')}",
        ]
        for label, text in zip(self._summary, texts):
            label.set_text(text)
        self._summary[-1].set_fontweight("bold")
