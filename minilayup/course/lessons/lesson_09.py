"""Exercise checks for lesson 09: LayUp."""

import math
import random
from functools import partial
from statistics import fmean
from typing import Any

from ... import theory
from ...experiments.comparison import format_count
from ...methods import Method
from ...runtime.run import Diverged
from ..exercise import Asked, Exercise
from ..resources import small_task
from .checking import (
    Problem,
    expects,
    find_hint,
    format_near,
    require_form,
    require_method_with_rate,
    require_numbers,
    simulate,
)
from .student_layup import check_layup
from .student_layup_step import check_layup_step

# -- 09.1 --------------------------------------------------------------------------------------------------------------
QUANTITIES = {
    "average": "worker 3's effective weight with pairwise averaging",
    "push-sum": "worker 3's effective weight with push-sum",
    "mass": "worker 3's share of the push-sum mass",
}


@expects("; ".join(QUANTITIES.values()) + ": in percent, each to within 1 point")
def _check_shares(answer: Any, slow_2: float, slow_3: float) -> str:
    """Check exercise 09.1, in which the student predicts a straggler's influence on the averaged model.

    The answer is a dict of percentages for worker 3: its share of the model's steps under pairwise averaging and under
    push-sum, and its share of the push-sum weight. It passes if each is within 1 point of the theoretical value.

    Workers 0 and 1 run at full speed. ``slow_2`` and ``slow_3`` are the slowdown factors of workers 2 and 3.
    """
    require_numbers(answer, QUANTITIES, f"Submit a dict with a number for {', '.join(map(repr, QUANTITIES))}.")

    speeds = [1.0, 1.0, 1 / slow_2, 1 / slow_3]
    correct = {rule: _last_percent(theory.progress_shares(speeds, rule)) for rule in ("average", "push-sum")}
    correct["mass"] = _last_percent([1 / speed for speed in speeds])
    for key, mistakes in _mistakes(speeds, correct["mass"]).items():
        value = answer[key]
        if abs(value - correct[key]) < 1:  # The answers of two variants are at least 1.29 points apart.
            continue
        default = "What are each worker's speed and its coefficient under this rule?"
        hint = find_hint(mistakes, partial(math.isclose, value, abs_tol=1), default)
        if 0 < value < 1:
            hint = "Give the answer in percent: 50, not 0.5."
        raise Problem(f"{QUANTITIES[key]}: {value:g}%", hint)
    return ", ".join(f"{key} {answer[key]:.3g}%" for key in QUANTITIES)


def _mistakes(speeds: list[float], mass: float) -> dict[str, list[tuple[float, str]]]:
    """Return (wrong percentage, hint) for the common mistakes in each quantity of exercise 09.1."""
    slow = speeds[-1]
    steps = _last_percent(speeds)
    return {
        "average": [
            (25, "All replicas have the same coefficient, but do all workers take equally many steps?"),
            (100 * slow, "That is its speed relative to a fast worker. What is the total speed of all four?"),
            (100 * slow / 4, "You divided by the speed of four fast workers, but the workers are not all fast."),
            (_last_percent([1, 1, 1, slow]), "The total speed depends on the slowdown of worker 2 as well."),
        ],
        "push-sum": [
            (steps, "That is its share of the steps taken. Push-sum weights each step by the worker's mass."),
            (mass, "That is its share of the mass. How many steps does it take with that mass?"),
            (100 * slow, "That is its speed relative to a fast worker. Multiply by its mass, then normalize."),
        ],
        "mass": [
            (25, "That is the initial share. Each send gives half of the mass away; how often does worker 3 send?"),
            (steps, "It is the other way around: a worker that rarely sends rarely gives mass away."),
            (_last_percent([1, 1, 1, 1 / slow]), "Mass is proportional to 1 / speed for worker 2 as well."),
        ],
    }


def _last_percent(values: list[float]) -> float:
    """Return the last value as a percentage of the sum of all values."""
    return 100 * values[-1] / sum(values)


# -- 09.2 --------------------------------------------------------------------------------------------------------------
SECONDS = 300.0
TARGET = 0.5


