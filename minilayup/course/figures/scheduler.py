"""Lesson 03: a game.  The reader is the scheduler, lets two threads make their moves, and has three goals."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import SubFigure
from matplotlib.ticker import FixedLocator

from ...errors import choose
from ...runtime.results import plotting as picture
from ...runtime.results.table import Table
from .controls import Choice, Moves, Number
from .figure import Data, Figure, Prediction

START, ETA = 64.0, 0.25  # the shared number, and the learning rate; the loss is w²/2, so the gradient is w
STEPS = ("read", "compute", "write")
WRITES = ("add in place", "store a copy")
MOST = 18  # moves: three updates of each thread
GOALS: dict[
    str, Callable[[int, int, int], bool]
] = {  # what the reader tries to bring about: (lost, stale) of so many written updates -> whether it is done
    "Lose an update": lambda written, lost, stale: lost > 0,
    "Lose 4 of 6": lambda written, lost, stale: written == 6 and lost >= 4,
    "Lose none, though 5 of 6 are stale": lambda written, lost, stale: written == 6 and lost == 0 and stale == 5,
}


class Step(NamedTuple):
    """One micro-step of one thread, and how things are after it.

    update: which update it belongs to, such as "A1".  version: writes that the shared number has taken.  read: the
    version that this update has read.  staleness: of a write, -1 for other steps.  kept: the updates that w contains.
    """

    thread: str
    kind: str
    update: str
    w: float
    version: int
    read: int
    staleness: int
    kept: frozenset[str]


def interleave(moves: str, write: str) -> list[Step]:
    """Threads A and B share one number w; each letter of ``moves`` is the next micro-step of that thread.

    Args:
        moves: such as "ABABAB".
        write: "add in place": w becomes w - ETA * gradient.  "store a copy": w becomes what was read - ETA * gradient.
    """
    choose("write", write, WRITES)
    w, version, kept = START, 0, frozenset[str]()
    taken = {"A": 0, "B": 0}
    own: dict[str, Any] = {}  # of each thread: what it has read, the version of that, and the updates in it
    steps = []
    for thread in moves:
        kind = STEPS[taken[thread] % 3]
        update = f"{thread}{taken[thread] // 3 + 1}"
        taken[thread] += 1
        staleness = -1
        if kind == "read":
            own[thread] = w, version, kept
        copy, read, kept_then = own[thread]
        if kind == "write":
            staleness = version - read
            base, before = (w, kept) if write == "add in place" else (copy, kept_then)
            w, version, kept = base - ETA * copy, version + 1, before | {update}
        steps.append(Step(thread, kind, update, w, version, read, staleness, kept))
    return steps


class Scheduler(Figure):
    """Two threads and one number: which updates are stale, which are lost, and three goals for who lets them run."""

    title = "You are the scheduler"
    finding = "How an update is written decides whether a late one erases others; staleness depends on the order alone."
    teaser: ClassVar[Data] = {"write": WRITES[1], "moves": "ABAB"}  # both hold a copy, and nobody has written
    size = (7.2, 3.3)

    def __init__(self) -> None:
        super().__init__(
            {
                "write": Choice("Each thread writes by", WRITES, WRITES[1]),
                "moves": Moves("Moves", {"A": "Thread A: next move", "B": "Thread B: next move"}, "", MOST),
            },
            Prediction(
                "Threads A and B share w, without a lock. An update takes three moves: read w; compute a step from it; "
                "write, by w -= step. They take turns, a move each, until each has made three updates. How many of the "
                "six updates are missing from w?",
                Number("Missing", 0, 6, 1, 3, "updates"),
                {"write": WRITES[0], "moves": "AB" * 9},
                lambda data: data["lost"],
            ),
        )

    def model(self, *, write: str, moves: str) -> Data:
        """What the moves lead to."""
        steps = interleave(moves, write)
        writes = [step for step in steps if step.kind == "write"]
        kept = steps[-1].kept if steps else frozenset()
        counts = len(writes), len(writes) - len(kept), sum(step.staleness > 0 for step in writes)
        return {
            "thread": [step.thread for step in steps],
            "kind": [step.kind for step in steps],
            "update": [step.update for step in steps],
            "w": [step.w for step in steps],
            "read": [step.read for step in steps],
            "staleness": [step.staleness for step in steps],
            **dict(zip(("written", "lost", "stale"), counts)),
            "lost_updates": [step.update for step in writes if step.update not in kept],
            "final": steps[-1].w if steps else START,
            "in_turn": START * (1 - ETA) ** len(writes),
            "goals": [reached(*counts) for reached in GOALS.values()],
        }

    @property
    def _playing(self) -> bool:
        """Whether there are goals: they would answer the question, and a picture without controls reaches none."""
        return self.predicted is not None

    def draw(self, canvas: SubFigure) -> None:
        """The goals, both threads' lanes, and the number below them."""
        self._asked = canvas.text(0.01, 0.93, "", fontweight="bold")
        self._goals = [canvas.text(x, 0.93, "") for x in (0.14, 0.36, 0.54)]
        self._draw_lanes(canvas.add_axes((0.06, 0.37, 0.915, 0.49)))
        self._draw_values(canvas.add_axes((0.06, 0.09, 0.915, 0.21)))

    def _draw_lanes(self, axes: Axes) -> None:
        """A window from read to write for each update, and dotted lines from each write into the other lane."""
        axes.set(xlim=(0.3, MOST + 0.7), ylim=(-1.05, 1.7))
        axes.axis("off")
        for row, thread in enumerate("BA"):
            axes.text(-0.2, row, thread, ha="right", va="center")
        self._reach = [axes.plot([], [], ":", color=picture.COLOURS[k], linewidth=1.5)[0] for k in (0, 1)]
        self._windows = [picture.Bars(axes, k, height=0.44, hollow=True) for k in (0, 1)]
        self._marks = {
            (thread, kind): axes.plot([], [], marker, color=picture.COLOURS[k], markersize=size)[0]
            for k, thread in enumerate("AB")
            for kind, marker, size in (("read", "o", 6), ("compute", ".", 4), ("write", "s", 7))
        }
        self._crosses = axes.plot([], [], "x", color=picture.INK, markersize=14, markeredgewidth=2)[0]
        self._notes = [axes.text(0, 0, "", ha="center", va="center", fontsize=9) for _ in range(MOST)]
        for x, words in (
            (0.3, "● reads, keeps a copy"), (5.0, "∙ computes"), (7.3, "■ writes"), (9.2, "✕ is lost"),
            (11.1, "τ1 is stale: 1 write came between"),
        ):  # fmt: skip
            axes.text(x, -0.98, words, fontsize=9)

    def _draw_values(self, axes: Axes) -> None:
        """w after each step, beside what it would be had the same updates come in turn."""
        axes.set(xlim=(0.3, MOST + 0.7), ylim=(0, 88), yticks=[0, 32, 64])
        axes.xaxis.set_major_locator(FixedLocator([1, 6, 12, 18]))
        self._in_turn = axes.plot([], [], color=picture.COLOURS[4], linestyle="--", drawstyle="steps-post")[0]
        self._w = axes.plot([], [], color=picture.COLOURS[2], drawstyle="steps-post", linewidth=2)[0]
        self._dots = [axes.plot([], [], "s", color=picture.COLOURS[k], markersize=6)[0] for k in (0, 1)]
        self._values = [axes.text(0, 0, "", fontsize=9) for _ in range(MOST // 3)]
        axes.text(
            MOST + 0.7, 72, "the shared number w (dashed: had they come one after the other)", ha="right", fontsize=9
        )

    def update(self, data: Data) -> None:
        """Set the marks."""
        self._asked.set_text("Your goals:" if self._playing else "")
        for k, (label, goal, done) in enumerate(zip(self._goals, GOALS, data["goals"]), 1):
            words = f"{'✓' if done else k} {goal}" if self._playing else ""
            label.set(text=words, fontweight="bold" if done else "normal")
        threads, kinds, count = data["thread"], data["kind"], len(data["thread"])
        for (thread, kind), marks in self._marks.items():
            at = [x for x in range(count) if (threads[x], kinds[x]) == (thread, kind)]
            marks.set_data([x + 1 for x in at], ["BA".index(thread)] * len(at))
        for k, thread in enumerate("AB"):
            own = [x + 1 for x in range(count) if threads[x] == thread]
            starts = own[::3]
            closes = [own[min(i + 2, len(own) - 1)] for i in range(0, len(own), 3)]
            self._windows[k].set([1 - k] * len(starts), [x - 0.4 for x in starts], [x + 0.4 for x in closes])
        lost = [x for x in range(count) if kinds[x] == "write" and data["update"][x] in data["lost_updates"]]
        self._crosses.set_data([x + 1 for x in lost], ["BA".index(threads[x]) for x in lost])
        for x, note in enumerate(self._notes):
            words, height = "", 0.0
            if x < count and kinds[x] != "compute":
                words = f"{data['w'][x]:.2g}" if kinds[x] == "read" else f"τ{data['staleness'][x]}"
                height = 1.45 if threads[x] == "A" else -0.45
            stale = x < count and data["staleness"][x] > 0
            note.set(position=(x + 1, height), text=words, fontweight="bold" if stale else "normal")
        for k, thread in enumerate("AB"):
            at = [x + 1 for x in range(count) if (threads[x], kinds[x]) == (thread, "write")]
            start, end = (1.22, -0.22) if thread == "A" else (-0.22, 1.22)
            self._reach[k].set_data(*picture.segments(((x, start), (x, end)) for x in at))
        writes = [x for x in range(count) if kinds[x] == "write"]
        ends = [*range(count + 1), MOST + 0.7]
        self._w.set_data(ends, [START, *data["w"], data["final"]])
        turns = [START * (1 - ETA) ** sum(x < t for x in writes) for t in range(count + 1)]
        self._in_turn.set_data(ends, [*turns, turns[-1]])
        for k, thread in enumerate("AB"):
            at = [x for x in writes if threads[x] == thread]
            self._dots[k].set_data([x + 1 for x in at], [data["w"][x] for x in at])
        for k, label in enumerate(self._values):
            words, place = "", (0.0, 0.0)
            if k < len(writes):
                x = writes[k]
                words, place = (
                    f"{data['w'][x]:.2g}",
                    (x + 1.3, data["w"][x] + (4 if data["w"][x] >= turns[x + 1] or data["w"][x] < 20 else -12)),
                )
            label.set(position=place, text=words)

    def read(self, data: Data) -> str:
        """What the moves have done to w, and which goals are reached."""
        reached = [str(k) for k, done in enumerate(data["goals"], 1) if done]
        goals = f" Reached: goal {' and '.join(reached)}." if reached and self._playing else ""
        return (
            f"{data['written']} updates are written ({self.controls['write'].value}): {data['stale']} stale, "
            f"{data['lost']} lost. w is {data['final']:.4g}; one after the other, it would be {data['in_turn']:.4g}."
            f"{goals}"
        )

    def table(self) -> Table:
        """The moves, a row for each."""
        data = self.data()
        rows = [
            [
                str(x + 1), thread, kind, update, f"v{read}" if kind == "read" else "",
                str(staleness) if kind == "write" else "", f"{w:.4g}",
            ]
            for x, (thread, kind, update, read, staleness, w) in enumerate(
                zip(*(data[key] for key in ("thread", "kind", "update", "read", "staleness", "w")))
            )
        ]  # fmt: skip
        start = [["0", "", "", "", "", "", f"{START:g}"]]
        columns = ["move", "thread", "does", "update", "reads", "staleness", "w after it"]
        return Table(f"Each update: w − {ETA:g} × gradient; {self.controls['write'].value}", columns, start + rows)
