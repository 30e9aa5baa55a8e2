"""Lesson 11: what the bytes that replicas send buy, one dot a run.

All numbers are stored measurements on the virtual clock, ``data/results/lesson11.json``; the figure chooses among them.
"""

from __future__ import annotations

from typing import ClassVar

from matplotlib.figure import SubFigure

from ...runtime.results import plotting as picture
from ...runtime.results.table import Table
from ..stored import stored
from .controls import Choice, Number
from .figure import Data, Figure, Prediction

NAMES = {  # as the picture labels them, the colour and marker of their kind, how it is filled, where the label stands
    "sync": ("synchronous SGD", 0, "full", "right"),
    "local5": ("local SGD, 5 steps", 1, "full", "below"),
    "local20": ("local SGD, 20 steps", 1, "none", "above"),  # hollow: an exchange after one batch in 20
    "diloco20": ("DiLoCo, 20 steps", 3, "none", "right"),
    "layup": ("LayUp", 2, "full", "right"),
    "layup_push": ("LayUp, push-sum", 2, "bottom", "above"),  # half: a put that has no answer
    "layup_rare": ("LayUp, 1 batch in 20", 2, "none", "below"),
    "alone": ("no exchange", 4, "full", "above"),
}
FOR_CNN = {"local20": "right", "layup": "above"}  # where labels stand there, if elsewhere
ALIGNED = {"right": ("left", "center"), "above": ("center", "bottom"), "below": ("center", "top")}
CASES = {"GPT, 200 batches each": "gpt", "CNN, 200 batches each": "cnn", "CNN, 40 batches each": "cnn_early"}
TESTED = {"mean model": "all", "worker 0 alone": "worker0_all"}
LINEAR = 8.0  # megabytes up to which the axis is linear, so that nothing put has a place on it


