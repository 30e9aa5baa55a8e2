"""The methods, one file each; the loop bodies are the papers' pseudo-code."""

# isort: off
from .base import Method as Method
from .sgd import SGD as SGD
from .sync_sgd import SyncSGD as SyncSGD
from .hogwild import Hogwild as Hogwild
from .pd_asgd import PDASGD as PDASGD
from .layup import LayUp as LayUp
from .baselines.ddp import DDP as DDP
from .baselines.local_sgd import LocalSGD as LocalSGD
from .baselines.gosgd import GoSGD as GoSGD
from .baselines.slowmo import SlowMo as SlowMo
from .baselines.diloco import DiLoCo as DiLoCo
from .baselines.streaming_diloco import StreamingDiLoCo as StreamingDiLoCo
from .baselines.ad_psgd import ADPSGD as ADPSGD
from .baselines.sgp import SGP as SGP
from .baselines.co2 import CO2 as CO2
from .baselines.lapsgd import LAPSGD as LAPSGD
from .baselines.lppsgd import LPPSGD as LPPSGD
from .blockwise.sync_pipeline import SyncPipeline as SyncPipeline
from .blockwise.pipeline import Pipeline as Pipeline
from .blockwise.feedback_alignment import FeedbackAlignment as FeedbackAlignment
from .blockwise.direct_feedback_alignment import DirectFeedbackAlignment as DirectFeedbackAlignment
from .blockwise.dni import DNI as DNI
from .blockwise.greedy import Greedy as Greedy
from .blockwise.bll import BLL as BLL

# A new method needs its line above, and one in the README.  Its name on the command line is that of its file.
METHODS = [kind for kind in globals().values() if isinstance(kind, type) and issubclass(kind, Method)][1:]
BY_NAME: dict[str, type[Method]] = {kind.__module__.split(".")[-1].replace("_", "-"): kind for kind in METHODS}
__all__ = ["Method", *(kind.__name__ for kind in METHODS)]
