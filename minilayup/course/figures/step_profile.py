"""The figure of lesson 01: the time and memory of one training step."""

from ..resources import stored
from .browser import Living


class StepProfile(Living):
    """The browser figure of lesson 01: each layer's measured passes, above a plot of the activation memory."""

    placeholder = "Lesson 01: a measured timeline of one training step, layer by layer, with its activation memory."
    module = "step_profile"

    def __init__(self, state: str = "") -> None:
        super().__init__(state, stored("lesson01")["steps"])  # bench/lessons/measured_step.py has the format.
