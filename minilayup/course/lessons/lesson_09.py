"""Exercise checks for lesson 09: LayUp."""

from __future__ import annotations

import random
from statistics import fmean
from typing import Any

from ... import rules
from ...experiments import theory
from ...methods import Method
from ...run import Diverged
from ...runtime.engines.in_process import Virtual
from ...train import train
from ..exercise import Asked, Exercise, Verdict, is_method_with_rate, is_number
from ..resources import small_task
from .student_layup import check_layup

# -- 09.1 --------------------------------------------------------------------------------------------------------------
QUANTITIES = {
    "average": "worker 3's part of the steps that count, with the pair average",
    "push-sum": "worker 3's part of the steps that count, with push-sum",
    "mass": "worker 3's part of the mass, with push-sum",
}


def _check_shares(answer: Any, slow_2: float, slow_3: float) -> Verdict:
    """Check exercise 09.1, in which the student predicts a straggler's influence on the averaged model.

    The answer is a dict of percentages for worker 3: its share of the model's steps under pairwise averaging and under
    push-sum, and its share of the push-sum weight. It passes if each is within 2 points of the theoretical value.

    Workers 0 and 1 run at full speed. ``slow_2`` and ``slow_3`` are the slowdown factors of workers 2 and 3.
    """
    expected = "; ".join(QUANTITIES.values()) + ": per cent, each to within 2"
    if not isinstance(answer, dict) or set(answer) != set(QUANTITIES) or not all(map(is_number, answer.values())):
        return Verdict(
            False, expected, f"{answer!r}", f"Give a dict with a number for {', '.join(map(repr, QUANTITIES))}."
        )

    speeds = [1.0, 1.0, 1 / slow_2, 1 / slow_3]
    correct = {rule: _last_percent(theory.progress_shares(speeds, rule)) for rule in ("average", "push-sum")}
    correct["mass"] = _last_percent([1 / speed for speed in speeds])
    for key, quantity in QUANTITIES.items():
        if abs(answer[key] - correct[key]) <= 2:
            continue
        hints = [hint for wrong, hint in _mistakes(speeds)[key] if abs(answer[key] - wrong) <= 1]
        hint = hints[0] if hints else "Write down for each worker: its speed, its weight, and their product."
        if 0 < answer[key] < 1:
            hint = "Per cent are asked for: 50, not 0.5."
        return Verdict(False, expected, f"{quantity}: {answer[key]:g} %", hint)
    return Verdict(True, expected, ", ".join(f"{key} {answer[key]:.3g} %" for key in QUANTITIES))


def _mistakes(speeds: list[float]) -> dict[str, list[tuple[float, str]]]:
    """Return (wrong percentage, hint) for the common mistakes in each quantity of exercise 09.1."""
    slow = speeds[-1]
    steps = _last_percent(speeds)
    mass = _last_percent([1 / speed for speed in speeds])
    return {
        "average": [
            (25, "Everyone has an equal say in this rule. But does everyone make equally many steps?"),
            (100 * slow, "That is its speed beside a fast worker's. What do all four make together?"),
            (100 * slow / 4, "That is its speed over four fast workers'. The others are not all fast."),
        ],
        "push-sum": [
            (steps, "That is its part of the steps that are made. Here its mass has a say, too."),
            (mass, "That is the mass it gathers. How many steps does it make with it?"),
            (100 * slow, "That is its speed beside a fast worker's. What does the mass do to it?"),
        ],
        "mass": [
            (25, "That is how the masses begin. Who gives half of its mass away more often than it is given some?"),
            (steps, "The other way round: who sends seldom gives seldom away."),
            (_last_percent([1, 1, 1, 1 / slow]), "The masses are as 1 over the speeds, of all four workers."),
        ],
    }


def _last_percent(values: list[float]) -> float:
    """Return the last value as a percentage of the sum of all values."""
    return 100 * values[-1] / sum(values)


# -- 09.2 --------------------------------------------------------------------------------------------------------------
SECONDS = 300.0
TARGET = 0.5


def _check_method_design(answer: Any, megabytes: float) -> Verdict:
    """Check exercise 09.2, in which the student chooses a method for a cluster with limited communication.

    The answer is (method, learning rate). It passes if each of three seeds has at least 50% test accuracy after 300
    virtual seconds and sends at most ``megabytes`` MB.

    Four workers train on shards sorted by label, and one of them is 10 times slower.
    """
    expected = (
        f"{TARGET:.0%} on each of three seeds after {SECONDS:g} virtual s, with at most {megabytes:g} MB sent, four "
        "workers, worker 3 being 10 times slower"
    )
    if not is_method_with_rate(answer):
        return Verdict(False, expected, f"{answer!r}", "Give (method, learning rate), such as (lu.SyncSGD(4), 0.2).")

    method, lr = answer
    if method.workers != 4 or method.threads != 4:
        yours = f"{method} with {method.workers} workers and {method.threads} threads"
        return Verdict(False, expected, yours, "Four workers with one thread each: that is the cluster.")

    task = small_task().skewed(1.0)
    scores = list[float]()
    for seed in range(3):
        try:
            run = train(
                task,
                method,
                seconds=SECONDS,
                batch_size=32,
                rule=rules.SGD(lr=lr),
                seed=seed,
                engine=Virtual(),
                slow={3: 10},
                trace=False,
                progress=False,
                evaluate_every=10**9,
            )
        except Diverged as error:
            return Verdict(False, expected, f"a run of {method} diverged", f"{error}")
        if len(run.masses) != 4:
            return Verdict(
                False, expected, f"{method}: one replica", "These are four machines, each with its own memory."
            )
        scores.append(run.score)
        sent = run.bytes_put / 1e6
        drift = run.points[-1].drift
        yours = f"{method}, learning rate {lr:g}: {', '.join(f'{score:.1%}' for score in scores)}; {sent:.0f} MB sent, "
        yours += f"drift {drift:.1e}, {run.samples_per_second:.0f} samples/s"
        if sent > megabytes:
            hint = f"{sent:.0f} MB are more than {megabytes:g}. Fewer messages let the replicas drift apart. "
            hint += "How much drift does the accuracy bear?"
            return Verdict(False, expected, yours, hint)
        if scores[-1] < TARGET:
            return Verdict(False, expected, yours, _low_accuracy_hint(run.samples_per_second, drift, lr, method))
    return Verdict(True, expected, yours)


