"""The published claims, and one row of the claims table.

The sources are the abstracts of arXiv 2410.05985 (v1 and v3: PD-ASGD; v4: LayUp), and the reviews and rebuttal of v1.
The papers' bodies were not available, so "their conditions" says only what these state.
"""

from dataclasses import dataclass

NOT_RUN = "not run"
NOT_TESTABLE = "not testable here"


@dataclass(frozen=True)
class PublishedClaim:
    """A published claim.

    Attributes:
        text: The claim, paraphrased.
        version: The version of arXiv 2410.05985 that makes it.
        conditions: What is known about the conditions under which it was measured.
        up_to: The claimed speedup, if there is a number.
    """

    text: str
    version: str
    conditions: str
    up_to: float | None = None


@dataclass(frozen=True)
class ClaimRow:
    """One test of a claim.

    Attributes:
        claim: Key of the claim in `CLAIMS`.
        ours: Our conditions, and the methods compared.
        ratio: The formatted ratio with its interval. Above 1 favors the claim.
        megabytes: The data that the method under test and its rival sent, formatted.
        verdict: The verdict.
        interval: The ratio and the ends of its interval, or None if there is none.
        key: The name under which lessons and documents cite the row.
        rival: The name of the method that the row compares with.
        sets: The ratio and its interval for each set of seeds.
    """

    claim: str
    ours: str
    ratio: str = "–"
    megabytes: str = "–"
    verdict: str = NOT_RUN
    interval: tuple[float, float, float] | None = None
    key: str = ""
    rival: str = ""
    sets: tuple[tuple[float, ...], ...] = ()


_V4 = "GPUs; vision and language modeling"
_V3 = "GPUs; CIFAR-10, CIFAR-100 and IMDb"
_V1 = "3 GPUs; ResNet-18 and ResNet-50 on CIFAR and ImageNet; an LSTM"

CLAIMS = {
    "synchronous": PublishedClaim("LayUp is up to 32% faster than synchronous data parallelism", "v4", _V4, 1.32),
    "busy": PublishedClaim("LayUp has a higher model FLOPs utilization (MFU)", "v4", _V4),
    "efficient": PublishedClaim("LayUp is up to 27% faster than communication-efficient methods", "v4", _V4, 1.27),
    "delay": PublishedClaim("LayUp is robust to communication delays", "v4", "GPUs; delays of unknown length injected"),
    "straggler": PublishedClaim("LayUp is robust to stragglers", "v4", "GPUs; slowdown unknown"),
    # Only tables of earlier releases have rows for this one.
    "control": PublishedClaim("Control: gossip is faster than no exchange at all", "–", "not a published claim"),
    "drift": PublishedClaim("LayUp has less parameter drift", "v4", _V4),
    "layer-wise": PublishedClaim("Layer-wise updates beat whole-model updates", "v1, v4", _V1),
    "lppsgd": PublishedClaim(
        "PD-ASGD is up to 2.97× faster than Hogwild! on several devices (LPPSGD)", "v1", _V1, 2.97
    ),
    "asynchronous": PublishedClaim(
        "PD-ASGD is up to 2.14× faster than comparable asynchronous methods", "v3", _V3, 2.14
    ),
    "delayed-device": PublishedClaim(
        "PD-ASGD is up to 5.95× faster than synchronous SGD under delays", "v3", _V3, 5.95
    ),
    "memory": PublishedClaim("PD-ASGD needs no extra buffers", "v1", "argued in the rebuttal, not measured"),
    "accuracy": PublishedClaim("The final accuracy is kept", "v1, v4", "GPUs; up to 300 epochs"),
    "workloads": PublishedClaim(
        "LayUp is up to 32% faster than DDP on the papers' workloads",
        "v4",
        "GPUs; wall-clock time; models as in v1 and v3",
        1.32,
    ),
    "mfu": PublishedClaim("The MFU is higher on GPUs", "v4", _V4),
    "imagenet": PublishedClaim("ResNet-50 reaches about 73% on ImageNet", "v1", "3 GPUs; 300 epochs"),
}
