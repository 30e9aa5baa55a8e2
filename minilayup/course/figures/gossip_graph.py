"""Lesson 08: replicas on a graph that exchange one number, message by message, and where they come to agree.

Worker 0's start is followed like a dye: a replica's number is the share of it that is in its weights.  The exchange
rules are LayUp's; `minilayup.course.figures.gossip_steps` makes the steps.
"""

from __future__ import annotations

import math
from functools import lru_cache
from statistics import pstdev
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import SubFigure

from ...runtime.results import plotting as picture
from ...runtime.results.plotting import Place
from ...runtime.results.table import Table
from ...topology import TOPOLOGIES, peers_of
from .controls import Choice, Number
from .figure import Data, Figure, Prediction
from .gossip_steps import ON_ITS_WAY, RULES, Gossip, State, history, one_sided_say

WORKERS, STEPS, DRAWS = 8, 100, 10
FAIR = 100 / WORKERS  # %, of each start, if everyone counts the same
NEAR = 2.0  # so many points from it are nearly fair
LEAST = 0.01  # points, the smallest difference that is drawn


run = lru_cache(200)(history)  # the step slider moves through one run


@lru_cache(50)
def ends(rule: str, graph: str) -> list[float]:
    """Where each of the draws ends, in %, with no message lost."""
    found = []
    for draw in range(1, DRAWS + 1):
        gossip = Gossip(rule, graph, WORKERS, draw)
        for _ in range(STEPS):
            gossip.step()
        found.append(100 * gossip.state().mean)
    return found


