"""Lesson 10, one GPU: the GPU that exercise 10.2 times, and the checks of the exercises."""

from __future__ import annotations

from typing import Any

from ... import rules, tasks
from ...runtime.engines.in_process import Virtual
from ...train import train
from ..exercise import Asked, Exercise, Verdict, are_counts, is_number
from ..figures.lanes import Sharing


class PretendGPU:
    """A GPU whose clock is a number, so that it can be timed anywhere.  Times in ms.

    Like a real one it has a stream: `launch` puts work at its end and returns at once, `synchronize` waits for it.
    """

    def __init__(self, queued: float = 0.0) -> None:
        """queued: what the stream still has to do from before."""
        self._now, self._done = 0.0, queued

    def now(self) -> float:
        """The clock on the wall, as ``time.perf_counter()``."""
        return self._now

    def compute(self, ms: float) -> None:
        """The calling thread itself computes: Python, or data for the next batch."""
        self._now += ms

    def launch(self, ms: float) -> None:
        """Have the GPU compute for so long, as soon as it has done what it was given before."""
        self._done = max(self._done, self._now) + ms

    def synchronize(self) -> None:
        """Wait until the GPU has done everything, as ``torch.cuda.synchronize()``."""
        self._now = max(self._now, self._done)


# -- 10.1 --------------------------------------------------------------------------------------------------------------
PEAK, OTHER_PEAK = 312, 19.5  # TFLOP/s of an A100 in bfloat16, in which the run computes, and in float32


def _mfu(answer: Any, forward: float, backward: float, rows: float, speed: float) -> Verdict:
    """{"mfu": share of the peak, "most": times as fast, at most}.

    forward, backward: TFLOP of a batch with so many ``rows``; speed: samples a second."""
    asked = "the MFU as a share of 1, and how many times as fast more workers on this GPU can be at most, within 3 %"
    if not isinstance(answer, dict) or set(answer) != {"mfu", "most"} or not all(map(is_number, answer.values())):
        return Verdict(False, asked, f"{answer!r}", 'Give two numbers: {"mfu": 0.5, "most": 2.0}.')
    mfu, most = answer["mfu"], answer["most"]
    true = (forward + backward) * speed / rows / PEAK
    yours = f"an MFU of {mfu:g}, at most {most:g} times as fast"
    if not _near(mfu, true):
        hint = "Operations a second that the model needs, over those that the GPU can do. Write the units down."
        for given, why in [
            (true * PEAK / OTHER_PEAK, "That is over the float32 peak. Which format does the run compute in?"),
            (true * forward / (forward + backward), "That is the forward pass alone. The backward pass is work, too."),
            (true * backward / (forward + backward), "That is the backward pass alone."),
            (true * rows, "The operations are those of a batch, the speed is in samples. How many batches a second?"),
            (true * 100, "That is in per cent. A share is asked for, between 0 and 1."),
        ]:
            hint = why if _near(mfu, given) else hint
        return Verdict(False, asked, yours, hint)
    if not _near(most, 1 / true):
        hint = "However many workers there are, together they cannot do more than the peak. What is left above you?"
        if most == 2:
            hint = "Two workers on one GPU do not double anything by themselves. What does the peak allow?"
        elif most == 1:
            hint = "One worker does not use all of the GPU. The peak alone would allow more."
        elif _near(most, 1 - true) or _near(most, 1 + (1 - true)):
            hint = "You took a difference. It is a ratio: the peak over what is done now."
        return Verdict(False, asked, yours, hint)
    return Verdict(True, asked, yours)


def _near(given: float, true: float, within: float = 0.03) -> bool:  # two digits are enough
    return abs(given - true) <= within * abs(true)


# -- 10.2 --------------------------------------------------------------------------------------------------------------
# ms that a step takes its thread, and the GPU; how much longer its first run takes; what the GPU still had to do before
MODELS = [(1.0, 4.0, 300.0, 50.0), (6.0, 4.0, 200.0, 80.0), (2.0, 9.0, 500.0, 30.0)]


class _Watched(PretendGPU):
    """Notes what is done with it: "idle" or "busy" where its clock is read, "wait", and "step"."""

    def __init__(self, thread: float, work: float, first: float, queued: float) -> None:
        super().__init__(queued)
        self.log: list[str] = []
        self._thread, self._work, self._more = thread, work, first

    def now(self) -> float:
        self.log.append("busy" if self._done > self._now else "idle")
        return super().now()

    def synchronize(self) -> None:
        self.log.append("wait")
        super().synchronize()

    def step(self) -> None:
        """One training step: the thread prepares a batch, then launches both passes."""
        self.log.append("step")
        self.compute(self._thread)
        self.launch(self._work + self._more)
        self._more = 0.0


