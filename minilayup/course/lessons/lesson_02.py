"""Exercise checks for lesson 02: synchronous data-parallel SGD."""

import math
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ... import tasks
from ...host.process_state import seeded
from ...methods import Hogwild, Method, SyncSGD
from ...runtime.scheduling.clocks import VirtualClock
from ...runtime.scheduling.threads import ProgramError
from ...trainer.engines.in_process import Virtual
from ...trainer.results.result import Result
from ..exercise import Asked, Exercise, Mistake, are_counts, explain_error, has_length, has_same_weights
from .checking import (
    Problem,
    apply_gradients,
    expects,
    in_case,
    is_within,
    reject_mistakes,
    require_form,
    require_function,
    require_keys,
    require_number,
    run_threads,
    simulate,
)
from .student_all_reduce import Batch, check_training_loop, create_model

# -- 02.1 --------------------------------------------------------------------------------------------------------------
WORKERS = 6
BATCH_SECONDS = 3.0  # Virtual seconds per batch at full speed.
THROUGHPUT_PARAMETERS = {  # In every combination, each worker finishes a batch exactly at the time limit.
    "rows": Asked("batches of {:g} samples", 32, (16, 64), is_integer=True),
    "seconds": Asked("train for {:g} virtual seconds", 90, (180,)),
    "slow_2": Asked("worker 2 is {:g} times slower", 1.5, (1.25,)),
    "slow_5": Asked("worker 5 is {:g} times slower", 2.5, (3, 5)),
}
QUANTITIES = {
    "updates": "updates with the barrier",
    "barrier": "samples per virtual second with the barrier",
    "free": "samples per virtual second without the barrier",
}


@cache
def _simulate(batch_size: int, seconds: float, slow_2: float, slow_5: float) -> dict[str, float]:
    """Return the correct answer to exercise 02.1, from virtual-clock runs with and without a barrier."""

    def run(method: Method) -> Result:
        return simulate(
            tasks.quadratic(),
            method,
            lr=0.01,
            seconds=seconds,
            batch_size=batch_size,
            engine=Virtual(jitter=0),
            slow={2: slow_2, 5: slow_5},
        )

    sync = run(SyncSGD(WORKERS))
    hogwild = run(Hogwild(WORKERS))
    return {"updates": sync.updates, "barrier": sync.samples_per_second, "free": hogwild.samples_per_second}


def _mistakes(batch_size: int, seconds: float, slow: Sequence[float]) -> dict[str, list[Mistake]]:
    """Return the common mistakes for each quantity in exercise 02.1."""
    rounds = seconds / BATCH_SECONDS  # At full speed.
    factors = [1.0] * (WORKERS - len(slow)) + list(slow)
    mean = sum(factors) / WORKERS
    worst = max(factors)
    product = math.prod(factors)
    worker_rate = batch_size / BATCH_SECONDS  # Samples per second of one worker.
    full_rate = WORKERS * worker_rate
    total_speed = sum(1 / factor for factor in factors)  # In units of full-speed workers.

    mean_description = "based on the mean batch time"
    mean_hint = "A synchronous step takes the maximum of the batch times, not their mean."
    barrier_hint = "With the barrier, every worker waits for the slowest one in each step."
    unit_hint = f"Each batch contains {batch_size} samples."
    return {
        "updates": [
            Mistake(
                WORKERS * rounds / worst,
                "the number of batches",
                "Six synchronous workers do not make six times the updates. How many do they make per step?",
            ),
            Mistake(rounds, "based on the fast workers", "When does the last worker reach the barrier?"),
            Mistake(rounds / mean, mean_description, mean_hint),
            Mistake(
                rounds / product,
                "based on the product of the two slowdowns",
                "The two stragglers compute at the same time, so only the slower one matters.",
            ),
            Mistake(rounds * total_speed, "the number of batches without the barrier", barrier_hint),
        ],
        "barrier": [
            Mistake(worker_rate / worst, "one batch per step", "How many samples contribute to one update?"),
            Mistake(full_rate, "the throughput without stragglers", "How long does one synchronous step take?"),
            Mistake(full_rate / mean, mean_description, mean_hint),
            Mistake(worker_rate * total_speed, "the throughput without the barrier", barrier_hint),
            Mistake(WORKERS / BATCH_SECONDS / worst, "in batches instead of samples", unit_hint),
        ],
        "free": [
            Mistake(full_rate / worst, "the synchronous throughput", "Without the barrier, no worker waits."),
            Mistake(full_rate, "the throughput without stragglers", "The two stragglers process fewer batches."),
            Mistake(
                worker_rate * (WORKERS - len(slow)),
                "the throughput of the four fast workers alone",
                "A straggler is not gone: it still processes batches, only at a lower rate.",
            ),
            Mistake(
                full_rate / mean,
                mean_description,
                "Add up the workers' throughputs. The mean of the rates is not the inverse of the mean of the times.",
            ),
            Mistake(total_speed / BATCH_SECONDS, "in batches instead of samples", unit_hint),
        ],
    }