class BytesAndPerplexity(Figure):
    """Bytes put against perplexity (of a CNN: against test error), and the mean of each method."""

    title = "What bytes buy"
    finding = (
        "Bytes buy perplexity, and the first ones buy most; a twentieth of synchronous SGD's is enough for a CNN after "
        "200 batches, and not for a GPT."
    )
    teaser: ClassVar[Data] = {"trained": "CNN, 200 batches each"}  # the question is about the GPT
    size = (7.2, 3.5)

    def __init__(self) -> None:
        self._stored = stored("lesson11")
        gpt = {name: row["mean"] for name, row in self._stored["gpt"].items()}
        super().__init__(
            {
                "trained": Choice("Four workers train a", list(CASES), next(iter(CASES))),
                "tested": Choice("Tested is the", list(TESTED), "mean model"),
            },
            Prediction(
                "Four workers train a small GPT, 200 batches each. If they exchange after every batch, its perplexity "
                f"(lower is better) is {gpt['sync']:.1f}; if they never do, {gpt['alone']:.1f}. What is it if they "
                "average their weights after every 20th batch?",
                Number("perplexity", 9.0, 14.0, 0.1, 14.0),
                {"trained": next(iter(CASES)), "tested": "mean model"},
                lambda data: round(data["means"][data["keys"].index("local20")], 1),
            ),
        )

    def model(self, *, trained: str, tested: str) -> Data:
        """Megabytes and scores of the stored runs: perplexities, or wrong answers in per cent."""
        rows, cnn = self._stored[CASES[trained]], trained.startswith("CNN")
        scores = [[value * (100 if cnn else 1) for value in row[TESTED[tested]]] for row in rows.values()]
        return {
            "keys": list(rows),
            "names": [NAMES[key][0] for key in rows],
            "trained": trained,
            "cnn": cnn,
            "tested": tested,
            "MB": [row["MB"] for row in rows.values()],
            "scores": scores,
            "means": [sum(own) / len(own) for own in scores],
            "lr": [row["lr"] for row in rows.values()],
            "drift": [row["drift"] for row in rows.values()],
            "table": None if cnn else self._stored["pairs_of_characters"],
        }

    def draw(self, canvas: SubFigure) -> None:
        """One axes: dots for the runs, a label for each method, a line for the table of pairs."""
        self._axes = canvas.add_axes((0.09, 0.155, 0.88, 0.76))
        self._axes.set_xscale("symlog", linthresh=LINEAR, linscale=0.6)
        self._axes.set(xlim=(-3.5, 1200), xlabel="megabytes that all workers have put (0, then logarithmic)")
        self._axes.set_xticks([0, 10, 30, 100, 200], ["0", "10", "30", "100", "200"])
        self._axes.minorticks_off()
        self._dots = [
            self._axes.plot([], [], picture.MARKERS[k], color=picture.COLOURS[k], markersize=6, fillstyle=filled)[0]
            for _, k, filled, _ in NAMES.values()
        ]
        self._labels = [self._axes.text(0, 0, name) for name, *_ in NAMES.values()]
        self._line = self._axes.plot([], [], color=picture.INK, linewidth=0.8, linestyle=(0, (4, 3)))[0]
        self._said = self._axes.text(0, 0, "a table of pairs of characters", va="bottom", ha="right")

    def update(self, data: Data) -> None:
        """Move dots and labels."""
        everything = [value for own in data["scores"] for value in own]
        low, high = min(everything), max(everything)
        room = 0.12 * (high - low)
        self._axes.set_ylim(low - room, high + room)
        what = "wrong in the test, %" if data["cnn"] else "perplexity"
        self._axes.set_ylabel(f"{what} (lower is better)")
        self._axes.set_title(f"{data['trained']}: {data['tested']}, three runs a method")
        shown = {key: (put, own) for key, put, own in zip(data["keys"], data["MB"], data["scores"])}
        for key, dots, label in zip(NAMES, self._dots, self._labels):
            put, own = shown.get(key, ([], []))
            dots.set_data(_side_by_side(put, own, room / 6), own)
            label.set_visible(key in shown)
            if key in shown:
                x, top = sum(put) / len(put), max(own)
                near = (others for more, others in shown.values() if 0.55 < (more[0] + 3) / (x + 3) < 1.8)
                beside = sorted(value for others in near for value in others)  # labels keep clear of these, too
                for value in beside:
                    top = value if top < value < top + room else top
                places = {"right": (_moved(x, 1.25), sum(own) / len(own)), "above": (x, top + room / 4),
                          "below": (x, beside[0] - room / 4)}  # fmt: skip
                side = FOR_CNN.get(key, NAMES[key][3]) if data["cnn"] else NAMES[key][3]
                label.set(position=places[side], ha=ALIGNED[side][0], va=ALIGNED[side][1])
        table = data["table"]
        seen = table is not None and low - room < table < high + room
        self._line.set_data(([-3.5, 1200], [table, table]) if seen else ([], []))
        self._said.set(visible=seen, position=(1150, table or 0))

    def read(self, data: Data) -> str:
        """What the best known methods put and reach, and what is reached without a byte."""
        cnn = data["cnn"]
        parts = [
            f"{mean:.1f}{' %' * cnn} with {name} ({sum(put) / len(put):.0f} MB)"
            for key, name, mean, put in zip(*(data[key] for key in ("keys", "names", "means", "MB")))
            if key in ("sync", "local20", "layup", "alone")
        ]
        return f"{data['trained']}, {data['tested']}: {'test error' if cnn else 'perplexity'} {', '.join(parts)}."

    def table(self) -> Table:
        """One row a method."""
        data = self.data()
        form = ".1f" if data["cnn"] else ".2f"
        rows = [
            [name, f"{lr:g}", f"{sum(put) / len(put):.1f}", f"{mean:{form}}", ", ".join(f"{v:{form}}" for v in own),
             f"{drift:.1e}"]
            for name, lr, put, mean, own, drift in zip(
                *(data[key] for key in ("names", "lr", "MB", "means", "scores", "drift"))
            )
        ]  # fmt: skip
        score = "wrong, %" if data["cnn"] else "perplexity"
        notes = ["Virtual clock, 4 workers, AdamW; each method at the best of four learning rates."]
        return Table(f"{data['trained']}, {data['tested']}", ["method", "lr", "MB put", score, "seeds", "drift"],
                     rows, notes)  # fmt: skip


def _moved(megabytes: float, factor: float) -> float:
    """A place to the right (factor > 1) or left of so many megabytes, about as far from them at 0 as at 200."""
    return factor * (megabytes + 3) - 3


def _side_by_side(put: list[float], own: list[float], near: float) -> list[float]:
    """Where a method's dots stand: one that would hide another is moved to its right."""
    return [
        _moved(megabytes, 1.1 ** sum(abs(other - own[k]) < near for other in own[:k]))
        for k, megabytes in enumerate(put)
    ]
