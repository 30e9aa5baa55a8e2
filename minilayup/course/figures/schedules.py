"""Who computes what when, and with which version of the weights: what the figure of lesson 12 is drawn from."""

from __future__ import annotations

from collections import Counter
from typing import Any

from ...methods import (
    BLL,
    DNI,
    PDASGD,
    SGD,
    DirectFeedbackAlignment,
    FeedbackAlignment,
    Greedy,
    Hogwild,
    LayUp,
    Method,
    Pipeline,
    SyncPipeline,
)
from ...runtime.engines.in_process import Virtual
from ...task import Task
from ...train import train

SECONDS = 9.0  # three batches of one core
PARTS = 4  # of a batch, in the synchronous pipelines; each takes as long as the other methods' batches

METHODS: dict[str, Method] = {
    "sgd": SGD(),
    "sync_pipeline": SyncPipeline(4),
    "in_parts": SyncPipeline(4),
    "zero_bubble": SyncPipeline(4, split=True),
    "pipedream": Pipeline(4),
    "live": Pipeline(4, weights="live"),
    "fa": FeedbackAlignment(),
    "dfa": DirectFeedbackAlignment(4),
    "cdni": DNI(4),
    "greedy": Greedy(4),
    "bll": BLL(4),
    "hogwild": Hogwild(4),
    "pd_asgd": PDASGD(1, 3),
    "layup": LayUp(4),
}
KINDS = {"forward": "f", "backward": "b", "inputs": "i", "beside": "s"}


def schedule(task: Task, name: str) -> list[list[Any]]:
    """[lane, kind, batch, version, begins, ends] for each block's share of a pass, in s; see `KINDS`.

    lane: the thread's; of feedback alignment, which has one thread, the block's, as if each had a thread.
    version: how many writes the block's weights had seen that the pass computes with.
    """
    method, long = METHODS[name], PARTS if name in ("in_parts", "zero_bubble") else 1
    run = train(
        task, method, seconds=SECONDS, batch_size=64 * long, micro_batches=long, lr=0.01, progress=False,
        evaluate_every=10**9, engine=Virtual(forward=long, backward=2 * long, jitter=0),
    )  # fmt: skip
    seen: Counter[tuple[int, int, str]] = Counter()  # parts of a batch are numbered as batches
    cells = []
    for event in sorted(run.trace.events(), key=lambda event: event.start):
        if event.kind not in KINDS or event.start >= SECONDS:
            continue
        lane = event.layer if name == "fa" else event.program
        part = seen[lane, event.layer, event.kind] if long > 1 else event.batch
        seen[lane, event.layer, event.kind] += 1
        cells.append([lane, KINDS[event.kind], part, event.version, round(event.start, 3), round(event.end, 3)])
    return cells