@expects(
    lambda megabytes: (
        f"{TARGET:.0%} accuracy on each of three seeds after {SECONDS:g} virtual s, with at most {megabytes:g} MB "
        "sent, on four workers of which one is 10 times slower"
    )
)
def _check_method_design(answer: Any, megabytes: float) -> str:
    """Check exercise 09.2, in which the student chooses a method for a cluster with limited communication.

    The answer is (method, learning rate). It passes if each of three seeds has at least 50% test accuracy after 300
    virtual seconds and sends at most ``megabytes`` MB.

    Four workers train on shards sorted by label, and one of them is 10 times slower.
    """
    require_method_with_rate(answer, "(lu.SyncSGD(4), 0.2)")

    method, lr = answer
    if method.workers != 4 or method.threads != 4:
        yours = f"{method} with {method.workers} workers and {method.threads} threads"
        raise Problem(yours, "The cluster has four workers with one thread each.")

    task = small_task().skewed(1.0)
    scores = list[float]()
    for seed in range(3):
        try:
            run = simulate(task, method, lr=lr, seconds=SECONDS, batch_size=32, seed=seed, slow={3: 10})
        except Diverged as error:
            raise Problem(f"a run of {method} diverged", f"{error}") from None
        if len(run.masses) != 4:
            raise Problem(f"{method} shares one replica", "Each of the four machines has its own memory.")
        scores.append(run.score)
        sent = run.bytes_put / 1e6
        drift = run.points[-1].drift
        accuracies = ", ".join(format_near(score, TARGET, 1, "%") for score in scores)
        yours = f"{method}, learning rate {lr:g}: {accuracies}; {format_near(sent, megabytes)} MB sent, "
        yours += f"drift {drift:.1e}, {run.samples_per_second:.0f} samples/s"
        if sent > megabytes:
            hint = f"That exceeds the limit of {megabytes:g} MB. Fewer exchanges increase the drift. "
            hint += "How much drift can you afford?"
            raise Problem(yours, hint)
        if scores[-1] < TARGET:
            raise Problem(yours, _low_accuracy_hint(run.samples_per_second, drift, method))
    return yours


def _low_accuracy_hint(speed: float, drift: float, method: Method) -> str:
    """Return a hint for a run that missed the target accuracy of exercise 09.2."""
    if speed < 10:
        return "The cluster can train over 30 samples/s. Does your method wait for the straggler?"
    if getattr(method, "exchange", None) == "push-sum":
        return "How does push-sum weight the fast workers' steps? Try pairwise averaging."
    if drift > 0.02:
        return (
            "Throughput is high, but so is drift: each replica leans toward its own labels. The drift depends on the "
            "learning rate as well as on the exchanges."
        )
    return "Throughput is high, and the drift is at most 0.02. Vary the learning rate and the options, one at a time."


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


@expects("replicas that converge to the mean of their initial values, in every layer")
def _check_push_sum(answer: Any) -> str:
    """Check exercise 09.3, in which the student implements layer-wise push-sum, with one number per layer.

    The answer is a class with ``send`` and ``receive`` methods. It passes if four replicas converge to the mean of
    their initial values in every layer.
    """
    require_form(
        answer,
        isinstance(answer, type) and hasattr(answer, "send") and hasattr(answer, "receive"),
        "Submit the class itself, with send and receive methods.",
    )

    for layers in (1, LAYERS):
        for seed in range(3):
            x, means = _simulate_gossip(answer(4, layers), layers, seed)
            for layer, (values, mean) in enumerate(zip(zip(*x), means)):
                if all(abs(value - mean) <= 1e-3 for value in values):
                    continue
                yours = f"{format_count(layers, 'layer')}: the replicas of layer {layer} end between {min(values):.3f} "
                yours += f"and {max(values):.3f}, but their initial mean is {mean:.3f}"
                hint = "Print all masses and values around one message. Which change? Is the sum of mass × value kept?"
                if layers > 1:
                    hint = "Each layer must conserve its sum of mass × value. Does sending another layer change it?"
                raise Problem(yours, hint)
    return f"the mean is conserved, with 1 layer and with {LAYERS}"


SLOWDOWN_PARAMETERS = {
    "slow_2": Asked("worker 2 is {:g} times slower", 2, (3,)),
    "slow_3": Asked("worker 3 is {:g} times slower", 5, (2.5, 3)),
}
TRAFFIC_PARAMETERS = {"megabytes": Asked("at most **{:g} MB**", 40, (30, 35))}
WORKER_STUB = "on_layer view batch batches loss forward backward"
STEP_STUB = "step NotImplementedError"
EXERCISES = [
    Exercise(
        "09.1", "A straggler's effective weight", "predict", 10, _check_shares, asked=SLOWDOWN_PARAMETERS, is_plain=True
    ),
    Exercise("09.2", "Train on a communication budget", "design", 25, _check_method_design, asked=TRAFFIC_PARAMETERS),
    Exercise("09.3", "Repair layer-wise push-sum", "repair", 15, _check_push_sum, graded=False),
    Exercise("09.4", "LayUp on the virtual clock", "write", 20, check_layup, graded=False, stub=WORKER_STUB),
    Exercise("09.5", "LayUp in plain PyTorch", "write", 30, check_layup_step, edition=2, stub=STEP_STUB),
]
