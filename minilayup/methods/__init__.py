"""The training methods, one per file.

The five methods that the lessons teach are in this package: `SGD`, `SyncSGD`, `Hogwild`, `PDASGD` and `LayUp`.
`baselines` has further data-parallel methods, and `blockwise` has pipelining and alternatives to backpropagation.
Where the text of a paper was unavailable, the method's docstring says which parts are reconstructed.

To add a method, subclass `Method`. To export it and offer it on the command line, add it to ``__all__`` and `BY_NAME`.
"""

from ..runtime.method import Method
from .baselines.ad_psgd import ADPSGD
from .baselines.backup_sgd import BackupSGD
from .baselines.co2 import CO2
from .baselines.ddp import DDP
from .baselines.diloco import DiLoCo
from .baselines.gosgd import GoSGD
from .baselines.lapsgd import LAPSGD
from .baselines.local_sgd import LocalSGD
from .baselines.lppsgd import LPPSGD
from .baselines.sgp import SGP
from .baselines.slowmo import SlowMo
from .baselines.streaming_diloco import StreamingDiLoCo
from .blockwise.bll import BLL
from .blockwise.direct_feedback_alignment import DirectFeedbackAlignment
from .blockwise.dni import DNI
from .blockwise.feedback_alignment import FeedbackAlignment
from .blockwise.greedy import Greedy
from .blockwise.pipeline import Pipeline
from .blockwise.sync_pipeline import SyncPipeline
from .hogwild import Hogwild
from .layup import LayUp
from .pd_asgd import PDASGD
from .sgd import SGD
from .sync_sgd import SyncSGD

__all__ = [
    "Method",
    "SGD",
    "SyncSGD",
    "Hogwild",
    "PDASGD",
    "LayUp",
    "DDP",
    "BackupSGD",
    "LocalSGD",
    "GoSGD",
    "SlowMo",
    "DiLoCo",
    "StreamingDiLoCo",
    "ADPSGD",
    "SGP",
    "CO2",
    "LAPSGD",
    "LPPSGD",
    "SyncPipeline",
    "Pipeline",
    "FeedbackAlignment",
    "DirectFeedbackAlignment",
    "DNI",
    "Greedy",
    "BLL",
]

# The command-line name of each method, in the order in which help texts and tables list them.
BY_NAME: dict[str, type[Method]] = {
    "sgd": SGD,
    "sync-sgd": SyncSGD,
    "hogwild": Hogwild,
    "pd-asgd": PDASGD,
    "layup": LayUp,
    "ddp": DDP,
    "backup-sgd": BackupSGD,
    "local-sgd": LocalSGD,
    "gosgd": GoSGD,
    "slowmo": SlowMo,
    "diloco": DiLoCo,
    "streaming-diloco": StreamingDiLoCo,
    "ad-psgd": ADPSGD,
    "sgp": SGP,
    "co2": CO2,
    "lapsgd": LAPSGD,
    "lppsgd": LPPSGD,
    "sync-pipeline": SyncPipeline,
    "pipeline": Pipeline,
    "feedback-alignment": FeedbackAlignment,
    "direct-feedback-alignment": DirectFeedbackAlignment,
    "dni": DNI,
    "greedy": Greedy,
    "bll": BLL,
}
METHODS = list(BY_NAME.values())
