"""The list of GPU checks and what each one needs."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec

from ... import methods, rules
from ...methods import DDP, SGD, Hogwild, LayUp, Method, SyncSGD
from ...runtime.gpu.simulated import is_simulated
from .agreement import (
    REORDERING,
    REWEIGHTING,
    ROUNDING,
    check_graphs,
    check_lstm,
    check_method,
    check_overflow,
    check_resume,
    make_cnn,
    make_mlp,
)
from .communication import check_copies, check_nccl, check_shared_tensors
from .outcome import Outcome
from .speed import measure_method, measure_plain_loop

PLAIN_LOOP_SPEED = "speed-plain-loop"
DDP_SPEED = "speed-ddp-processes"
GOSSIP = LayUp(2, probability=1.0)

# Every method that runs on threads, set up to communicate within a short run, and its tolerance.
METHODS: dict[str, tuple[Method, float]] = {
    "sgd": (SGD(), ROUNDING),
    "sync-sgd": (SyncSGD(2), ROUNDING),
    "hogwild": (Hogwild(2), REORDERING),
    "pd-asgd": (methods.PDASGD(1, 2), REORDERING),
    "layup": (GOSSIP, REORDERING),
    "local-sgd": (methods.LocalSGD(2, steps=2), ROUNDING),
    "gosgd": (methods.GoSGD(2, probability=0.1), REWEIGHTING),
    "slowmo": (methods.SlowMo(2, steps=2), ROUNDING),
    "diloco": (methods.DiLoCo(2, steps=2), ROUNDING),
    "streaming-diloco": (methods.StreamingDiLoCo(2, steps=4, delay=1), ROUNDING),
    "ad-psgd": (methods.ADPSGD(2), REORDERING),
    "sgp": (methods.SGP(2), ROUNDING),
    "co2": (methods.CO2(2, steps=2), ROUNDING),
    "lapsgd": (methods.LAPSGD(2, trainers=2, steps=4), REORDERING),
    "backup-sgd": (methods.BackupSGD(2, backup=0), REORDERING),
    "lppsgd": (methods.LPPSGD(2, trainers=2, steps=4), REWEIGHTING),
    "sync-pipeline": (methods.SyncPipeline(2), ROUNDING),
    "pipeline": (methods.Pipeline(2), ROUNDING),
    "feedback-alignment": (methods.FeedbackAlignment(), ROUNDING),
    "direct-feedback-alignment": (methods.DirectFeedbackAlignment(2), ROUNDING),
    "dni": (methods.DNI(2), ROUNDING),
    "greedy": (methods.Greedy(2), ROUNDING),
    "bll": (methods.BLL(2), REORDERING),
}


@dataclass(frozen=True)
class Check:
    """A check or measurement.

    Attributes:
        name: Its name in the report and for ``--only``.
        function: A picklable function that takes the devices.
        gpus: The number of GPUs that it needs. With None, it uses two if there are two, and otherwise one.
        needs_processes: Whether it starts worker processes.
        needs_collectives: Whether these pass GPU tensors to ``torch.distributed``, even if they share a GPU.
    """

    name: str
    function: Callable[[list[str]], Outcome]
    gpus: int | None = None
    needs_processes: bool = False
    needs_collectives: bool = False

    def find_obstacle(self, devices: list[str]) -> str | None:
        """Return why the check cannot run with these GPUs, or None if it can."""
        if not devices:
            return "no usable GPU"
        if len(devices) < (self.gpus or 1):
            return "needs two GPUs"
        if self.needs_processes and find_spec("fcntl") is None:
            return "Windows has no process engine, shared GPU tensors or NCCL"
        if self.needs_collectives and len(devices) == 1 and is_simulated(devices):
            return "processes that share a GPU use Gloo, which does not support simulated GPUs"
        return None


def list_checks() -> list[Check]:
    """Return all checks, in the order in which they run. What simulated GPUs say least about comes first."""
    measure_processes = partial(measure_method, engine="processes")
    measure_threads = partial(measure_method, engine="threads")
    measure_graphs = partial(measure_threads, trace=False, cuda_graphs=True)
    check_processes = partial(check_method, engine="processes")
    multiprocess = partial(Check, needs_processes=True)
    adamw = rules.AdamW(lr=0.01, eps=1e-3)  # The default eps would turn rounding errors near zero into whole steps.

    checks = [
        Check("peer-copies", check_copies, gpus=2),
        multiprocess("shared-tensors", check_shared_tensors),
        multiprocess("nccl", check_nccl),
        # A merge runs on the peer's GPU in the sender's CUDA context. The difference between these two is its cost.
        multiprocess("speed-layup-processes", partial(measure_processes, method=LayUp(2))),
        multiprocess("speed-no-gossip-processes", partial(measure_processes, method=LayUp(2, probability=0.0)), gpus=2),
        multiprocess(DDP_SPEED, partial(measure_processes, method=DDP(2)), needs_collectives=True),
        Check(PLAIN_LOOP_SPEED, measure_plain_loop, gpus=1),
        Check("speed-sgd-threads", partial(measure_threads, method=SGD()), gpus=1),
        # A traced thread waits for the GPU after each layer. The difference from the same run without it is that cost.
        Check("speed-sgd-untraced", partial(measure_threads, method=SGD(), trace=False), gpus=1),
        Check("speed-sgd-graphs", partial(measure_graphs, method=SGD()), gpus=1),
        Check("speed-sync-sgd-threads", partial(measure_threads, method=SyncSGD(2))),
        Check("speed-layup-threads", partial(measure_threads, method=LayUp(2))),
        Check("speed-layup-untraced", partial(measure_threads, method=LayUp(2), trace=False)),
        Check("speed-layup-graphs", partial(measure_graphs, method=LayUp(2))),
        # The first cuts both passes at each layer, the second neither, and the third only the backward pass.
        Check("graphs-sgd", partial(check_graphs, method=SGD("layer")), gpus=1),
        Check("graphs-sync-sgd", partial(check_graphs, method=SyncSGD(2), trace=False)),
        Check("graphs-layup", partial(check_graphs, method=GOSSIP, tolerance=REORDERING, model=make_mlp, trace=False)),
        multiprocess("graphs-ddp", partial(check_graphs, method=DDP(2), engine="processes"), needs_collectives=True),
        Check("cnn", partial(check_method, method=SGD("layer"), model=make_cnn), gpus=1),
        Check("adamw", partial(check_method, method=SyncSGD(2), rule=adamw)),
        Check("lstm-sgd", partial(check_lstm, method=SGD(), tolerance=ROUNDING), gpus=1),
        Check("lstm-hogwild", partial(check_lstm, method=Hogwild(4), tolerance=REORDERING), gpus=1),
        Check("lstm-layup", partial(check_lstm, method=GOSSIP, tolerance=REORDERING)),
        Check("float16-sync-sgd", partial(check_method, method=SyncSGD(2), autocast="float16")),
        Check("float16-layup", partial(check_method, method=GOSSIP, tolerance=REORDERING, autocast="float16")),
        Check("float16-overflow", check_overflow, gpus=1),
        Check("dropout-resume-1gpu", check_resume, gpus=1),
        Check("dropout-resume-2gpus", check_resume, gpus=2),
    ]
    for name, (method, tolerance) in METHODS.items():
        function = partial(check_method, method=method, tolerance=tolerance)
        checks.append(Check(f"method-{name}-1gpu", function, gpus=1))
        if method.max_devices > 1:
            checks.append(Check(f"method-{name}-2gpus", function, gpus=2))
    return [
        *checks,
        multiprocess("method-layup-processes", partial(check_processes, method=GOSSIP, tolerance=REORDERING)),
        multiprocess("method-ddp-processes", partial(check_processes, method=DDP(2)), needs_collectives=True),
    ]