class GossipGraph(Figure):
    """The graph with each replica's number, the messages on their way, the mean model, and the differences left."""

    title = "Where gossip ends"
    finding = (
        "Random exchanges agree without a centre; where they agree is decided by what the exchange rule conserves. "
        "One-sided pushing conserves nothing, and on a star it all but forgets the worker in the middle."
    )
    size = (7.2, 4.2)

    def __init__(self) -> None:
        super().__init__(
            {
                "rule": Choice("Exchange rule", list(RULES), "one-sided push"),
                "graph": Choice("Graph", TOPOLOGIES, "star"),
                "step": Number("Step", 0, STEPS, 1, STEPS),
                "lost": Number("Lose the message of step", 0, STEPS, 1, 0, "0: none"),
                "draw": Number("Draw", 1, DRAWS, 1, 1),
            },
            Prediction(
                "Eight workers on a star, worker 0 in the middle, each with weights of its own. One after the other "
                "sends them to a random neighbour, who goes to the midpoint; the sender keeps what it has. In the end "
                "all agree. How much of worker 0's start is in what they agree on, on average over many draws?",
                Number("Worker 0's start is", 0, 100, 0.5, 50, "%"),
                {"rule": "one-sided push", "graph": "star"},
                lambda data: round(2 * data["say"]) / 2,
            ),
        )
        self.prepare("rule")

    def model(self, *, rule: str, graph: str, step: int, lost: int, draw: int) -> Data:
        """One run up to this step, where it is heading, and where the other draws end; shares in %."""
        states = run(rule, graph, WORKERS, STEPS, draw, lost)
        now = states[step]
        return {
            "rule": rule,
            "graph": graph,
            "values": [100 * value for value in now.values],
            "weights": now.weights,
            "letters": [  # on their way: answers go back
                {
                    "from": x.j if x.answer else x.i,
                    "to": x.i if x.answer else x.j,
                    "lost": x.lost,
                    "age": step - x.arrives + ON_ITS_WAY,
                }
                for x in now.letters
            ],
            "means": [100 * state.mean for state in states[: step + 1]],
            "gaps": [100 * pstdev(state.values) for state in states[: step + 1]],
            "ends": ends(rule, graph),
            "say": 100 * one_sided_say(graph, WORKERS)[0] if rule == "one-sided push" else FAIR,
            "did": _did(states, step),
        }

    def draw(self, canvas: SubFigure) -> None:
        """The graph on the left; on the right the mean model and the differences, step by step."""
        self._draw_graph(canvas.add_axes((0.0, 0.06, 0.52, 0.86)))
        mean = canvas.add_axes((0.62, 0.6, 0.36, 0.32))
        gap = canvas.add_axes((0.62, 0.13, 0.36, 0.3))
        mean.set(title="Worker 0 in the mean model", ylabel="%", xlim=(0, STEPS + 8), ylim=(0, 75))
        mean.set_yticks([0, 20, 40, 60])
        fair = mean.axhline(FAIR, color=picture.COLOURS[4], linestyle="--", linewidth=1.2, label="fair: 12.5 %")
        self._mean = picture.line(mean, 0, marker="", linewidth=2.2)
        self._ends = picture.line(
            mean, 0, f"ends of {DRAWS} draws", marker="_", linestyle="", markersize=8, markeredgewidth=2
        )
        mean.legend(handles=[fair, self._ends], loc="upper right", ncols=2, fontsize=9, handlelength=1.6,
                    columnspacing=1.2, borderpad=0, borderaxespad=0)  # fmt: skip
        gap.set(
            title="Spread of the eight percentages", xlabel="step", ylabel="% points", yscale="log", xlim=(0, STEPS + 8)
        )
        gap.set_ylim(LEAST, 60)
        gap.set_yticks([0.01, 0.1, 1, 10], ["0.01", "0.1", "1", "10"])
        gap.minorticks_off()
        self._gap = picture.line(gap, 0, marker="", linewidth=2.2)

    def _draw_graph(self, axes: Axes) -> None:
        axes.set(xlim=(-1.82, 1.82), ylim=(-1.9, 1.55))
        axes.axis("off")
        self._axes = axes
        self._edges = axes.plot([], [], color=picture.COLOURS[4], linewidth=0.8)[0]
        self._ways = axes.plot([], [], color=picture.COLOURS[3], linewidth=2.5)[0]
        looks: dict[str, Any] = {"linestyle": "none", "markersize": 13}
        self._nodes = {
            name: axes.plot([], [], picture.MARKERS[k], color=picture.COLOURS[k], **looks)[0]
            for name, k in (("less", 0), ("more", 1), ("fair", 2))
        }
        self._flying = axes.plot([], [], "D", color=picture.COLOURS[3], markersize=7)[0]
        self._lost = axes.plot([], [], "x", color=picture.INK, markersize=10, markeredgewidth=2.5)[0]
        self._words = [axes.text(0, 0, "", ha="center", va="center", fontsize=9) for _ in range(WORKERS)]
        kinds = "● less than fair, ▲ nearly fair, ■ more, ◆ message, ✕ lost"
        axes.text(0, -1.85, kinds, ha="center", fontsize=9)

    def update(self, data: Data) -> None:
        """Move everything."""
        places = _places(data["graph"])
        edges = [(i, j) for i, peers in enumerate(peers_of(data["graph"], WORKERS)) for j in peers]
        self._edges.set_data(*picture.segments([(places[i], places[j]) for i, j in edges]))
        values = data["values"]
        kinds = ["fair" if abs(v - FAIR) <= NEAR else "less" if v < FAIR else "more" for v in values]
        for kind, nodes in self._nodes.items():
            nodes.set_data(*_columns([place for place, own in zip(places, kinds) if own == kind]))
        for i, (words, (x, y)) in enumerate(zip(self._words, places)):
            mass = f"\nmass {data['weights'][i]:.2f}" if data["rule"] == "push-sum" else ""
            side = 0 if abs(x) < 0.1 else 1 if x > 0 else -1  # the words are beside it, or above or below
            at = (x + 0.16 * side, y) if side else (x, 1.3 * y if y else -0.5)
            words.set(position=at, text=f"{i}: {values[i]:.1f} %{mass}", ha=("center", "left", "right")[side])
        ways = [_way(letter, places) for letter in data["letters"]]
        self._ways.set_data(*picture.segments(ways))
        for artist, lost in ((self._flying, False), (self._lost, True)):
            heads = [end for (_, end), letter in zip(ways, data["letters"]) if letter["lost"] == lost]
            artist.set_data(*_columns(heads))
        self._axes.set_title(data["did"])
        steps = range(len(data["means"]))
        self._mean.set_data(steps, data["means"])
        self._gap.set_data(steps, [max(LEAST, gap) for gap in data["gaps"]])
        self._ends.set_data([STEPS + 4] * DRAWS, data["ends"])

    def read(self, data: Data) -> str:
        """Where it is heading, and how far apart the replicas still are."""
        steps, lost = len(data["means"]) - 1, self.controls["lost"].value
        lowest, highest = min(data["ends"]), max(data["ends"])
        where = f"at {lowest:.1f} %" if highest - lowest < 0.1 else f"between {lowest:.1f} and {highest:.1f} %"
        mean = f"; the average of all possible ones is {data['say']:.1f} %" if data["rule"] == "one-sided push" else ""
        return (
            f"Eight workers, {data['graph']} graph, {data['rule']}, draw {self.controls['draw'].value}: after {steps} "
            f"steps {data['means'][-1]:.1f} % of worker 0's start is in the mean model (a fair share is {FAIR:g} %), "
            f"and the replicas differ by {data['gaps'][-1]:.2g} percentage points."
            + (f" The message of step {lost} is lost." if lost else "")
            + f" With no message lost the {DRAWS} draws end {where}{mean}."
        )

    def table(self) -> Table:
        """Where each rule ends on each graph."""
        rows = []
        for rule in RULES:
            for graph in TOPOLOGIES:
                found = ends(rule, graph)
                say = one_sided_say(graph, WORKERS)[0] if rule == "one-sided push" else 1 / WORKERS
                rows.append([rule, graph, f"{min(found):.1f} %", f"{max(found):.1f} %", f"{say:.1%}"])
        notes = [f"{WORKERS} workers, {DRAWS} draws of {STEPS} steps, no message lost; on average: computed exactly."]
        columns = ["rule", "graph", "lowest", "highest", "on average"]
        return Table("Worker 0's start in the mean model", columns, rows, notes)


def _did(states: list[State], step: int) -> str:
    """What happened in a step, in a few words."""
    i, j = states[step].turn
    if step == 0:
        return "Before the first step"
    if any(letter.step == step for letter in states[step].letters):
        return f"Step {step}: worker {i} sends to {j}"
    return f"Step {step}: worker {i} still waits for an answer"  # only a pair average's sender ever does


def _places(graph: str) -> list[Place]:
    """Where the workers stand: in a circle; on a star worker 0 leaves its place, the lowest one, for the middle."""
    angles = [math.pi / 2 - 2 * math.pi * k / WORKERS for k in range(WORKERS)]
    circle = [(math.cos(angle), math.sin(angle)) for angle in angles]
    half = WORKERS // 2
    return [(0.0, 0.0), *circle[half + 1 :], *circle[:half]] if graph == "star" else circle


def _way(letter: Data, places: list[Place]) -> tuple[Place, Place]:
    """From where a message was sent to where it is: a third of the way, then two."""
    (x, y), (to_x, to_y) = places[letter["from"]], places[letter["to"]]
    share = (1 + letter["age"]) / (1 + ON_ITS_WAY)
    return (x, y), (x + share * (to_x - x), y + share * (to_y - y))


def _columns(places: list[Place]) -> tuple[list[float], list[float]]:
    return [x for x, _ in places], [y for _, y in places]
