"""Exercise checks for lesson 08: gossip."""

import random
from collections.abc import Callable, Collection, Sequence
from typing import Any

from ...topology import peers_of
from ..exercise import Asked, Exercise, has_length
from ..figures.gossip_steps import exchanges_to_agree
from .checking import Problem, expects, find_hint, format_near, require_form, require_number


# -- 08.1 --------------------------------------------------------------------------------------------------------------
@expects("the value to which the three workers converge, rounded to one decimal or to within 0.02")
def _check_lost_message(answer: Any, x0: float, x1: float, x2: float) -> str:
    """Check exercise 08.1, in which the student predicts the result of push-sum after a lost message.

    Three workers start at ``x0``, ``x1`` and ``x2``. Worker 0 sends to worker 1, whose message to worker 2 is then
    lost. The answer is the value to which they converge. It passes if it matches their weighted mean.
    """
    require_number(answer, "Submit one number, such as 4.5.")

    # Each message carries half of its sender's mass, so worker 1 has 1.5 before it sends.
    masses = [0.5, 0.75, 1.0]
    values = [x0, (0.5 * x0 + x1) / 1.5, x2]
    weighted_sum = sum(mass * x for mass, x in zip(masses, values))

    def matches(value: float) -> bool:
        """Return whether the answer is within 0.02 of a value, or is that value rounded to one decimal."""
        return bool(abs(answer - value) <= 0.02 or round(answer, 4) == round(value, 1))

    if matches(weighted_sum / sum(masses)):
        return f"{answer:g}"

    mistakes = [
        (
            (x0 + x1 + x2) / 3,
            "That is the mean of the initial values. What did the lost message carry besides a number?",
        ),
        (weighted_sum / 3, "You divided by 3, the initial total mass. How much mass is left after the loss?"),
        (
            sum(values) / 3,
            "That is the unweighted mean after the loss. Do all three values count the same in push-sum?",
        ),
    ]
    hint = "What are each worker's value and mass after each message, and which two sums are conserved from then on?"
    raise Problem(f"{answer:g}", find_hint(mistakes, matches, hint))


# -- 08.2 --------------------------------------------------------------------------------------------------------------
SHARD_SIZES = [600, 200, 130, 70]


@expects("an exchange that conserves size_x·x + size_y·y, keeps concurrent updates and leads to consensus")
def _check_weighted_exchange(answer: Any) -> str:
    """Check exercise 08.2, in which the student implements pairwise averaging weighted by shard size.

    The answer is a pair of functions: ``receive`` updates the receiver, and ``settle`` applies the reply to the sender.
    To pass, repeated exchanges must bring four workers to the same value.

    Every exchange must conserve the weighted sum, even if the sender trains while it waits for the reply, and even if
    another exchange is in flight. Each simulation adds one of these difficulties, which tells what caused a failure.
    """
    require_form(
        answer, has_length(answer, 2) and all(map(callable, answer)), "Submit both functions: (receive, settle)."
    )

    values = _simulate_exchanges(answer)
    spread = max(values) - min(values)
    if spread > 1e-3:
        raise Problem(
            f"the sum is conserved, but after 400 exchanges four workers are still {spread:.2g} apart",
            "Conserving the sum is not enough. Repeated exchanges must bring all workers to the same value.",
        )

    hint = (
        "This fails only if the sender has trained since it sent x. Its concurrent update must survive. Which reply is "
        "still valid after x has changed?"
    )
    _simulate_exchanges(answer, max_update=0.5, hint=hint)
    hint = (
        "This fails only while another exchange is in flight. receive and settle run on different workers, so the "
        "reply is all that they can share."
    )
    _simulate_exchanges(answer, max_update=0.5, senders=2, hint=hint)
    return f"workers with {SHARD_SIZES} samples converge to the weighted mean, {values[0]:.3f}"


