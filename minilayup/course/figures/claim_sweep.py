"""The figure of lesson 99: a claimed speedup under different conditions."""

from typing import NamedTuple

from ..resources import stored
from .browser import Living


class Setting(NamedTuple):
    """One step of a sweep.

    Attributes:
        label: The setting's name in the figure.
        key: The row of the claims table that measures it.
        slowdown: The straggler's slowdown if the baseline waits for it, and otherwise None.
    """

    label: str
    key: str
    slowdown: float | None = None


SLOW_LINK = "An all-reduce takes 2 steps"
SWEEPS = {  # {claim: {condition: settings}}
    "pd_asgd": {"straggler": [Setting("4× straggler", "pd_asgd_4x", 4), Setting("16× straggler", "pd_asgd_16x", 16)]},
    "layup_sync": {
        "straggler": [Setting("No straggler", "ddp_free"), Setting("4× straggler", "straggler_ddp", 4)],
        "bandwidth": [Setting("Free network", "ddp_free"), Setting(SLOW_LINK, "ddp_slow_link")],
        "latency": [Setting("No latency", "ddp_free"), Setting("One link delayed by 1 s", "delay")],
    },
    "layup_efficient": {
        "straggler": [Setting("No straggler", "efficient_free"), Setting("4× straggler", "straggler_tolerant")],
        "bandwidth": [Setting("Free network", "efficient_free"), Setting(SLOW_LINK, "efficient_slow_link")],
    },
}


class ClaimSweep(Living):
    """The browser figure of lesson 99: published speedups beside the claims table's measurements of them."""

    placeholder = "Lesson 99: a published speedup, and its measured confidence intervals under different conditions."
    module = "claim_sweep"

    def __init__(self, state: str = "") -> None:
        rows = {row["key"]: row for row in stored("claims")["simulated"]["rows"]}
        data = {
            claim: {name: [each._asdict() | rows[each.key] for each in sweep] for name, sweep in sweeps.items()}
            for claim, sweeps in SWEEPS.items()
        }
        super().__init__(state, data)