def _timing(answer: Any) -> Verdict:
    """A function (gpu, step) -> ms that a step takes."""
    asked = "for three models, the ms that a step takes when many follow one another, within 10 %"
    if not callable(answer):
        return Verdict(False, asked, f"{answer!r}, which is no function", "Hand over the function: ms_per_step.")
    said = []
    for thread, work, first, queued in MODELS:
        gpu = _Watched(thread, work, first, queued)
        given = answer(gpu, gpu.step)
        if not is_number(given):
            return Verdict(False, asked, f"{given!r} in place of a number", "Return the ms that one step takes.")
        if not _near(given, max(thread, work), 0.1):
            yours = f"{given:.3g} ms, for a step of {thread:g} ms of the thread's time and {work:g} ms of the GPU's"
            return Verdict(False, asked, yours, _slip(gpu.log))
        said.append(f"{given:.3g} ms")
    return Verdict(True, asked, ", ".join(said))


def _slip(log: list[str]) -> str:
    """The first thing that is wrong with how something was timed."""
    reads = [k for k, what in enumerate(log) if what in ("idle", "busy")]
    if len(reads) < 2 or "step" not in log[reads[0] : reads[-1]]:
        return "Read the clock before and after the steps that you time."
    between = log[reads[0] : reads[-1]]
    if log[reads[-1]] == "busy":
        return "When you read the clock at the end, the GPU was still at work. Launching returns at once; who waits?"
    if log[reads[0]] == "busy":
        return "When you read the clock at the beginning, the GPU still had work from before. Yours had to queue."
    if "step" not in log[: reads[0]]:
        return "The first step of all takes much longer: memory is allocated, kernels are chosen. Does it count?"
    if between.count("wait") > 1:
        return (
            "You wait within the steps. Then the thread stands still while the GPU computes, and the GPU while the "
            "thread prepares the next batch. In training they overlap."
        )
    if between.count("step") < 8:
        return "Too few steps: what happens once, at the beginning and at the end, weighs too much."
    return "The clock is read at the right moments. Did you divide by the number of steps that lie between them?"


# -- 10.3 --------------------------------------------------------------------------------------------------------------
AWAY, LAUNCH, ROW = 12.0, 2.0, 0.1  # ms a batch: away from the GPU; on it whatever the batch's size; on it for each row
MEMORY, FIXED, ROW_GB = 40.0, 6.0, 0.05  # GB: the GPU's; of weights and the like; of activations for each row
TARGET = 9_300  # samples a second


def _workers(answer: Any) -> Verdict:
    """(workers, rows of each one's batch) that reach the target within the memory."""
    asked = f"(workers, rows) that train at least {TARGET:,} samples a second and take at most {MEMORY:g} GB"
    if not are_counts(answer, 2) or answer[0] > 64:
        return Verdict(False, asked, f"{answer!r}", "Give two whole numbers, (workers, rows), at most 64 workers.")
    workers, rows = answer
    taken = FIXED + workers * rows * ROW_GB
    if taken > MEMORY + 1e-9:
        hint = "Each worker keeps the activations of a batch of its own. Fewer rows, or fewer workers?"
        return Verdict(False, asked, f"{workers} x {rows} rows, which take {taken:.1f} GB", hint)
    busy = LAUNCH + ROW * rows
    clock = Virtual(forward=busy / 3, backward=2 * busy / 3, jitter=0)
    run = train(tasks.quadratic(), Sharing(workers, away=AWAY), seconds=100 * busy, batch_size=1, engine=clock,
                rule=rules.SGD(lr=1e-3), evaluate_every=10**9, progress=False)  # fmt: skip
    reached = 1e3 * rows * run.updates / run.seconds
    yours = f"{workers} x {rows} rows: {reached:,.0f} samples a second, {taken:.1f} GB"
    if reached >= TARGET:
        return Verdict(True, asked, yours)
    if workers * busy < AWAY + busy:
        hint = "The GPU is idle while its workers are away. Who could use it meanwhile?"
    elif workers > 2:
        hint = "The GPU is busy all the time already. More workers mean smaller batches for each: what do they cost?"
    else:
        hint = "The GPU is busy all the time, but much of it goes into what each batch takes whatever its size."
    return Verdict(False, asked, yours, hint)


ASKED = {
    "forward": Asked("needs {:g} TFLOP", 1.4, (1.1, 1.8)),
    "backward": Asked("and {:g} TFLOP for the backward pass", 2.8),
    "rows": Asked("a batch of {:g}", 64),
    "speed": Asked("at {:,g} samples a second", 1_500, (1_000, 2_000)),
}
EXERCISES = [
    Exercise("10.1", "How much faster can this GPU get?", "predict", 10, _mfu, asked=ASKED),
    Exercise("10.2", "A step that takes no time", "repair", 25, _timing),
    Exercise("10.3", "How many workers for one GPU?", "design", 20, _workers, graded=False),
]
