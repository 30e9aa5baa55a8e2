"""Exercise checks for lesson 03: thread interleavings and locks."""

from __future__ import annotations

import inspect
import random
import threading
import time
from typing import Any

from ..exercise import Asked, Exercise, Verdict, is_number
from ..figures.scheduler import ETA, START, WRITES, interleave
from .locking import Trial, Update

ADD, STORE = WRITES
INTERLEAVING_PARAMETERS = {
    "start": Asked("starts at {:g}", START, (32, 128, 256)),
    "moves": Asked("`A`, {:g} times `B`, `AA`", 6, (9,)),  # One update takes three moves.
}


def _items(moves: int) -> dict[str, tuple[str, str, str]]:
    """Return the questions of exercise 03.1 as {letter: (thread order, write mode, quantity to predict)}."""
    alternating = "ABABAB"
    delayed = "A" + "B" * moves + "AA"
    return {
        "a": (alternating, STORE, "lost"),
        "b": (alternating, ADD, "lost"),
        "c": (alternating, ADD, "stale"),
        "d": (delayed, STORE, "lost"),
        "e": (delayed, STORE, "w"),
    }


def _mistakes(start: float, moves: int) -> dict[tuple[str, float], str]:
    """Return the hints for common wrong answers to exercise 03.1, keyed by (letter, answer)."""
    b_updates = moves // 3  # Updates that B completes while A computes.
    without_a = start * (1 - ETA) ** b_updates
    return {
        ("a", 0): "without a lock nothing keeps B from storing over what A has stored: follow what B had read",
        ("a", 2): "of two stores, the later one always stays",
        ("b", 1): "a race need not lose anything: in place, the write takes w as it is then, and adds to it",
        ("b", 2): "a race need not lose anything: in place, the write takes w as it is then, and adds to it",
        ("c", 0): "not lost does not mean fresh: count the writes between B's read and B's write",
        ("c", 2): "the first write is fresh: nobody has written between A's read and A's write",
        ("d", 0): "A's copy is older than all of B's writes, and A stores it last",
        ("d", 1): "one late store can erase more than one update: count all writes since A's read",
        ("d", b_updates + 1): "the last store always stays",
        ("d", moves): "a letter is one move, and an update takes three",
        ("e", without_a * (1 - ETA)): "that is w with all updates in it, one after the other",
        ("e", without_a): "that is w without A's update; but A stores last",
        ("e", without_a - ETA * start): "that is what adding in place gives; here A stores a copy",
    }


def _check_interleavings(answer: Any, start: float, moves: float) -> Verdict:
    """Check exercise 03.1, in which the student predicts what happens when two threads update one weight.

    The answer is a dict with a number for each question, "a" to "e": a count of lost updates, a count of stale updates
    or the final weight. It passes if all five equal the simulated values.
    """
    expected = "five numbers, {'a': …, 'b': …, 'c': …, 'd': …, 'e': …}"
    items = _items(int(moves))
    if not isinstance(answer, dict) or set(answer) != set(items):
        return Verdict(False, expected, f"{answer!r}", "Fill in the numbers of the stub, and keep its letters.")

    wrong = []
    for item, (order, write, quantity) in items.items():
        value = answer[item]
        if not is_number(value):
            return Verdict(False, expected, f"{item} is {value!r}, which is no number", "Give one number for each.")
        steps = interleave(order, write)
        writes = [step for step in steps if step.kind == "write"]
        correct = {
            "lost": len(writes) - len(steps[-1].kept),
            "stale": sum(step.staleness > 0 for step in writes),
            "w": steps[-1].w * start / START,
        }[quantity]
        if value != correct:
            wrong.append(item)

    if not wrong:
        return Verdict(True, expected, "all five are right")

    first = wrong[0]
    hints = _mistakes(start, int(moves))
    hint = hints.get((first, answer[first]), "write down what each thread has read, then what each write does")
    yours = f"{len(items) - len(wrong)} of 5 are right; {', '.join(wrong)} {'is' if len(wrong) == 1 else 'are'} not"
    return Verdict(False, expected, yours, f"{first}: {hint}.")


# -- 03.2 --------------------------------------------------------------------------------------------------------------


SCHEDULES = 40


def _check_locking(answer: Any) -> Verdict:
    """Check exercise 03.2, in which the student protects an update of two shared numbers with locks.

    The answer is a function ``update(i, j, w, locks, compute)``. It passes if no tested thread schedule causes a
    deadlock, a lost or stale update, or unnecessary waiting.

    The function is tested in a daemon thread, which can be abandoned if the function never returns.
    """
    expected = "an update(i, j, w, locks, compute) that loses nothing, uses nothing old and never blocks"
    if not callable(answer):
        return Verdict(False, expected, f"{answer!r}, which is no function", "Write answer_03_2 = update.")

    blocker = _find_blocking_name(answer)
    if blocker:
        hint = "The virtual clock does not see it: use the locks you are given."
        return Verdict(False, expected, f"uses {blocker}", hint)

    verdicts: list[Verdict] = []
    thread = threading.Thread(target=lambda: verdicts.append(_run_schedules(answer, expected)), daemon=True)
    thread.start()
    thread.join(30)  # The schedules take under a second unless the answer blocks forever.
    if not verdicts:
        hint = "Wait with the given locks only; then restart the kernel, for that thread is still there."
        return Verdict(False, expected, "it waits for something that the virtual clock does not see", hint)
    return verdicts[0]


