"""Exercise checks for lesson 03: thread interleavings and locks."""

import inspect
import random
import threading
from collections.abc import Sequence
from itertools import permutations
from typing import Any

from ..exercise import TIMEOUT_HINT, Asked, Exercise, Verdict, is_number
from ..figures.interleaving import ETA, START, WRITES, interleave
from .checking import Problem, expects, in_case, is_within, require_form, require_function, require_keys
from .locking import REAL_WAIT_HINT, Update, run_schedule

ADD, STORE = WRITES
INTERLEAVING_PARAMETERS = {
    "start": Asked("starts at {:g}", START, (32, 128, 256)),
    "moves": Asked("`B` {:g} times", 6, (9,), is_integer=True),  # One update takes three operations.
}


def _simulate(start: float, moves: int) -> dict[str, float]:
    """Return the correct answer to exercise 03.1."""
    stored = interleave("ABABAB", STORE)
    added = interleave("ABABAB", ADD)
    delayed = interleave("A" + "B" * moves + "AA", STORE)
    return {
        "a": stored[-1].lost,
        "b": added[-1].lost,
        "c": sum(step.staleness > 0 for step in added),
        "d": delayed[-1].lost,
        "e": delayed[-1].w * start / START,
    }


def _mistakes(start: float, moves: int) -> dict[tuple[str, float], str]:
    """Return the hints for common wrong answers to exercise 03.1, keyed by (letter, answer)."""
    b_updates = moves // 3  # Updates that B completes while A computes.
    without_a = start * (1 - ETA) ** b_updates
    return {
        ("a", 0): "without a lock, B can overwrite what A has stored. Check which value B read",
        ("a", 2): "the last store is never overwritten, so its update is not lost",
        ("b", 1): "an update in place subtracts from the current w, which includes the other thread's update",
        ("b", 2): "an update in place subtracts from the current w, which includes the other thread's update",
        ("c", 0): "an update can be stale without being lost. Count the writes between B's read and B's write",
        ("c", 2): "the first write is fresh, because no write happens between A's read and A's write",
        ("d", 0): "A read its copy before all of B's writes, and stores it after them",
        ("d", 1): "one late store can erase more than one update. Count all writes since A's read",
        ("d", b_updates + 1): "the last store is never overwritten, so its update is not lost",
        ("d", moves): "each letter is one operation, and an update takes three",
        ("e", without_a * (1 - ETA)): "that is the result of sequential SGD, in which no update is lost",
        ("e", without_a): "that is w after B's updates, but A stores last",
        ("e", without_a - ETA * start): "that is the result of adding in place, but here A stores a copy",
    }


@expects("five numbers, {'a': …, 'b': …, 'c': …, 'd': …, 'e': …}")
def _check_interleavings(answer: Any, start: float, moves: float) -> str:
    """Check exercise 03.1, in which the student predicts what happens when two threads update one weight.

    The answer is a dict with a number for each question, "a" to "e": a count of lost updates, a count of stale updates
    or the final weight. It passes if all five equal the simulated values.
    """
    items = _simulate(start, int(moves))
    require_keys(answer, items, "Keep the stub's keys and fill in a number for each.")

    wrong = []
    for item, correct in items.items():
        value = answer[item]
        if not is_number(value):
            raise Problem(f"{item} is {value!r}, which is not a number", "Give one number per key.")
        if not is_within(value, correct, 1e-6):
            wrong.append(item)

    if not wrong:
        return "all five are correct"

    first = wrong[0]
    hints = _mistakes(start, int(moves))
    hint = hints.get((first, answer[first]), "write down the value that each thread reads, and w after each write")
    yours = f"{len(items) - len(wrong)} of 5 are correct; wrong: {', '.join(wrong)}"
    raise Problem(yours, f"{first}: {hint}.")


# -- 03.2 --------------------------------------------------------------------------------------------------------------


SCHEDULES = 40  # The number of random schedules.
EXPECTED_UPDATE = "an update function without lost updates, stale updates, deadlock or unnecessary waiting"