@expects("; ".join(QUANTITIES.values()) + ", each within 1%")
def _check_throughput(answer: Any, rows: float, seconds: float, slow_2: float, slow_5: float) -> str:
    """Check exercise 02.1, in which the student predicts the update count and throughput of six workers.

    Two of the workers are stragglers. The answer passes if each number is within 1% of the simulated value.

    Args:
        answer: A dict with the keys of `QUANTITIES`.
        rows: The batch size.
        seconds: The training time in virtual seconds.
        slow_2: The slowdown factor of worker 2.
        slow_5: The slowdown factor of worker 5.
    """
    require_keys(answer, QUANTITIES, f"Enter a dict with the keys {', '.join(map(repr, QUANTITIES))}.")

    for key, value in answer.items():
        with in_case(key):
            require_number(value, "Enter three numbers.")

    correct = _simulate(int(rows), seconds, slow_2, slow_5)
    for key, mistakes in _mistakes(int(rows), seconds, (slow_2, slow_5)).items():
        value = answer[key]
        if is_within(value, correct[key], 0.01):
            continue
        yours = f"{QUANTITIES[key]}: {value:g}"
        for wrong, description, hint in mistakes:
            if is_within(value, wrong, 0.01) or (key == "updates" and value == int(wrong)):
                raise Problem(f"{yours}, which is {description}", hint)
        direction = "too high" if value > correct[key] else "too low"
        hint = "Draw a timeline: when does each worker finish its first batch, and when does it start its second?"
        raise Problem(f"{yours}, {direction}", hint)
    return ", ".join(f"{quantity}: {answer[key]:g}" for key, quantity in QUANTITIES.items())


# -- 02.2 --------------------------------------------------------------------------------------------------------------
LR = 0.3
Sizes = Sequence[Sequence[int]]  # Batch sizes, indexed as [step][worker].
Worker = Callable[[int, nn.Module, list[Batch], list[Any], Callable[[], None], float], None]


def _initial_model() -> nn.Module:
    """Return the small float64 model that every worker starts from."""
    return create_model(seed=2).double()


def _make_batches(sizes: Sizes, dtype: torch.dtype = torch.float64) -> list[list[Batch]]:
    """Return random batches of the given sizes, indexed as [step][worker]. Their values do not depend on ``dtype``."""
    with seeded(3):
        return [[(torch.randn(size, 5).to(dtype), torch.randint(4, (size,))) for size in step] for step in sizes]


def _train(worker: Worker, case: _AveragingCase, dtype: torch.dtype) -> tuple[list[nn.Module], Any]:
    """Run a student's worker function on the virtual clock, where a backward pass takes one second.

    Args:
        worker: The student's function.
        case: The test case.
        dtype: The precision of the replicas and inputs during training.

    Returns:
        The replicas in float64, and the number of barrier calls of each worker.

    Raises:
        Problem: If a worker raises an exception or the workers deadlock.
    """
    clock = VirtualClock()
    count = len(case.delays)
    replicas = [_initial_model().to(dtype) for _ in case.delays]
    board = [None] * count
    barrier_calls = [0] * count
    batches = [list(shard) for shard in zip(*_make_batches(case.sizes, dtype))]
    barrier = clock.barrier(count)

    def meet(i: int) -> None:
        barrier_calls[i] += 1
        barrier.wait()
        clock.sleep(case.delays[i])

    def on_forward(module: nn.Module, inputs: Any, output: Tensor) -> None:
        if output.requires_grad:  # An evaluation takes no time, so it does not change the order of the workers.
            output.register_hook(lambda gradient: clock.sleep(1.0))

    for replica in replicas:
        replica.register_forward_hook(on_forward)

    bodies = [partial(worker, i, replicas[i], batches[i], board, partial(meet, i), LR) for i in range(count)]
    try:
        has_finished = run_threads(clock, bodies)
    except ProgramError as error:
        verdict = explain_error(error)
        raise Problem(verdict.yours, verdict.hint) from None
    if not has_finished:
        hint = "Every worker must call meet() equally often, on every path through the loop."
        raise Problem("deadlock: some workers wait at a barrier that the others never reach", hint)
    return [replica.double() for replica in replicas], barrier_calls