def _low_accuracy_hint(speed: float, drift: float, lr: float, method: Method) -> str:
    """Return a hint for a run that missed the target accuracy of exercise 09.2."""
    if speed < 10:
        return "These workers make over 30 samples/s if none waits. For whom do yours wait, though they agree so well?"
    if drift > 0.02:
        return "Many samples a second, but each worker learns its own labels only. Who tells it of the others'?"
    if lr < 0.08:
        return "Nothing is unstable here; it is only slow. A larger rate?"
    if getattr(method, "exchange", None) == "push-sum":
        return "It is fast and the replicas agree. Whose steps does this rule count? The figure above shows it."
    return "It is fast and the replicas agree. Try other rates, and other options, one at a time."


# -- 09.3 --------------------------------------------------------------------------------------------------------------
LAYERS = 3
BATCHES = 600


def _simulate_gossip(rule: Any, layers: int, seed: int) -> tuple[list[list[float]], list[float]]:
    """Simulate layer-wise gossip among four workers with a student's exchange rule, without training.

    Each worker sends its last layer first. The sends of different workers are interleaved at random.

    Returns:
        The final values indexed as [worker][layer], and the initial mean of each layer.
    """
    rng = random.Random(seed)
    x = [[rng.uniform(-1, 1) for _ in range(layers)] for _ in range(4)]
    means = [fmean(values) for values in zip(*x)]
    pending: list[list[tuple[int, int]]] = [[] for _ in x]  # Each worker's remaining sends, as (peer, layer).
    for _ in range(BATCHES * layers):
        i = rng.randrange(4)
        if not pending[i]:
            peer = rng.choice([j for j in range(4) if j != i])
            pending[i] = [(peer, layer) for layer in range(layers)]
        j, layer = pending[i].pop()
        x[j][layer] = rule.receive(j, layer, x[j][layer], rule.send(i, layer, x[i][layer]))
    return x, means


def _check_push_sum(answer: Any) -> Verdict:
    """Check exercise 09.3, in which the student implements layer-wise push-sum, with one number per layer.

    The answer is a class with ``send`` and ``receive`` methods. It passes if four replicas converge to the mean of
    their initial values in every layer.
    """
    expected = "replicas that agree on the mean of what they began with, in each layer"
    if not isinstance(answer, type) or not all(hasattr(answer, part) for part in ("send", "receive")):
        return Verdict(False, expected, f"{answer!r}", "Give the class itself, with send and receive.")

    for layers in (1, LAYERS):
        for seed in range(3):
            x, means = _simulate_gossip(answer(4, layers), layers, seed)
            case = f"{layers} layer{'s' * (layers > 1)}"
            spread = max(max(values) - min(values) for values in zip(*x))
            if not spread < 1e-3:
                yours = f"{case}: in the end two replicas are {spread:.2g} apart"
                return Verdict(False, expected, yours, "Does a message always arrive with some mass?")
            errors = [abs(values[0] - mean) for values, mean in zip(zip(*x), means)]
            if max(errors) > 1e-3:
                yours = f"{case}: all agree, but layer {errors.index(max(errors))} is {max(errors):.2g} off the mean"
                hint = "The one with more mass has to move less. How much mass has each?"
                if layers > 1:
                    hint = (
                        "A layer keeps its sum of mass times weight. Who changes a mass while the layer stays as it is?"
                    )
                return Verdict(False, expected, yours, hint)
    return Verdict(True, expected, f"the mean is kept, with 1 layer and with {LAYERS}")


SLOWDOWN_PARAMETERS = {
    "slow_2": Asked("worker 2 is {:g} times slower", 2, (3,)),
    "slow_3": Asked("worker 3 is {:g} times slower", 5, (2.5, 3)),
}
TRAFFIC_PARAMETERS = {"megabytes": Asked("at most **{:g} MB**", 40, (30, 35))}
EXERCISES = [
    Exercise("09.1", "Whose steps count?", "predict", 10, _check_shares, asked=SLOWDOWN_PARAMETERS),
    Exercise("09.2", "A slow worker and few messages", "design", 25, _check_method_design, asked=TRAFFIC_PARAMETERS),
    Exercise("09.3", "One mass, three layers", "repair", 15, _check_push_sum, graded=False),
    Exercise("09.4", "Write LayUp", "write", 20, check_layup, graded=False),
]
