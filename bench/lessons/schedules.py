"""Execution schedules for lesson 12's figure: when each pipeline stage computes, and with which weight version."""

from typing import Any

from minilayup.course.figures.locks import MICRO_BATCHED, MICRO_BATCHES
from minilayup.methods import (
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
from minilayup.task import Task
from minilayup.trainer.engines.in_process import Virtual
from minilayup.trainer.train import train

SECONDS = 9.0  # One core finishes three batches in this time.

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
    """Run the method ``METHODS[name]`` on the virtual clock and return its schedule.

    Returns:
        [lane, kind, batch, version, start, end] for each pass of each stage, with times in virtual seconds. ``lane`` is
        the thread, except for single-threaded feedback alignment, which is drawn with one lane per stage. ``kind`` is a
        value of `KINDS`. ``version`` is the number of updates in the weights that the pass uses. The micro-batches of
        one batch share its number.
    """
    run = train(
        task,
        METHODS[name],
        seconds=SECONDS,
        batch_size=64,
        micro_batches=MICRO_BATCHES if name in MICRO_BATCHED else 1,
        lr=0.01,
        progress=False,
        evaluate_every=10**9,
        engine=Virtual(jitter=0),
    )

    cells = []
    for event in sorted(run.trace.events(), key=lambda event: event.start):
        if event.kind not in KINDS or event.start >= SECONDS:
            continue
        lane = event.layer if name == "fa" else event.program
        cells.append([lane, KINDS[event.kind], event.batch, event.version, round(event.start, 3), round(event.end, 3)])
    return cells
