"""Interactive figures for the lessons. ``figures.DelayMap()`` in a notebook cell displays one.

A `Living` figure is drawn by JavaScript in the browser and needs no kernel. A `Chart` is a static Matplotlib plot.
"""

from ..chart import Chart
from ..curves import Curves
from .browser import Ink, Lanes, Living, Machine, Pool, Race, Vote, WriteAtOnce
from .claim_sweep import ClaimSweep
from .delay_map import DelayMap
from .gpu_sharing import GpuSharing
from .interleaving import Interleaving
from .layup_timeline import LayUpTimeline
from .locks import Locks
from .stationary import Stationary
from .step_profile import StepProfile
from .traffic_tradeoff import TrafficTradeoff
from .training_lab import TrainingLab

#: The browser figures, by lesson.
LIVING: dict[str, type[Living]] = {
    "00": Race,
    "01": StepProfile,
    "02": Lanes,
    "03": Interleaving,
    "04": DelayMap,
    "05": WriteAtOnce,
    "06": Pool,
    "07": Machine,
    "08": Ink,
    "09": LayUpTimeline,
    "09 fairness": Vote,
    "10": GpuSharing,
    "11": TrafficTradeoff,
    "12": Locks,
    "13": Stationary,
    "99": ClaimSweep,
}

__all__ = [
    "LIVING",
    "DelayMap",
    "Ink",
    "Lanes",
    "Living",
    "Locks",
    "Machine",
    "Pool",
    "Race",
    "Vote",
    "WriteAtOnce",
    "Chart",
    "Curves",
    "TrainingLab",
    "StepProfile",
    "Interleaving",
    "LayUpTimeline",
    "GpuSharing",
    "TrafficTradeoff",
    "Stationary",
    "ClaimSweep",
]
