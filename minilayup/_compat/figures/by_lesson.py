"""The table of retired figures, which `minilayup.course.figures` exports as ``FIGURES``."""

from .ablation import Ablation
from .bytes_and_perplexity import BytesAndPerplexity
from .claim_card import ClaimCard
from .control_sampler import ControlSampler
from .figure import Figure
from .gossip_graph import GossipGraph
from .lane_view import LaneView
from .race_in_small import RaceInSmall
from .ratio_machine import RatioMachine
from .scheduler import Scheduler
from .staleness_lab import StalenessLab
from .step_dissector import StepDissector
from .straggler_bench import StragglerBench
from .straggler_board import StragglerBoard
from .update_waterfall import UpdateWaterfall

#: The Matplotlib figures of earlier releases, by lesson.
FIGURES: dict[str, type[Figure]] = {
    "00": RaceInSmall,
    "00 sampler": ControlSampler,
    "01": StepDissector,
    "02": StragglerBench,
    "03": Scheduler,
    "04": StalenessLab,
    "05": UpdateWaterfall,
    "06": RatioMachine,
    "07": Ablation,
    "08": GossipGraph,
    "09": StragglerBoard,
    "10": LaneView,
    "11": BytesAndPerplexity,
    "99": ClaimCard,
}
