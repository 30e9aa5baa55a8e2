"""The figure of lesson 12: the schedules of a network that is split into stages."""

from ..resources import stored
from .browser import Living

MICRO_BATCHES = 8
MICRO_BATCHED = ("in_parts", "zero_bubble")  # The schedules that split each batch into `MICRO_BATCHES`.


class Locks(Living):
    """The browser figure of lesson 12: a network's schedule as backpropagation's dependencies (locks) are removed."""

    placeholder = "Lesson 12: the schedule of a network in four stages, and the dependencies that make its cores wait."
    module = "locks"

    def __init__(self, state: str = "") -> None:
        results = stored("lesson12")
        # The zero-bubble pipeline is drawn with micro-batches, but was measured without them.
        measured = {name: row for name, row in results["methods"].items() if name != "zero_bubble"}
        data = {
            "schedules": results["schedules"],  # bench/lessons/schedules.py has the format.
            "microBatches": dict.fromkeys(MICRO_BATCHED, MICRO_BATCHES),
            "measured": measured,
        }
        super().__init__(state, data)