def _train_reference(weigh: Callable[[Tensor], Tensor], sizes: Sizes) -> nn.Module:
    """Train a single model on the batches of all workers, as a reference for the student's replicas.

    Args:
        weigh: A function from the batch sizes of a step to the coefficients of the workers' mean losses.
        sizes: The batch sizes of all steps.
    """
    model = _initial_model()
    for step, batches in zip(sizes, _make_batches(sizes)):
        losses = torch.stack([F.cross_entropy(model(x), y) for x, y in batches])
        loss = weigh(losses.new_tensor(step)) @ losses
        loss.backward()
        apply_gradients(model.parameters(), LR)
    return model


class _AveragingCase(NamedTuple):
    """A test case of exercise 02.2.

    Attributes:
        sizes: The batch sizes of all steps.
        delays: The virtual seconds that each worker takes to wake up after the barrier opens.
        name: The description of the case in a verdict.
        hint: Advice that points to what this case adds to the earlier ones, which the answer has passed.
    """

    sizes: Sizes
    delays: Sequence[float]
    name: str
    hint: str


_is_close = partial(has_same_weights, within=1e-5)  # Rounding in float32 is below 1e-6, and mistakes are above 1e-3.
NO_DELAYS = (0.0, 0.0, 0.0)
WRONG_REDUCTIONS = [
    Mistake(
        torch.ones_like,
        "the gradients are summed, not averaged",
        "A sum multiplies the effective learning rate by the number of workers.",
    ),
    Mistake(
        lambda sizes: sizes,
        "the gradients are multiplied by their batch sizes, but not normalized",
        "The coefficients of the gradients must add up to 1.",
    ),
    Mistake(
        lambda sizes: torch.ones_like(sizes) / len(sizes),
        "the mean is unweighted, so a sample in a small batch counts more than one in a large batch",
        "Every sample must count equally, so a gradient's coefficient depends on the number of samples behind it.",
    ),
]
CASES = [
    _AveragingCase(
        sizes=[(4, 4, 4)],
        delays=NO_DELAYS,
        name="three workers, equal batch sizes, one step",
        hint="Follow the values from board to each worker's update, which needs the mean over all 12 samples. Note "
        "that the other workers see an operation in place on a tensor in board.",
    ),
    _AveragingCase(
        sizes=[(2, 4, 7)],
        delays=NO_DELAYS,
        name="batches of 2, 4 and 7 samples",
        hint="What coefficient does each sample's gradient have in your update, and what in the mean over 13 samples?",
    ),
    _AveragingCase(
        sizes=[(4, 4, 4)] * 3,
        delays=NO_DELAYS,
        name="three steps",
        hint="A single step is correct. Follow the gradients and board from the end of one step into the next.",
    ),
    _AveragingCase(
        sizes=[(4, 4, 4)] * 3,
        delays=(2.5, 0.0, 0.0),
        name="worker 0 leaves the barrier 2.5 s after the others",
        hint="Without the delay, the weights are correct. What can the others read during the delay, and what can "
        "they overwrite in their next step?",
    ),
    _AveragingCase(
        sizes=[(3, 1, 5), (3, 6, 2), (1, 2, 2)],
        delays=NO_DELAYS,
        name="batch sizes that change from step to step",
        hint="A single step with unequal batches is correct. Which sizes enter the coefficients of the second step?",
    ),
    _AveragingCase(
        sizes=[(3, 1, 5, 2), (2, 6, 1, 4), (7, 2, 3, 3), (1, 4, 2, 1)],
        delays=(0.0, 3.5, 1.5, 0.5),
        name="four workers with changing batch sizes and different delays",
        hint="The cases with three workers pass. Does anything depend on their number, or on which of them is late?",
    ),
]


@expects("replicas that all equal one model trained on the global batch")
def _check_worker(answer: Any) -> str:
    """Check exercise 02.2, in which the student implements a worker of synchronous SGD.

    The answer is the worker function. It passes if, in every test case, all replicas end with the weights of a single
    model trained on the workers' combined batches.
    """
    require_function(answer)

    # The exercise names no precision, and a product of matrices fails if an answer assumes the other one.
    dtype = torch.float64
    try:
        _train(answer, CASES[1], dtype)
    except Problem:
        dtype = torch.float32

    for case in CASES:
        with in_case(case.name):
            _diagnose_worker(answer, case, dtype)
    return f"the same weights as with the global batch in all {len(CASES)} test cases"