def _find_blocking_name(answer: Any) -> str:
    """Return the name of a module, lock or builtin with which an answer could block in wall-clock time, or ""."""
    if not inspect.isfunction(answer):
        return ""
    variables = inspect.getclosurevars(answer)
    locks = (type(threading.Lock()), type(threading.RLock()), threading.Condition, threading.Semaphore)
    for name, value in {**variables.globals, **variables.nonlocals}.items():
        if value in (threading, time) or isinstance(value, locks):
            return name
    return "input" if "input" in variables.builtins else ""


HINTS = {
    "deadlock": "Each holds what another one waits for. In which order does each worker take its two locks?",
    "a lock that is kept": "Give back each lock that you have taken.",
    "no single computation": "Call compute(first, second) once, with what you have read.",
    "an error": "The update must take (i, j, w, locks, compute) and run through.",
    "lost": "What happens between a read and its write? A lock must be held at both, and from one to the other.",
    "stale": "Nothing was lost, but others wrote while you computed. Hold the locks from the read to the write.",
    "slow": "They wait for each other in vain: lock no more than the two numbers need.",
}


def _draw_pairs(rng: random.Random) -> list[tuple[int, int]]:
    """Draw the four pairs of distinct indices into `SharedNumbers` that one worker updates."""
    draws = [rng.sample(range(4), 2) for _ in range(4)]
    return [(i, j) for i, j in draws]


def _run_schedules(answer: Update, expected: str) -> Verdict:
    """Test a student's update function for deadlocks, lost or stale updates and unnecessary waiting."""
    updates = 0
    lost = 0
    stale = 0
    for seed in range(SCHEDULES):
        rng = random.Random(seed)
        pairs = [_draw_pairs(rng) for _ in range(3)]
        trial = Trial(answer, pairs, seed)
        if trial.problem:
            yours = f"{trial.problem} in schedule {seed} of {SCHEDULES}: {trial.details}"
            return Verdict(False, expected, yours, HINTS[trial.problem])
        updates += trial.updates
        lost += trial.lost
        stale += trial.stale

    if lost or stale:
        yours = f"of {updates} updates of a number in {SCHEDULES} schedules, {lost} are lost and {stale} are stale"
        return Verdict(False, expected, yours, HINTS["lost" if lost else "stale"])

    disjoint = Trial(answer, [[(0, 1)] * 5, [(3, 2)] * 5], seed=None)
    if disjoint.seconds > 5.5:
        yours = f"two workers that share no number take {disjoint.seconds:g} virtual seconds; 5 are enough"
        return Verdict(False, expected, yours, HINTS["slow"])

    yours = f"0 of {updates} updates are lost or stale in {SCHEDULES} schedules, and nobody waits in vain"
    return Verdict(True, expected, yours)


# -- 03.3 --------------------------------------------------------------------------------------------------------------


def _check_worst_order(answer: Any) -> Verdict:
    """Check exercise 03.3, in which the student interleaves two threads to lose as many updates as possible.

    The answer is a string of nine "A" and nine "B" that gives the order of the threads' steps. It passes if no other
    order loses more updates.
    """
    expected = "18 letters, nine A and nine B, after which w holds as few updates as possible"
    if not isinstance(answer, str) or sorted(answer) != ["A"] * 9 + ["B"] * 9:
        yours = f"{answer!r}" if not isinstance(answer, str) else f"{answer.count('A')} A and {answer.count('B')} B"
        return Verdict(False, expected, yours, "Each thread reads, computes and writes three times: nine letters.")

    last = interleave(answer, STORE)[-1]
    lost = 6 - len(last.kept)
    hints = {
        0: "Let one thread read before the other one writes.",
        1: "Let a thread read early, and write late.",
        2: "Let a thread read early, and write late.",
        3: "Better than taking turns: the copy that is stored last can itself come from a late store of an old copy.",
    }
    return Verdict(lost >= 4, expected, f"{lost} of 6 updates are lost, w is {last.w:g}", hints.get(lost, ""))


EXERCISES = [
    Exercise("03.1", "What comes out?", "predict", 10, _check_interleavings, asked=INTERLEAVING_PARAMETERS),
    Exercise("03.2", "Two locks", "repair", 25, _check_locking),
    Exercise("03.3", "The worst scheduler", "design", 10, _check_worst_order, graded=False),
]
