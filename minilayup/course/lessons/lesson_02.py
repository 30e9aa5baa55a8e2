"""Exercise checks for lesson 02: synchronous data-parallel SGD."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ... import rules, tasks
from ...clocks import VirtualClock
from ...methods import Hogwild, Method, SyncSGD
from ...runtime.engines.in_process import Virtual
from ...runtime.engines.process_state import seeded
from ...runtime.results.result import Result
from ...threads import Deadlock, Program, ProgramError
from ...train import train
from ..exercise import Asked, Exercise, Mistake, Verdict, has_same_weights, is_number

Batch = tuple[Tensor, Tensor]

# -- 02.1 --------------------------------------------------------------------------------------------------------------
WORKERS = 6
BATCH_SECONDS = 3.0  # Virtual seconds per batch at full speed.
THROUGHPUT_PARAMETERS = {  # In every combination, each worker finishes a batch exactly at the time limit.
    "rows": Asked("batches of {:g} rows", 32, (16, 64)),
    "seconds": Asked("train for {:g} virtual seconds", 90, (180,)),
    "slow_2": Asked("worker 2 is {:g} times slower", 1.5, (1.25,)),
    "slow_5": Asked("worker 5 is {:g} times slower", 2.5, (3, 5)),
}
QUANTITIES = {
    "updates": "updates with the barrier",
    "barrier": "samples per virtual second with the barrier",
    "free": "samples per virtual second without it",
}


@cache
def _simulate(batch_size: int, seconds: float, slow_2: float, slow_5: float) -> dict[str, float]:
    """Return the correct answer to exercise 02.1, from virtual-clock runs with and without a barrier."""

    def run(method: Method) -> Result:
        return train(
            tasks.quadratic(),
            method,
            seconds=seconds,
            batch_size=batch_size,
            engine=Virtual(jitter=0),
            slow={2: slow_2, 5: slow_5},
            rule=rules.SGD(lr=0.01),
            trace=False,
            progress=False,
            evaluate_every=10**9,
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
    full_rate = WORKERS * batch_size / BATCH_SECONDS
    total_speed = sum(1 / factor for factor in factors)  # In units of full-speed workers.

    mean_description = "the pace of the mean batch time"
    mean_hint = "A barrier does not open after the mean of the times."
    barrier_hint = "With the barrier all wait for each other."
    unit_hint = f"A batch is {batch_size} samples."
    return {
        "updates": [
            Mistake(
                WORKERS * rounds / worst,
                "each worker's batch counted as an update",
                "N workers do not make N times the updates: how many do they make in one round?",
            ),
            Mistake(rounds, "the pace of the fast workers", "When is the last of the six at the barrier?"),
            Mistake(rounds / mean, mean_description, mean_hint),
            Mistake(
                rounds / product,
                "both slow workers' factors multiplied",
                "The two slow workers compute at the same time, not one after the other.",
            ),
            Mistake(rounds * total_speed, "the batches that are done without the barrier", barrier_hint),
        ],
        "barrier": [
            Mistake(worker_rate / worst, "one batch a round", "How many rows go into one update of six workers?"),
            Mistake(full_rate, "six workers of which none is slow", "How long does a round take?"),
            Mistake(full_rate / mean, mean_description, mean_hint),
            Mistake(worker_rate * total_speed, "what they do without the barrier", barrier_hint),
            Mistake(WORKERS / BATCH_SECONDS / worst, "batches, not samples", unit_hint),
        ],
        "free": [
            Mistake(full_rate / worst, "the slowest one's pace", "Nobody waits for the slowest here."),
            Mistake(full_rate, "six workers of which none is slow", "The two slow ones do less. How much less?"),
            Mistake(
                worker_rate * (WORKERS - len(slow)),
                "four workers, as if the slow ones did nothing",
                "A slow worker is not gone.",
            ),
            Mistake(
                full_rate / mean,
                mean_description,
                "Add up what each worker does in a second; the mean of the times does not give that.",
            ),
            Mistake(total_speed / BATCH_SECONDS, "batches, not samples", unit_hint),
        ],
    }


def _check_throughput(answer: Any, rows: float, seconds: float, slow_2: float, slow_5: float) -> Verdict:
    """Check exercise 02.1, in which the student predicts the update count and throughput of six workers.

    Two of the workers are stragglers. The answer passes if each number is within 1% of the simulated value.

    Args:
        answer: A dict with the keys of `QUANTITIES`.
        rows: The batch size.
        seconds: The training time in virtual seconds.
        slow_2: The slowdown factor of worker 2.
        slow_5: The slowdown factor of worker 5.
    """
    expected = "; ".join(QUANTITIES.values()) + ": each within 1 %"
    if not isinstance(answer, dict) or set(answer) != set(QUANTITIES):
        return Verdict(False, expected, f"{answer!r}", f"Give a dict with the keys {', '.join(map(repr, QUANTITIES))}.")

    for key, value in answer.items():
        if not is_number(value):
            return Verdict(False, expected, f"{key}: {value!r}, which is no number", "Give three numbers.")

    correct = _simulate(int(rows), seconds, slow_2, slow_5)
    for key, quantity in QUANTITIES.items():
        value = answer[key]
        if abs(value - correct[key]) <= 0.01 * correct[key]:
            continue
        for wrong, description, hint in _mistakes(int(rows), seconds, (slow_2, slow_5))[key]:
            if abs(value - wrong) <= 0.01 * wrong or (key == "updates" and value == int(wrong)):
                return Verdict(False, expected, f"{quantity}: {value:g}, which is {description}", hint)
        direction = "too many" if value > correct[key] else "too few"
        hint = "Write down when each of the six finishes its first batch, and when its second one begins."
        return Verdict(False, expected, f"{quantity}: {value:g}, {direction}", hint)
    return Verdict(True, expected, ", ".join(f"{quantity}: {answer[key]:g}" for key, quantity in QUANTITIES.items()))


# -- 02.2 --------------------------------------------------------------------------------------------------------------
LR = 0.3
Worker = Callable[[int, nn.Module, list[Batch], list[Any], Callable[[], None], float], None]


def _initial_model() -> nn.Module:
    """Return the small float64 model that every worker starts from."""
    with seeded(2):
        return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 4)).double()


def _make_batches(sizes: Sequence[int], rounds: int) -> list[list[Batch]]:
    """Return random batches indexed as [worker][round], given each worker's batch size."""
    with seeded(3):
        return [
            [(torch.randn(size, 5, dtype=torch.float64), torch.randint(4, (size,))) for _ in range(rounds)]
            for size in sizes
        ]