@expects(EXPECTED_UPDATE)
def _check_locking(answer: Any) -> str | Verdict:
    """Check exercise 03.2, in which the student protects an update of two shared numbers with locks.

    The answer is a function ``update(i, j, w, locks, compute)``. It passes if no tested thread schedule causes a
    deadlock, a lost or stale update, or unnecessary waiting.

    The function is tested in a daemon thread, which can be abandoned if the function never returns.
    """
    require_function(answer, "Write answer_03_2 = update.")

    for name in {"input", "sleep"}.intersection(answer.__code__.co_names if inspect.isfunction(answer) else ()):
        raise Problem(f"uses {name}", REAL_WAIT_HINT)

    verdicts: list[Verdict] = []
    thread = threading.Thread(target=lambda: verdicts.append(_run_schedules(answer)), daemon=True)
    thread.start()
    thread.join(30)  # The schedules take under a second unless the answer blocks forever.
    if not verdicts:
        hint = f"The check cannot interrupt a wait for anything but the given locks. Restart the kernel. {TIMEOUT_HINT}"
        raise Problem("it is still running after 30 seconds", hint)
    return verdicts[0]


HINTS = {
    "lost": "Another worker writes between your read and your write. Hold both locks from the read to the write.",
    "stale": "No update is lost, but other workers write while you compute. Hold the locks from the read to the write.",
    "slow": "These workers wait unnecessarily. Acquire only the locks of the two weights that you update.",
}


def _draw_pairs(rng: random.Random) -> list[Sequence[int]]:
    """Draw the four pairs of distinct indices into `SharedNumbers` that one worker updates."""
    return [rng.sample(range(4), 2) for _ in range(4)]


@expects(EXPECTED_UPDATE)
def _run_schedules(answer: Update) -> str:
    """Test a student's update function for deadlocks, lost or stale updates and unnecessary waiting."""
    rngs = map(random.Random, range(SCHEDULES))
    schedules = [[_draw_pairs(rng) for _ in range(3)] for rng in rngs]
    # Random schedules rarely close a cycle of waiting workers. Locks without one global order have a cycle of two or
    # three, so start the workers of each such cycle at the same instant.
    for cycle in (*permutations(range(4), 2), *permutations(range(4), 3)):
        schedules.append([[(cycle[k - 1], j)] for k, j in enumerate(cycle)])

    outcomes = []
    for number, pairs in enumerate(schedules):
        with in_case(f"in schedule {number + 1} of {len(schedules)}"):
            outcomes.append(run_schedule(answer, pairs, seed=number if number < SCHEDULES else None))

    updates, lost, stale, _ = map(sum, zip(*outcomes))
    if stale:
        yours = f"of {updates} weight updates in {len(schedules)} schedules, {lost} are lost and {stale} are stale"
        raise Problem(yours, HINTS["lost" if lost else "stale"])
    if lost:
        hint = "Follow the values of w[i] and w[j] through compute and back into w, both for i < j and for i > j."
        raise Problem("no write is stale, but the weights end with wrong values", hint)

    for a, b, c, d in permutations(range(4)):
        if run_schedule(answer, [[(a, b)], [(c, d)]], seed=None).seconds > 1.5:  # Each update takes about 1 s.
            raise Problem(f"the updates {a, b} and {c, d} share no weight, but one waits for the other", HINTS["slow"])

    return f"0 of {updates} updates are lost or stale in {len(schedules)} schedules, and no worker waits unnecessarily"


# -- 03.3 --------------------------------------------------------------------------------------------------------------


@expects("an order of nine A and nine B that loses as many updates as possible")
def _check_worst_order(answer: Any) -> str:
    """Check exercise 03.3, in which the student interleaves two threads to lose as many updates as possible.

    The answer is a string of nine "A" and nine "B" that gives the order of the threads' steps. It passes if no other
    order loses more updates.
    """
    hint = "Give a string of nine letters A and nine letters B, in upper case and without spaces."
    require_form(answer, isinstance(answer, str) and sorted(answer) == ["A"] * 9 + ["B"] * 9, hint)

    last = interleave(answer, STORE)[-1]
    lost = last.lost
    hints = {
        0: "An update is lost only if two updates overlap: both threads read before either one writes.",
        1: "A late store erases all updates since its thread's read. How many can you fit in between?",
        2: "A late store erases all updates since its thread's read. How many can you fit in between?",
        3: "Alternating loses as many. The copy that is stored last can itself result from an earlier late store.",
    }
    yours = f"{lost} of 6 updates are lost, w is {last.w:g}"
    if lost in hints:
        raise Problem(yours, hints[lost])
    return yours


EXERCISES = [
    Exercise(
        "03.1",
        "Trace an interleaving",
        "predict",
        10,
        _check_interleavings,
        asked=INTERLEAVING_PARAMETERS,
        is_plain=True,
    ),
    Exercise("03.2", "Fix two locking bugs", "repair", 25, _check_locking),
    Exercise("03.3", "The worst interleaving", "design", 10, _check_worst_order, graded=False, is_plain=True),
]
