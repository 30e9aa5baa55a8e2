"""Exercise checks for lesson 10: utilization, timing and streams."""

from functools import partial
from typing import Any, NamedTuple

from ..exercise import Asked, Exercise, has_length, is_number, to_builtin
from .checking import (
    Problem,
    expects,
    find_hint,
    format_near,
    is_count,
    is_within,
    require_form,
    require_function,
    require_numbers,
)
from .student_prefetch import check_prefetch

# -- 10.1 --------------------------------------------------------------------------------------------------------------
BF16_PEAK = 312  # Peak TFLOP/s of an A100 in bfloat16, the format that the exercise uses.
FP32_PEAK = 19.5
_is_close = partial(is_within, fraction=0.03)  # Two significant digits suffice.


@expects("the MFU as a fraction, and the upper bound on the speedup from more workers on this GPU, within 3%")
def _check_mfu(answer: Any, forward: float, backward: float, rows: float, speed: float) -> str:
    """Check exercise 10.1, in which the student computes a run's model FLOPs utilization (MFU).

    The student also gives the largest speedup that more workers on the same GPU could achieve. The answer passes if
    both numbers are within 3% of the correct values.

    Args:
        answer: A dict with the MFU as a fraction under "mfu" and the speedup under "most".
        forward: The TFLOP of one batch's forward pass.
        backward: The TFLOP of one batch's backward pass.
        rows: The batch size.
        speed: The throughput in samples per second.
    """
    require_numbers(answer, {"mfu", "most"}, 'Use the form {"mfu": 0.5, "most": 2.0}.')

    mfu = answer["mfu"]
    speedup = answer["most"]
    mfu_per_tflop = speed / rows / BF16_PEAK
    correct = (forward + backward) * mfu_per_tflop
    yours = f"an MFU of {mfu:g} and a speedup of at most {speedup:g}"
    if not _is_close(mfu, correct):
        mistakes = [
            (correct * 100, "That is a percentage. Give the MFU as a fraction between 0 and 1."),
            (
                correct * rows,
                "The FLOPs are per batch, but the throughput is in samples. How many batches run per second?",
            ),
            (backward * mfu_per_tflop, "You counted the backward pass alone. Add the forward pass."),
            (forward * mfu_per_tflop, "You counted the forward pass alone. Add the FLOPs of the backward pass."),
            (correct * BF16_PEAK / FP32_PEAK, "You divided by the float32 peak. Which number format does the run use?"),
        ]
        hint = "Divide the model's FLOPs per second by the GPU's peak. Write down the units to check your formula."
        raise Problem(yours, find_hint(mistakes, partial(_is_close, mfu), hint))
    if not _is_close(speedup, 1 / correct):
        hint = "No number of workers can exceed the GPU's peak. By what factor is the run below it?"
        if speedup == 2:
            hint = "Two workers on one GPU do not double its peak FLOP/s. What speedup does the peak allow?"
        elif speedup == 1:
            hint = "One worker does not use the GPU fully, so the peak would allow more throughput."
        elif _is_close(speedup, 1 - correct) or _is_close(speedup, 1 + (1 - correct)):
            hint = "You took a difference. A speedup is a ratio: the peak divided by the achieved FLOP/s."
        raise Problem(yours, hint)
    return yours


# -- 10.2 --------------------------------------------------------------------------------------------------------------
class _Workload(NamedTuple):
    """The simulated cost of training a model in exercise 10.2."""

    cpu_ms: float  # Per step.
    gpu_ms: float  # Per step.
    warmup_ms: float  # Extra GPU time of the first step.
    queued_ms: float  # Work already in the stream.
    tolerance: float = 0.1  # Relative. It allows for the idle time at the start and the end of the timed steps.


# With so little host time, a correct timer is exact for any number of steps. A wrong divisor therefore stands out, and
# so do the first step and the queued work, even in a mean over 100,000 steps. The fraction exposes `//`.
GPU_BOUND = _Workload(cpu_ms=0.002, gpu_ms=100.5, warmup_ms=3000.0, queued_ms=2000.0, tolerance=5e-5)
WORKLOADS = [
    GPU_BOUND,
    _Workload(cpu_ms=1.0, gpu_ms=4.0, warmup_ms=300.0, queued_ms=50.0),
    _Workload(cpu_ms=6.0, gpu_ms=4.0, warmup_ms=200.0, queued_ms=80.0),
    _Workload(cpu_ms=2.0, gpu_ms=9.0, warmup_ms=500.0, queued_ms=30.0),
]
OVERLAP_HINT = (
    "You time too few steps from one synchronization to the next. Each one makes the host and the GPU take turns, "
    "whereas in training they overlap: the host prepares the next batch while the GPU computes."
)


class _RecordingGPU:
    """A simulated GPU with its own clock, which logs the calls made by a student's timing function.

    A training step logs "step". Reading the clock logs "busy" if GPU work is pending, and "idle" otherwise.
    """

    def __init__(self, workload: _Workload) -> None:
        self.log: list[str] = []
        self._workload = workload
        self._warmup_ms = workload.warmup_ms
        self._now = 0.0
        self._busy_until = workload.queued_ms

    def now(self) -> float:
        """Return the simulated wall-clock time in milliseconds, the counterpart of ``time.perf_counter()``."""
        self.log.append("busy" if self._busy_until > self._now else "idle")
        return self._now

    def synchronize(self) -> None:
        """Wait until all enqueued GPU work has finished, like ``torch.cuda.synchronize()``."""
        self._now = max(self._now, self._busy_until)

    def step(self) -> None:
        """Simulate one training step: prepare a batch on the CPU, then enqueue its passes after all earlier work."""
        self.log.append("step")
        self._now += self._workload.cpu_ms
        self._busy_until = max(self._busy_until, self._now) + (self._workload.gpu_ms + self._warmup_ms)
        self._warmup_ms = 0.0


