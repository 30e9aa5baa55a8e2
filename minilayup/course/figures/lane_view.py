"""Lesson 10: workers that share a device, in lanes: whose batch is under way when, and what that gains.

Everything shown is a recording of `minilayup.course.figures.lanes`: from the virtual clock, of the reader's own machine, and
of a GPU once ``data/results/lesson10_gpu.json`` is there.
"""

from __future__ import annotations

from typing import Any, ClassVar

from matplotlib.figure import SubFigure

from ...runtime.results import plotting as picture
from ...runtime.results.table import Table
from ..stored import stored
from .controls import Choice, Number
from .figure import Data, Figure, Prediction
from .lanes import LOADS, SHOWN, WORKERS, speed_ups

MANY = dict(zip(("one", "two", "four"), WORKERS))
LOOK = {"forward": (0, False), "backward": (1, False), "away": (4, True)}  # colour, and whether only the outline


class LaneView(Figure):
    """Lanes of one, two or four workers on a device, and how many times as fast as one worker they are.

    Args:
        own: a recording of `minilayup.course.figures.lanes.measure`, which is one more device to choose, and what the
            prediction asks for.
    """

    title = "Workers that share a device"
    finding = (
        "On a device that takes one batch at a time, a second worker gains the time that the first one leaves it idle, "
        "and nothing else: overlap, not scaling."
    )
    teaser: ClassVar[Data] = {"load": LOADS[1]}  # the question is about workers that are never away
    size = (7.2, 3.3)

    def __init__(self, own: Data | None = None) -> None:
        self._recorded = {device["name"]: device for device in (*stored("lesson10")["recorded"], *_from_a_gpu())}
        names = list(self._recorded)
        if own is not None:
            names.append(f"yours: {own['name']}")
            self._recorded[names[-1]] = own
        about = {"workers": "two", "load": LOADS[own is not None], "device": names[0] if own is None else names[-1]}
        asked = "Two workers share one device, and both always have a batch for it."
        if own is not None:
            asked = "On your machine two workers share one device, and each is away half of the time."
        super().__init__(
            {
                "workers": Choice("Workers", list(MANY), "two"),
                "load": Choice("Each worker", LOADS, LOADS[0]),
                "device": Choice("Device", names, about["device"]),
            },
            Prediction(
                f"{asked} How many times as many samples a second as one worker alone do they train?",
                Number("Two workers train", 0.5, 4.0, 0.05, 4.0, "times as many"),
                about,
                lambda data: round(data["speed_up"] / 0.05) * 0.05,
            ),
        )

    def model(self, *, workers: str, load: str, device: str) -> Data:
        """The recording that is chosen, in ms or virtual seconds, and the speed of all beside it."""
        chosen = self._recorded[device]
        recording, speeds = chosen["loads"][load][str(MANY[workers])], speed_ups(chosen["loads"][load])
        real = recording["unit"] == "s"
        scale = 1e3 if real else 1.0
        return {
            "banner": chosen["banner"],
            "workers": MANY[workers],
            "unit": "ms" if real else "virtual seconds",
            "shown": scale * SHOWN[recording["unit"]],
            "lanes": recording["lanes"],
            "passes": [[*own[:3], scale * own[3], scale * own[4]] for own in recording["passes"]],
            "waits": [] if real else _waits(recording, SHOWN[recording["unit"]]),
            "speed_up": speeds[list(MANY).index(workers)],
            "speed_ups": speeds,
            **{key: recording[key] for key in ("finished", "busy", "both")},
        }

    def draw(self, canvas: SubFigure) -> None:
        """The banner; below it the lanes and, beside them, the speed-up."""
        self._banner = canvas.text(0.01, 0.94, "", fontsize=9, fontweight="bold")
        self._lanes = canvas.add_axes((0.105, 0.25, 0.55, 0.57))
        self._lanes.tick_params(left=False)
        self._bars = {
            kind: picture.Bars(self._lanes, k, kind, height=0.3 if hollow else 0.62, hollow=hollow)
            for kind, (k, hollow) in LOOK.items()
        }
        self._waits = self._lanes.plot([], [], color=picture.INK, linestyle=":", label="waits for the device")[0]
        self._lanes.legend(loc="upper left", bbox_to_anchor=(-0.02, -0.21), ncols=4)
        self._speed = canvas.add_axes((0.74, 0.25, 0.25, 0.57))
        self._speed.set(title="Times one worker", xlabel="workers", xlim=(0.7, 4.5), ylim=(0, 4.5), xticks=WORKERS)
        self._speed.set_yticks(WORKERS)
        self._speed.plot([1, 4], [1, 4], color=picture.COLOURS[4], linestyle="--", linewidth=1)
        self._speed.text(2.45, 3.6, "scaling", ha="right", fontsize=9)
        self._line = picture.line(self._speed, 2, linestyle="-")
        self._here = self._speed.plot([], [], "o", color=picture.INK, markersize=13, fillstyle="none")[0]
        self._value = self._speed.text(0, 0, "", ha="center", fontweight="bold")

    def update(self, data: Data) -> None:
        """Move bars and line."""
        lanes, rows = self._lanes, {lane: k for k, lane in enumerate(data["lanes"])}
        lanes.set(xlim=(0, data["shown"]), ylim=(len(rows) - 0.4, -0.6), xlabel=data["unit"])
        lanes.set_yticks(range(len(rows)), data["lanes"])
        for kind, bars in self._bars.items():
            own = [(rows[lane], start, end) for lane, its, _, start, end in data["passes"] if its == kind]
            own = [(row, max(0.0, start), min(data["shown"], end)) for row, start, end in own]
            bars.set(*(zip(*own) if own else ([], [], [])))
        waits = [((start, rows[lane]), (end, rows[lane])) for lane, start, end in data["waits"]]
        self._waits.set_data(*picture.segments(waits))
        lanes.set_title(f"{data['finished']} batches in {data['shown']:g} {data['unit']}")
        self._banner.set_text(data["banner"])
        self._speed.set_ylim(0, max(4.5, 1.1 * max(data["speed_ups"])))
        self._line.set_data(WORKERS, data["speed_ups"])
        self._here.set_data([data["workers"]], [data["speed_up"]])
        self._value.set(position=(data["workers"], data["speed_up"] - 0.75), text=f"{data['speed_up']:.2f}")

    def read(self, data: Data) -> str:
        """What is shown, who is faster, and how busy the device is."""
        many = "One worker trains" if data["workers"] == 1 else f"{data['workers']} workers train"
        return (
            f"{data['banner']} {many} {data['speed_up']:.2f} times as many samples a second as one; each "
            f"{self.controls['load'].value}. At least one batch is under way {data['busy']:.0%} of the time, two or "
            f"more {data['both']:.0%}."
        )

    def table(self) -> Table:
        """The speed-up of each load and number of workers on the device that is chosen."""
        device = self.controls["device"].value
        rows = [
            [load, *(f"{speed:.2f}" for speed in speed_ups(own))]
            for load, own in self._recorded[str(device)]["loads"].items()
        ]
        columns = ["each worker", "1 worker", *(f"{n} workers" for n in WORKERS[1:])]
        return Table(f"Times as fast as one worker: {device}", columns, rows)


def _waits(recording: Data, end: float) -> list[list[Any]]:
    """[lane, start, end] of what lanes of the virtual clock leave blank: nothing else takes time there."""
    found = []
    for lane in recording["lanes"]:
        spans = sorted(own[3:] for own in recording["passes"] if own[0] == lane)
        edges = [0.0, *(edge for span in spans for edge in span), end]
        found += [[lane, start, stop] for start, stop in zip(edges[::2], edges[1::2]) if stop > start]
    return found


def _from_a_gpu() -> list[Any]:
    """What ``bench/lessons/lesson_10.py`` has recorded where there was a GPU; nothing as long as nobody has."""
    try:
        recorded: list[Any] = stored("lesson10_gpu")["recorded"]
    except FileNotFoundError:
        return []
    return recorded
