"""Exercise checks for lesson 12: pipelines and local learning."""

from typing import Any

from ...experiments.comparison import format_count
from ...experiments.footprint import footprint
from ...methods import SyncPipeline
from ...runtime.run import Diverged
from ...tasks import fashion_mnist
from ...trainer.engines.in_process import Virtual
from ...trainer.train import train
from ..exercise import Asked, Exercise
from .checking import Problem, expects, find_hint, format_near, require_method_with_rate, require_number
from .student_blocks import check_block_learning


# -- 12.1 --------------------------------------------------------------------------------------------------------------
@expects(
    lambda blocks, parts: f"the fraction of the time that each of {blocks:g} stages is idle, from 0 to 1, within 0.005"
)
def _check_bubble(answer: Any, blocks: float, parts: float) -> str:
    """Check exercise 12.1, in which the student predicts the idle time of a synchronous pipeline.

    The answer is the fraction of the time that a stage waits, given ``blocks`` stages and ``parts`` micro-batches. It
    passes within 0.005 of the exact fraction.
    """
    require_number(answer, "Give a number from 0 to 1, such as 0.5.")

    # The forward phase, in units of one micro-batch passing through one stage.
    idle = blocks - 1
    steps = parts + blocks - 1

    def is_close(fraction: float) -> bool:
        return bool(abs(answer - fraction) < 0.005001)  # In floating point, 0.13 - 0.125 exceeds 0.005.

    if is_close(idle / steps):
        return f"{answer:.3g}"

    if abs(answer - 100 * idle / steps) <= 0.5:
        hint = "That is a percentage. Give a fraction from 0 to 1."
    elif not 0 <= answer <= 1:
        hint = "A fraction of the time lies between 0 (never idle) and 1 (always idle)."
    else:
        hint = "Draw a row per stage and a column per time slot. When does the last micro-batch leave the pipeline?"
    mistakes = [
        (0, "All stages are busy only while the pipeline is full. What does the last stage do while it fills?"),
        (idle / parts, "That is idle time divided by busy time. Divide by the total time, which includes both."),
        (idle / blocks, f"That is the bubble without micro-batches. Here, each batch is split into {parts:g}."),
        (parts / steps, "That is the utilization, the fraction of the time that a stage is busy. How much is left?"),
    ]
    raise Problem(f"{answer:g}", find_hint(mistakes, is_close, hint))


PIPELINE_PARAMETERS = {
    "blocks": Asked("split into **{:g} stages**", 4, (3, 5), is_integer=True),
    "parts": Asked("into **{:g} micro-batches**", 8, (10, 12), is_integer=True),
}


# -- 12.3 --------------------------------------------------------------------------------------------------------------
THREADS = 4
MEGABYTES = 3.3
SECONDS = 100.0
TARGET = 0.77
BATCH_SIZE = 64
MICRO_BATCHES = 8  # Used only by the synchronous pipeline.
EVALUATE_EVERY = 640
SEEDS = (0, 1)  # A single seed could pass by chance.


@expects(
    f"{TARGET:.0%} within {SECONDS:g} virtual seconds on each of two seeds, with at most {THREADS} threads "
    f"and {MEGABYTES:g} MB"
)
def _check_method_design(answer: Any) -> str:
    """Check exercise 12.3, in which the student chooses a method under thread, memory and time limits.

    The answer is (method, learning rate). It passes if each of two seeds reaches 77% test accuracy within 100 virtual
    seconds, using at most four threads and `MEGABYTES` MB.
    """
    require_method_with_rate(answer, "(lu.Hogwild(4), 0.05)")

    method, lr = answer
    yours = f"{method} with {format_count(method.threads, 'thread')}"
    if method.threads > THREADS:
        hint = f"The thread limit is exceeded. Use at most {THREADS} workers or stages."
        raise Problem(yours, hint)

    task = fashion_mnist("cnn")
    yours += f", learning rate {lr:g}"
    parts = MICRO_BATCHES if isinstance(method, SyncPipeline) else 1
    options: dict[str, Any] = {"batch_size": BATCH_SIZE, "lr": lr, "engine": Virtual(), "micro_batches": parts}
    try:
        memory = footprint(task, method, samples=12 * BATCH_SIZE, **options)
        peak_bytes = memory.together + memory.kept
        yours += f": {format_near(peak_bytes / 1e6, MEGABYTES, 2)} MB"
        if peak_bytes > MEGABYTES * 1e6:
            cause = "weights and their copies" if memory.kept > memory.together else "activations of in-flight batches"
            hint = f"The memory limit is exceeded, mostly because of {cause}. Which methods store fewer of them?"
            raise Problem(yours, hint)
        for seed in SEEDS:
            run = train(
                task,
                method,
                seconds=SECONDS,
                evaluate_every=EVALUATE_EVERY,
                seed=seed,
                trace=False,
                progress=False,
                **options,
            )
            if run.to_target(TARGET) <= SECONDS:
                yours += f"; {TARGET:.0%} after {run.to_target(TARGET):.0f} s"
                continue
            in_time = [point.score for point in run.points if point.seconds <= SECONDS]  # The last batches overrun.
            best = format_near(max(in_time, default=0.0), TARGET, 1, "%")
            hint = (
                "The time limit is exceeded. The accuracy depends on the throughput, the method's gradients and the "
                f"learning rate. {THREADS} threads that never wait process about "
                f"{SECONDS / 3 * THREADS * BATCH_SIZE:,.0f} samples in that time."
            )
            raise Problem(f"{yours}; with seed {seed}, {best} at best, after {run.samples:,} samples", hint)
    except Diverged as error:
        raise Problem(f"{yours}: a run diverged", f"{error}") from None
    return yours


EXERCISES = [
    Exercise("12.1", "The pipeline bubble", "predict", 10, _check_bubble, asked=PIPELINE_PARAMETERS, is_plain=True),
    Exercise("12.2", "Block-local learning", "write", 25, check_block_learning),
    Exercise("12.3", "Training on a memory budget", "design", 20, _check_method_design, graded=False),
]