def _train(worker: Worker, sizes: Sequence[int], rounds: int, delays: Sequence[float]) -> tuple[list[nn.Module], Any]:
    """Run a student's worker function on the virtual clock, where a forward pass takes one second.

    Args:
        worker: The student's function.
        sizes: The batch size of each worker.
        rounds: The number of batches per worker.
        delays: The virtual seconds that each worker takes to wake up after the barrier opens.

    Returns:
        The replicas, and the number of barrier calls of each worker.

    Raises:
        ProgramError: If a worker raises an exception or the workers deadlock.
    """
    clock = VirtualClock()
    count = len(sizes)
    replicas = [_initial_model() for _ in sizes]
    board = [None] * count
    barrier_calls = [0] * count
    batches = _make_batches(sizes, rounds)
    barrier = clock.barrier(count)

    def meet(i: int) -> None:
        barrier_calls[i] += 1
        barrier.wait()
        clock.sleep(delays[i])

    for replica in replicas:
        replica.register_forward_pre_hook(lambda module, inputs: clock.sleep(1.0))

    bodies = [partial(worker, i, replicas[i], batches[i], board, partial(meet, i), LR) for i in range(count)]
    clock.run([Program(i, body, index=i) for i, body in enumerate(bodies)])
    return replicas, barrier_calls