@expects("the steady-state time per step in milliseconds: within 10%, and exact if the host's time is negligible")
def _check_timing(answer: Any) -> str:
    """Check exercise 10.2, in which the student times a training step on a simulated GPU.

    The answer is a function ``(gpu, step)`` that returns milliseconds per step. It passes if it returns the
    steady-state time of each workload, within that workload's tolerance.
    """
    require_function(answer, "Submit the function: ms_per_step.")

    timings = []
    for workload in WORKLOADS:
        gpu = _RecordingGPU(workload)
        measured = to_builtin(answer(gpu, gpu.step))
        if not is_number(measured):
            raise Problem(f"{measured!r} instead of a number", "Return the milliseconds per step.")
        if not is_within(measured, max(workload.cpu_ms, workload.gpu_ms), workload.tolerance):
            yours = (
                f"{measured:,g} ms, for a step that takes {workload.cpu_ms:g} ms on the host "
                f"and {workload.gpu_ms:,g} ms on the GPU"
            )
            # A timer that is exact for the first workload can fail the others only by losing the overlap.
            raise Problem(yours, _timing_hint(gpu.log) if workload is GPU_BOUND else OVERLAP_HINT)
        timings.append(f"{measured:,g} ms")
    return ", ".join(timings)


def _timing_hint(log: list[str]) -> str:
    """Return a hint for the first timing mistake in a log of calls to the simulated GPU."""
    reads = [k for k, event in enumerate(log) if event in ("idle", "busy")]
    between = log[reads[0] : reads[-1]] if reads else []
    if "step" not in between:
        return "No step ran between two calls of gpu.now(). Read that clock before and after the steps that you time."

    if log[reads[-1]] == "busy":
        return "The GPU was still running when you last read the clock. A launch returns before its work is done."
    if log[reads[0]] == "busy":
        return "The GPU still had earlier work queued when you first read the clock. That work must not be timed."
    if "step" not in log[: reads[0]]:
        return "You read the clock before the first step, which also allocates memory and loads kernels."
    return (
        f"The GPU was idle at your first and last readings of the clock, with {between.count('step')} steps between "
        "them. Compare your result with their mean time. gpu.now() is in milliseconds."
    )


# -- 10.3 --------------------------------------------------------------------------------------------------------------
CPU_MS = 12.0  # Time per batch that a worker spends off the GPU.
LAUNCH_MS = 2.0  # Fixed GPU time per batch.
SAMPLE_MS = 0.1  # GPU time per sample.
MEMORY_GB = 40.0
FIXED_GB = 6.0  # Weights and other memory that does not depend on the batch size.
SAMPLE_GB = 0.05  # Activations per sample.
TARGET = 9_300  # Samples per second.


@expects(f"(workers, batch size) with at least {TARGET:,} samples/s and at most {MEMORY_GB:g} GB of memory")
def _check_gpu_sharing(answer: Any) -> str:
    """Check exercise 10.3, in which the student chooses how workers share one GPU.

    The answer is (worker count, batch size). It passes if the run fits in `MEMORY_GB` gigabytes and trains at least
    `TARGET` samples per second in the steady state.
    """
    require_form(
        answer,
        has_length(answer, 2) and all(map(is_count, answer)) and answer[0] <= 64,
        "Give two integers, (workers, batch size), with at most 64 workers.",
    )

    workers, batch_size = answer
    used_gb = FIXED_GB + workers * batch_size * SAMPLE_GB
    if used_gb > MEMORY_GB + 1e-9:
        hint = "Each worker stores the activations of its own batch. Reduce the batch size or the number of workers."
        raise Problem(f"{workers} × {batch_size} samples, which need {used_gb:g} GB", hint)

    gpu_ms = LAUNCH_MS + SAMPLE_MS * batch_size
    utilization = min(1, workers * gpu_ms / (CPU_MS + gpu_ms))
    throughput = 1e3 * utilization * batch_size / gpu_ms
    yours = f"{workers:g} × {batch_size:g} samples: {format_near(throughput, TARGET)} samples/s, {used_gb:g} GB"
    if throughput >= TARGET:
        return yours

    if utilization < 1:
        hint = "The GPU is idle whenever all workers are loading a batch. What would keep it busy for that long?"
    elif workers > 2:
        hint = "The GPU is already always busy. More workers mean smaller batches, and each batch has a fixed cost."
    else:
        hint = "The GPU is always busy, but it spends too much of its time on the fixed cost per batch."
    raise Problem(yours, hint)


MFU_PARAMETERS = {
    "forward": Asked("needs {:g} TFLOP", 1.4, (1.1, 1.8)),
    "backward": Asked("and {:g} TFLOP for the backward pass", 2.8),
    "rows": Asked("a batch of {:g}", 64, is_integer=True),
    "speed": Asked("at {:,g} samples per second", 1_500, (1_000, 2_000)),
}
EXERCISES = [
    Exercise("10.1", "Compute the MFU", "predict", 10, _check_mfu, asked=MFU_PARAMETERS, is_plain=True),
    Exercise("10.2", "Fix a GPU timer", "repair", 15, _check_timing),
    Exercise("10.3", "How many workers for one GPU?", "design", 20, _check_gpu_sharing, graded=False, is_plain=True),
    Exercise("10.4", "Overlap copies with computation", "write", 30, check_prefetch, edition=2),
]
