"""The figure of lesson 04: the stability limit of stale gradients."""

from collections.abc import Sequence

from ...display.table import Table
from ...theory import delay_border
from ..resources import stored
from .browser import Living


class DelayMap(Living):
    """The browser figure of lesson 04: the learning rates at which descent with stale gradients converges.

    Args:
        state: The initial control values, as the line of text under "Share these settings" in the figure.
        own: Additional points to plot, as (workers, critical learning rate relative to one worker) pairs.
    """

    placeholder = "Lesson 04: gradient descent with stale gradients, and a map of the learning rates that converge."
    module = "delay_map"

    def __init__(self, state: str = "", own: Sequence[tuple[int, float]] = ()) -> None:
        rows = stored("lesson04")["critical"].values()
        network = [[row["workers"], row["relative"]] for row in rows]
        super().__init__(state, {"network": network, "own": [list(point) for point in own]})

    def table(self) -> Table:
        """Tabulate the theoretical and measured learning rate limits by staleness, scaled as in the figure."""
        measured = {workers - 1: f"{2 * share:.3f}" for workers, share in [*self.data["network"], *self.data["own"]]}
        rows = [[str(tau), f"{delay_border(tau):.3f}", measured.get(tau, "")] for tau in range(16)]
        return Table("Stability limit by staleness", ["staleness τ", "limit of ηh", "network (scaled)"], rows)