def _train_reference(reduction: str, sizes: Sequence[int], rounds: int) -> nn.Module:
    """Train a single model on the batches of all workers, as a reference for the student's replicas.

    Args:
        reduction: "concatenate" trains on one large batch, which is correct. "sum", "mean" and "weighted sum" combine
            the workers' losses in ways that students commonly get wrong.
        sizes: The batch size of each worker.
        rounds: The number of batches per worker.
    """
    model = _initial_model()
    for batches in zip(*_make_batches(sizes, rounds)):
        if reduction == "concatenate":
            x, y = (torch.cat(parts) for parts in zip(*batches))
            loss = F.cross_entropy(model(x), y)
        else:
            losses = [F.cross_entropy(model(x), y) for x, y in batches]
            weights = {
                "sum": [1.0] * len(sizes),
                "mean": [1 / len(sizes)] * len(sizes),
                "weighted sum": [float(len(y)) for _, y in batches],
            }[reduction]
            loss = torch.stack([weight * worker_loss for weight, worker_loss in zip(weights, losses)]).sum()
        gradients = torch.autograd.grad(loss, list(model.parameters()))
        with torch.no_grad():
            for parameter, gradient in zip(model.parameters(), gradients):
                parameter.sub_(gradient, alpha=LR)
    return model


class _Case(NamedTuple):
    """A test case of exercise 02.2: the arguments of `_train`, and the feedback for an answer that fails it."""

    sizes: Sequence[int]
    rounds: int
    delays: Sequence[float]
    name: str
    description: str
    hint: str


_is_close = partial(has_same_weights, within=1e-9)  # The order of summation differs.
NO_DELAYS = (0.0, 0.0, 0.0)
WRONG_REDUCTIONS = [
    Mistake(
        "sum",
        "the gradients are added, not averaged: a step as many times too long as there are workers",
        "The mean, not the sum: otherwise more workers mean a larger learning rate.",
    ),
    Mistake(
        "weighted sum",
        "the gradients are multiplied by their rows, and never divided by all rows",
        "The weights of the gradients have to add up to 1.",
    ),
    Mistake(
        "mean",
        "the plain mean of the gradients: a row in a small batch counts more than one in a large batch",
        "What weight does each row have in the loss of one batch of 12? Workers may put more on the board.",
    ),
]
CASES = [
    _Case(
        sizes=(4, 4, 4),
        rounds=1,
        delays=NO_DELAYS,
        name="three workers, equal batches, one round",
        description="the weights are not those of one big batch",
        hint="Compare the update with the mean of the three gradients on the board.",
    ),
    _Case(
        sizes=(2, 4, 6),
        rounds=1,
        delays=NO_DELAYS,
        name="batches of 2, 4 and 6 rows",
        description="the weights are not those of one big batch",
        hint="What weight does each row have in the loss of one batch of 12?",
    ),
    _Case(
        sizes=(4, 4, 4),
        rounds=3,
        delays=NO_DELAYS,
        name="three rounds",
        description="the first round is right, later ones are not",
        hint="What is left over from the round before?",
    ),
    _Case(
        sizes=(4, 4, 4),
        rounds=3,
        delays=(2.5, 0.0, 0.0),
        name="worker 0 sees the barrier open 2.5 s after the others",
        description="the replicas drift apart: worker 0 finds gradients of the next round on the board",
        hint="How can a worker know, before it puts its next gradient on the board, that all have read the last one?",
    ),
    _Case(
        sizes=(3, 1, 5),
        rounds=4,
        delays=(0.0, 3.5, 1.5),
        name="unequal batches and late workers together",
        description="the two do not work together",
        hint="What else is on the board must belong to the same round as the gradients.",
    ),
]


def _check_worker(answer: Any) -> Verdict:
    """Check exercise 02.2, in which the student implements a worker of synchronous SGD.

    The answer is the worker function. It passes if, in every test case, all replicas end with the weights of a single
    model trained on the workers' combined batches.
    """
    expected = "replicas that stay equal, and equal to one model that is given all workers' rows as one big batch"
    if not callable(answer):
        return Verdict(False, expected, f"{answer!r}, which cannot be called", "Give the function itself.")

    for case in CASES:
        if problem := _diagnose_worker(answer, case):
            description, hint = problem
            return Verdict(False, expected, f"{case.name}: {description}", hint)
    return Verdict(True, expected, f"equal to one big batch in {len(CASES)} cases")