def _simulate_exchanges(
    answer: Sequence[Callable[..., Any]], max_update: float = 0.0, senders: int = 1, hint: str = ""
) -> list[float]:
    """Return the values of four workers after 400 rounds. Raise `Problem` if an exchange changes the weighted sum.

    Args:
        answer: The student's ``receive`` and ``settle``.
        max_update: The largest change of a sender's value while it waits for the reply.
        senders: The number of exchanges in flight in each round. Their replies arrive in random order.
        hint: The hint for a changed sum. By default, it says whether the receiver's new value is the weighted mean.
    """
    receive, settle = answer
    values = [0.9, 0.1, -0.6, 1.7]
    rng = random.Random(0)
    for _ in range(400):
        workers = rng.sample(range(4), 2 * senders)
        in_flight = [
            (i, j, receive(values[i], values[j], SHARD_SIZES[i], SHARD_SIZES[j]))
            for i, j in zip(workers[::2], workers[1::2])
        ]
        rng.shuffle(in_flight)
        for i, j, received in in_flight:
            if not (isinstance(received, Collection) and len(received) == 2):
                raise Problem(f"receive returns {received!r}", "Return two values: the new y and a reply.")
            new_y, reply = received
            x = values[i] + rng.uniform(-max_update, max_update)
            new_x = settle(x, reply)
            if new_x is None:
                raise Problem("settle returns None", "Return the new value of x.")

            y, size_x, size_y = values[j], SHARD_SIZES[i], SHARD_SIZES[j]
            before = size_x * x + size_y * y
            after = size_x * new_x + size_y * new_y
            if not abs(after - before) <= 1e-4 * (size_x + size_y):  # This allows for rounding.
                yours = (
                    f"x = {values[i]:.3g} is sent to y = {y:.3g}, and x is {x:.3g} when the reply arrives. They become "
                    f"{new_x:.3g} and {new_y:.3g}, so {size_x}·x + {size_y}·y changes from {before:.2f} to {after:.2f}"
                )
                if abs(new_y - before / (size_x + size_y)) < 1e-4:
                    raise Problem(yours, hint or "The new y is right, but the new x is not. What does the reply do?")
                raise Problem(yours, hint or "The new y is not the mean of x and y, weighted by these shard sizes.")
            values[i], values[j] = float(new_x), float(new_y)
    return values


# -- 08.3 --------------------------------------------------------------------------------------------------------------
WORKERS = 16
MAX_DEGREE = 3
MAX_EXCHANGES = 40


@expects(
    f"{WORKERS} workers with at most {MAX_DEGREE} neighbors each, for which exchanges_to_agree gives a bound of at "
    f"most {MAX_EXCHANGES} exchanges per worker"
)
def _check_graph(answer: Any) -> str:
    """Check exercise 08.3, in which the student designs a communication graph for 16 workers.

    The answer is the graph. It passes if no worker has more than three neighbors and the bound of `exchanges_to_agree`
    is at most `MAX_EXCHANGES`. A typical run reaches consensus sooner than that bound.
    """
    edges = {frozenset((i, j)) for i, peers in enumerate(peers_of(answer, WORKERS)) for j in peers}
    degree = max(sum(i in edge for edge in edges) for i in range(WORKERS))
    bound = exchanges_to_agree(answer, WORKERS)
    yours = f"up to {degree} neighbors, and a bound of {format_near(bound, MAX_EXCHANGES)} exchanges per worker"
    if degree > MAX_DEGREE:
        raise Problem(yours, f"A worker has too many neighbors. The limit is {MAX_DEGREE}.")
    if bound <= MAX_EXCHANGES:
        return yours

    hint = "The spectral gap is too small. Is there a large group of workers that only a few edges connect to the rest?"
    raise Problem(yours, hint)


CONSENSUS_PARAMETERS = {
    "x0": Asked("worker 0's is {:g}", 6, (8, 9, 10)),
    "x1": Asked("worker 1's is {:g}", 0),
    "x2": Asked("worker 2's is {:g}", 3, (5,)),
}
EXERCISES = [
    Exercise("08.1", "A lost message", "predict", 10, _check_lost_message, asked=CONSENSUS_PARAMETERS, is_plain=True),
    Exercise("08.2", "Averaging with unequal shards", "repair", 25, _check_weighted_exchange),
    Exercise("08.3", "Design a topology", "design", 20, _check_graph, graded=False),
]