def _diagnose_worker(worker: Worker, case: _AveragingCase, dtype: torch.dtype) -> None:
    """Raise `Problem` if a student's worker function fails a test case in the given precision."""
    replicas, barrier_calls = _train(worker, case, dtype)
    if len(set(barrier_calls)) > 1:
        hint = "A worker that skips the barrier may read gradients that are missing or out of date."
        raise Problem(f"the workers call meet() unequally often: {barrier_calls}", hint)
    if all(_is_close(replica, _initial_model()) for replica in replicas):
        hint = "Either the step is zero, or it does not reach the parameters: `p = …` only rebinds a name."
        raise Problem("the weights do not change", hint)

    reference = _train_reference(lambda sizes: sizes / sizes.sum(), case.sizes)
    if all(_is_close(replica, reference) for replica in replicas):
        return

    reject_mistakes(WRONG_REDUCTIONS, lambda weigh: _is_close(replicas[0], _train_reference(weigh, case.sizes)))

    is_equal = all(_is_close(replica, replicas[0]) for replica in replicas)
    state = "are equal, but differ from the single model" if is_equal else "differ from each other"
    raise Problem(f"the replicas {state}", case.hint)


# -- 02.3 --------------------------------------------------------------------------------------------------------------
FACTORS = (1, 1, 2, 4)  # The slowdown factor of each worker.
GLOBAL_BATCH = 240  # Samples per update, over all workers.
SETUP_SECONDS = 1.0  # Virtual seconds of fixed cost per batch.
SAMPLE_SECONDS = 0.05  # Virtual seconds per sample.


@expects(f"four batch sizes that sum to {GLOBAL_BATCH}, with which the workers wait for at most 2% of their time")
def _check_batch_sizes(answer: Any) -> str:
    """Check exercise 02.3, in which the student divides a batch among four workers of different speeds.

    The answer is a list with one batch size per worker. It passes if the sizes sum to `GLOBAL_BATCH` and the workers
    spend at most 2% of their time waiting at the barrier.
    """
    require_form(answer, has_length(answer, len(FACTORS)), "Enter a list of four integers, starting with worker 0.")
    require_form(answer, are_counts(answer, len(FACTORS)), "Each batch size must be a positive integer.")
    if sum(answer) != GLOBAL_BATCH:
        raise Problem(f"{sum(answer)} samples", f"The global batch must have {GLOBAL_BATCH} samples.")

    seconds = [factor * (SETUP_SECONDS + SAMPLE_SECONDS * size) for factor, size in zip(FACTORS, answer)]
    slowest = max(seconds)
    waiting = 1 - sum(seconds) / (len(seconds) * slowest)
    yours = f"batch times {', '.join(f'{s:.2f}' for s in seconds)} s: a step of {slowest:.2f} s, {waiting:.1%} waiting"
    if waiting <= 0.02:
        return yours

    last = seconds.index(slowest)
    proportional = [GLOBAL_BATCH / factor / sum(1 / other for other in FACTORS) for factor in FACTORS]
    if len(set(answer)) == 1:
        hint = "With equal batches, the fast workers wait for the stragglers. Which should get more samples?"
    elif all(abs(size - share) <= 1 for size, share in zip(answer, proportional)):
        hint = "Batch sizes proportional to speed ignore the fixed cost per batch, which is larger on a straggler."
    elif answer[-1] > answer[0]:
        hint = "A slower worker should get fewer samples, not more."
    else:
        hint = f"Worker {last} reaches the barrier last. Move some of its samples to the other workers."
    raise Problem(yours, hint)


EXERCISES = [
    Exercise(
        "02.1",
        "Throughput with two stragglers",
        "predict",
        10,
        _check_throughput,
        asked=THROUGHPUT_PARAMETERS,
        is_plain=True,
    ),
    Exercise("02.2", "Fix three bugs in a synchronous worker", "repair", 30, _check_worker),
    Exercise("02.3", "Balance the load", "design", 10, _check_batch_sizes, graded=False, is_plain=True),
    Exercise("02.4", "Data-parallel SGD with torch.distributed", "write", 30, check_training_loop, edition=2),
]
