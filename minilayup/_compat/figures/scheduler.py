"""Lesson 03: a game in which the reader interleaves two threads to produce stale and lost updates."""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar

from matplotlib.axes import Axes
from matplotlib.figure import SubFigure
from matplotlib.ticker import FixedLocator

from ...course.figures.interleaving import ETA, START, WRITES, interleave
from ...runtime.results.table import Table
from .artists import Bars, add_marks, segments
from .controls import Choice, Moves, Number, Prediction
from .figure import Data, Figure, to_columns

STEPS = ("read", "compute", "write")
MAX_MOVES = 18  # Enough for three updates per thread.
# Each goal is a predicate on the numbers of written, lost and stale updates.
GOALS: dict[str, Callable[[int, int, int], bool]] = {
    "Lose an update": lambda written, lost, stale: lost > 0,
    "Lose 4 of 6": lambda written, lost, stale: written == 6 and lost >= 4,
    "Lose none, though 5 of 6 are stale": lambda written, lost, stale: written == 6 and lost == 0 and stale == 5,
}


class Scheduler(Figure):
    """A game with three goals, in which the reader schedules two threads and sees which updates are stale or lost."""

    title = "You are the scheduler"
    finding = "How an update is written decides whether a late one erases others; staleness depends on the order alone."
    teaser: ClassVar[Data] = {"write": WRITES[1], "moves": "ABAB"}  # Both threads have read, neither has written.
    size = (7.2, 3.3)

    def __init__(self) -> None:
        super().__init__(
            {
                "write": Choice("Each thread writes by", WRITES, WRITES[1]),
                "moves": Moves("Moves", {"A": "Thread A: next move", "B": "Thread B: next move"}, "", MAX_MOVES),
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
        """Compute the figure's data by simulating two threads that update one weight in the order ``moves``.

        Returns:
            The state after each move, the numbers of written, lost and stale updates, and which of the game's goals are
            reached.
        """
        steps = interleave(moves, write)
        writes = [step for step in steps if step.kind == "write"]
        kept = steps[-1].kept if steps else frozenset()
        lost = len(writes) - len(kept)
        stale = sum(step.staleness > 0 for step in writes)
        return {
            **to_columns([step._asdict() for step in steps], "thread", "kind", "update", "w", "read", "staleness"),
            "written": len(writes),
            "lost": lost,
            "stale": stale,
            "lost_updates": [step.update for step in writes if step.update not in kept],
            "final": steps[-1].w if steps else START,
            "in_turn": START * (1 - ETA) ** len(writes),
            "goals": [is_reached(len(writes), lost, stale) for is_reached in GOALS.values()],
        }

    @property
    def _has_goals(self) -> bool:
        """Whether to show the game's goals. Before the reader's prediction, they would reveal the answer."""
        return self.predicted is not None

    def draw(self, canvas: SubFigure) -> None:
        """Create the game's goal labels, the timelines of both threads and the plot of the shared weight."""
        self._goals_title = canvas.text(0.01, 0.93, "", fontweight="bold")
        self._goals = [canvas.text(x, 0.93, "") for x in (0.14, 0.36, 0.54)]
        self._draw_lanes(canvas.add_axes((0.06, 0.37, 0.915, 0.49)))
        self._draw_values(canvas.add_axes((0.06, 0.09, 0.915, 0.21)))

    def _draw_lanes(self, axes: Axes) -> None:
        """Create a box from read to write for each update, and a dotted line from each write to the other thread."""
        axes.set(xlim=(0.3, MAX_MOVES + 0.7), ylim=(-1.05, 1.7))
        axes.axis("off")
        for row, thread in enumerate("BA"):
            axes.text(-0.2, row, thread, ha="right", va="center")

        self._write_lines = [add_marks(axes, ":", color=k, linewidth=1.5) for k in (0, 1)]
        self._windows = [Bars(axes, k, height=0.44, hollow=True) for k in (0, 1)]
        self._marks = {
            (thread, kind): add_marks(axes, marker, color=k, markersize=size)
            for k, thread in enumerate("AB")
            for kind, marker, size in (("read", "o", 6), ("compute", ".", 4), ("write", "s", 7))
        }
        self._crosses = add_marks(axes, "x", markersize=14, markeredgewidth=2)
        self._notes = [axes.text(0, 0, "", ha="center", va="center", fontsize=9) for _ in range(MAX_MOVES)]

        for x, text in (
            (0.3, "● reads, keeps a copy"),
            (5.0, "∙ computes"),
            (7.3, "■ writes"),
            (9.2, "✕ is lost"),
            (11.1, "τ1 is stale: 1 write came between"),
        ):
            axes.text(x, -0.98, text, fontsize=9)

    def _draw_values(self, axes: Axes) -> None:
        """Create the curve of the shared weight and a reference curve for sequential updates."""
        axes.set(xlim=(0.3, MAX_MOVES + 0.7), ylim=(0, 88), yticks=[0, 32, 64])
        axes.xaxis.set_major_locator(FixedLocator([1, 6, 12, 18]))
        self._sequential = add_marks(axes, "--", color=4, drawstyle="steps-post")
        self._w = add_marks(axes, color=2, drawstyle="steps-post", linewidth=2)
        self._dots = [add_marks(axes, "s", color=k, markersize=6) for k in (0, 1)]
        self._values = [axes.text(0, 0, "", fontsize=9) for _ in range(MAX_MOVES // 3)]
        axes.text(
            MAX_MOVES + 0.7,
            72,
            "the shared number w (dashed: had they come one after the other)",
            ha="right",
            fontsize=9,
        )

    def update(self, data: Data) -> None:
        """Update the game's goal labels, the thread timelines and the plot of the shared weight."""
        self._goals_title.set_text("Your goals:" if self._has_goals else "")
        for k, (label, goal, done) in enumerate(zip(self._goals, GOALS, data["goals"]), 1):
            text = f"{'✓' if done else k} {goal}" if self._has_goals else ""
            label.set(text=text, fontweight="bold" if done else "normal")

        self._update_lanes(data)
        self._update_values(data)

    def _update_lanes(self, data: Data) -> None:
        threads = data["thread"]
        kinds = data["kind"]
        count = len(threads)
        for (thread, kind), marks in self._marks.items():
            xs = [x for x in range(count) if (threads[x], kinds[x]) == (thread, kind)]
            marks.set_data([x + 1 for x in xs], ["BA".index(thread)] * len(xs))

        for k, thread in enumerate("AB"):
            positions = [x + 1 for x in range(count) if threads[x] == thread]
            starts = positions[::3]
            closes = [positions[min(i + 2, len(positions) - 1)] for i in range(0, len(positions), 3)]
            self._windows[k].set_spans((1 - k, start - 0.4, close + 0.4) for start, close in zip(starts, closes))
            start, end = (1.22, -0.22) if thread == "A" else (-0.22, 1.22)
            self._write_lines[k].set_data(*segments(((x, start), (x, end)) for x in positions[2::3]))

        lost = [x for x in range(count) if kinds[x] == "write" and data["update"][x] in data["lost_updates"]]
        self._crosses.set_data([x + 1 for x in lost], ["BA".index(threads[x]) for x in lost])

        for x, note in enumerate(self._notes):
            text = ""
            height = 0.0
            if x < count and kinds[x] != "compute":
                text = f"{data['w'][x]:.2g}" if kinds[x] == "read" else f"τ{data['staleness'][x]}"
                height = 1.45 if threads[x] == "A" else -0.45
            stale = x < count and data["staleness"][x] > 0
            note.set(position=(x + 1, height), text=text, fontweight="bold" if stale else "normal")

    def _update_values(self, data: Data) -> None:
        threads = data["thread"]
        count = len(threads)
        writes = [x for x, kind in enumerate(data["kind"]) if kind == "write"]
        ends = [*range(count + 1), MAX_MOVES + 0.7]
        self._w.set_data(ends, [START, *data["w"], data["final"]])
        sequential = [START * (1 - ETA) ** sum(x < t for x in writes) for t in range(count + 1)]
        self._sequential.set_data(ends, [*sequential, sequential[-1]])

        for k, thread in enumerate("AB"):
            xs = [x for x in writes if threads[x] == thread]
            self._dots[k].set_data([x + 1 for x in xs], [data["w"][x] for x in xs])

        for k, label in enumerate(self._values):
            if k >= len(writes):
                label.set(position=(0.0, 0.0), text="")
                continue
            x = writes[k]
            w = data["w"][x]
            offset = 4 if w >= sequential[x + 1] or w < 20 else -12
            label.set(position=(x + 1.3, w + offset), text=f"{w:.2g}")

    def read(self, data: Data) -> str:
        """Describe the final weight, the stale and lost updates, and the game's goals that were reached."""
        reached = [str(k) for k, done in enumerate(data["goals"], 1) if done]
        goals = f" Reached: goal {' and '.join(reached)}." if reached and self._has_goals else ""
        return (
            f"{data['written']} updates are written ({self.settings['write']}): {data['stale']} stale, "
            f"{data['lost']} lost. w is {data['final']:.4g}; one after the other, it would be {data['in_turn']:.4g}."
            f"{goals}"
        )

    def table(self) -> Table:
        """Return a table with one row per read, compute or write step of a thread."""
        data = self.data()
        rows = [["0", "", "", "", "", "", f"{START:g}"]]
        for i, kind in enumerate(data["kind"]):
            version = f"v{data['read'][i]}" if kind == "read" else ""
            staleness = str(data["staleness"][i]) if kind == "write" else ""
            rows.append(
                [str(i + 1), data["thread"][i], kind, data["update"][i], version, staleness, f"{data['w'][i]:.4g}"]
            )

        columns = ["move", "thread", "does", "update", "reads", "staleness", "w after it"]
        return Table(f"Each update: w − {ETA:g} × gradient; {self.settings['write']}", columns, rows)