def _diagnose_worker(worker: Worker, case: _Case) -> tuple[str, str] | None:
    """Return (description, hint) if a student's worker function fails a test case, or None."""
    try:
        replicas, barrier_calls = _train(worker, case.sizes, case.rounds, case.delays)
    except ProgramError as error:
        if isinstance(error.__cause__, Deadlock):
            hint = "Count the calls of meet() on every way through the loop: all workers need equally many."
            return "every worker waits for another one", hint
        hint = "Is everything on the board when it is read? Put it there before the barrier, read it after."
        return str(error), hint

    if len(set(barrier_calls)) > 1:
        hint = "Who does not wait goes on with what is on the board at that moment."
        return f"calls of meet(), worker by worker: {barrier_calls}", hint
    if all(_is_close(replica, _initial_model()) for replica in replicas):
        return "no weight changes", "Which line writes to the parameters?"

    reference = _train_reference("concatenate", case.sizes, case.rounds)
    if all(_is_close(replica, reference) for replica in replicas):
        return None

    for mistake in WRONG_REDUCTIONS:
        if _is_close(replicas[0], _train_reference(mistake.answer, case.sizes, case.rounds)):
            return mistake.description, mistake.hint

    if case.rounds == 1 and not _is_close(replicas[0], replicas[1]):
        return "each replica has gone its own way", "Whose gradients does a worker use for its write?"
    return case.description, case.hint


# -- 02.3 --------------------------------------------------------------------------------------------------------------
FACTORS = (1, 1, 2, 4)  # The slowdown factor of each worker.
GLOBAL_BATCH = 240  # Samples per update, over all workers.
SETUP_SECONDS = 1.0  # Virtual seconds of fixed cost per batch.
SAMPLE_SECONDS = 0.05  # Virtual seconds per sample.


def _check_batch_sizes(answer: Any) -> Verdict:
    """Check exercise 02.3, in which the student divides a batch among four workers of different speeds.

    The answer is a list with one batch size per worker. It passes if the sizes sum to `GLOBAL_BATCH` and the workers
    spend at most 2% of their time waiting at the barrier.
    """
    expected = (
        f"four whole numbers of rows, {GLOBAL_BATCH} together, "
        "with which the workers wait for at most 2 % of their time"
    )
    if not isinstance(answer, (list, tuple)) or len(answer) != len(FACTORS):
        return Verdict(False, expected, f"{answer!r}", "Give a list of four numbers, worker 0 first.")
    if any(isinstance(size, bool) or not isinstance(size, int) or size < 1 for size in answer):
        return Verdict(False, expected, f"{answer!r}", "Each worker takes at least one row, and no part of one.")
    if sum(answer) != GLOBAL_BATCH:
        return Verdict(
            False, expected, f"{sum(answer)} rows", f"The update is to be that of a batch of {GLOBAL_BATCH}."
        )

    seconds = [factor * (SETUP_SECONDS + SAMPLE_SECONDS * size) for factor, size in zip(FACTORS, answer)]
    slowest = max(seconds)
    waiting = 1 - sum(seconds) / (len(seconds) * slowest)
    yours = f"batch times {', '.join(f'{s:.2f}' for s in seconds)} s: a round of {slowest:.2f} s, {waiting:.1%} waiting"
    if waiting <= 0.02:
        return Verdict(True, expected, yours)

    last = seconds.index(slowest)
    proportional = [GLOBAL_BATCH / factor / sum(1 / other for other in FACTORS) for factor in FACTORS]
    if len(set(answer)) == 1:
        hint = "Equal batches make the fast wait for the slow. Who should take more rows?"
    elif all(abs(size - share) <= 1 for size, share in zip(answer, proportional)):
        hint = "Rows in proportion to the speeds would do if a batch without rows took no time. Here it takes 1 s."
    elif answer[-1] > answer[0]:
        hint = "A worker that is slower should take fewer rows, not more."
    else:
        hint = f"Worker {last} is the last at the barrier: give some of its rows to the others."
    return Verdict(False, expected, yours, hint)


EXERCISES = [
    Exercise("02.1", "Six workers, two of them slow", "predict", 10, _check_throughput, asked=THROUGHPUT_PARAMETERS),
    Exercise("02.2", "A synchronous worker with three faults", "repair", 30, _check_worker),
    Exercise("02.3", "Batches so that nobody waits", "design", 10, _check_batch_sizes, graded=False),
]
