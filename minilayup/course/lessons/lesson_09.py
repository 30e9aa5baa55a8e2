"""The checks of lesson 09."""

from __future__ import annotations

import random
from statistics import fmean
from typing import Any

from ... import rules
from ...experiments import theory
from ...run import Diverged
from ...runtime.engines.in_process import Virtual
from ...train import train
from ..exercise import Asked, Exercise, Verdict, is_method_with_rate, is_number
from ..stored import small_task
from . import student_layup as own_layup

# -- 09.1 ----------------------------------------------------------------------------------------------------------
ASKED = {
    "average": "worker 3's part of the steps that count, with the pair average",
    "push-sum": "worker 3's part of the steps that count, with push-sum",
    "mass": "worker 3's part of the mass, with push-sum",
}


def _say(answer: Any, slow_2: float, slow_3: float) -> Verdict:
    """Workers 0 and 1 at full speed, 2 and 3 so many times slower: what of the last one counts."""
    expected = "; ".join(ASKED.values()) + ": per cent, each to within 2"
    if not isinstance(answer, dict) or set(answer) != set(ASKED) or not all(map(is_number, answer.values())):
        return Verdict(False, expected, f"{answer!r}", f"Give a dict with a number for {', '.join(map(repr, ASKED))}.")
    speeds = [1.0, 1.0, 1 / slow_2, 1 / slow_3]
    true = {rule: _percent(theory.progress_shares(speeds, rule)) for rule in ("average", "push-sum")}
    true["mass"] = _percent([1 / speed for speed in speeds])
    for key, what in ASKED.items():
        if abs(answer[key] - true[key]) <= 2:
            continue
        near = [hint for slip, hint in _slips(speeds)[key] if abs(answer[key] - slip) <= 1]
        hint = near[0] if near else "Write down for each worker: its speed, its weight, and their product."
        if 0 < answer[key] < 1:
            hint = "Per cent are asked for: 50, not 0.5."
        return Verdict(False, expected, f"{what}: {answer[key]:g} %", hint)
    return Verdict(True, expected, ", ".join(f"{key} {answer[key]:.3g} %" for key in ASKED))


def _slips(speeds: list[float]) -> dict[str, list[tuple[float, str]]]:
    """The per cent that a mistake gives, and what to think about."""
    slow, made, mass = speeds[-1], _percent(speeds), _percent([1 / speed for speed in speeds])
    return {
        "average": [
            (25, "Everyone has an equal say in this rule. But does everyone make equally many steps?"),
            (100 * slow, "That is its speed beside a fast worker's. What do all four make together?"),
            (100 * slow / 4, "That is its speed over four fast workers'. The others are not all fast."),
        ],
        "push-sum": [
            (made, "That is its part of the steps that are made. Here its mass has a say, too."),
            (mass, "That is the mass it gathers. How many steps does it make with it?"),
            (100 * slow, "That is its speed beside a fast worker's. What does the mass do to it?"),
        ],
        "mass": [
            (25, "That is how the masses begin. Who gives half of its mass away more often than it is given some?"),
            (made, "The other way round: who sends seldom gives seldom away."),
            (_percent([1, 1, 1, 1 / slow]), "The masses are as 1 over the speeds, of all four workers."),
        ],
    }


def _percent(values: list[float]) -> float:
    """The last one's part of all."""
    return 100 * values[-1] / sum(values)


# -- 09.2 ----------------------------------------------------------------------------------------------------------
SECONDS, TARGET = 300.0, 0.5


def _design(answer: Any, megabytes: float) -> Verdict:
    """(method, learning rate): four workers on sorted shards, one 10 times slower, and not much to be sent."""
    expected = (
        f"{TARGET:.0%} on each of three seeds after {SECONDS:g} virtual s, with at most {megabytes:g} MB sent, four "
        "workers, worker 3 being 10 times slower"
    )
    if not is_method_with_rate(answer):
        return Verdict(False, expected, f"{answer!r}", "Give (method, learning rate), such as (lu.SyncSGD(4), 0.2).")
    method, lr = answer
    if method.workers != 4 or method.threads != 4:
        said = f"{method} with {method.workers} workers and {method.threads} threads"
        return Verdict(False, expected, said, "Four workers with one thread each: that is the cluster.")
    task, scores = small_task().skewed(1.0), list[float]()
    for seed in range(3):
        try:
            run = train(
                task, method, seconds=SECONDS, batch_size=32, rule=rules.SGD(lr=lr), seed=seed,
                engine=Virtual(), slow={3: 10}, trace=False, progress=False, evaluate_every=10**9,
            )  # fmt: skip
        except Diverged as error:
            return Verdict(False, expected, f"a run of {method} diverged", f"{error}")
        if len(run.masses) != 4:
            return Verdict(
                False, expected, f"{method}: one replica", "These are four machines, each with its own memory."
            )
        scores.append(run.score)
        sent, drift = run.bytes_put / 1e6, run.points[-1].drift
        yours = f"{method}, learning rate {lr:g}: {', '.join(f'{score:.1%}' for score in scores)}; {sent:.0f} MB sent, "
        yours += f"drift {drift:.1e}, {run.samples_per_second:.0f} samples/s"
        if sent > megabytes:
            hint = f"{sent:.0f} MB are more than {megabytes:g}. Fewer messages let the replicas drift apart. "
            hint += "How much drift does the accuracy bear?"
            return Verdict(False, expected, yours, hint)
        if scores[-1] < TARGET:
            return Verdict(False, expected, yours, _why(run.samples_per_second, drift, lr, str(method)))
    return Verdict(True, expected, yours)


def _why(speed: float, drift: float, lr: float, method: str) -> str:
    """A hint for a run that has learnt too little."""
    if speed < 10:
        return "These workers make over 30 samples/s if none waits. For whom do yours wait, though they agree so well?"
    if drift > 0.02:
        return "Many samples a second, but each worker learns its own labels only. Who tells it of the others'?"
    if lr < 0.08:
        return "Nothing is unstable here; it is only slow. A larger rate?"
    if "push-sum" in method:
        return "It is fast and the replicas agree. Whose steps does this rule count? The figure above shows it."
    return "It is fast and the replicas agree. Try other rates, and other options, one at a time."


# -- 09.3 ----------------------------------------------------------------------------------------------------------
LAYERS, BATCHES = 3, 600


def gossip(rule: Any, layers: int, seed: int) -> tuple[list[list[float]], list[float]]:
    """Four workers put their layers, last layer first, and their puts come in any order.  Nobody trains.

    Returns: what each replica has in the end, [worker][layer]; and the mean of what they began with, [layer]."""
    coin = random.Random(seed)
    x = [[coin.uniform(-1, 1) for _ in range(layers)] for _ in range(4)]
    means = [fmean(own) for own in zip(*x)]
    todo: list[list[tuple[int, int]]] = [[] for _ in x]  # for each worker the puts of its batch: (peer, layer)
    for _ in range(BATCHES * layers):
        i = coin.randrange(4)
        if not todo[i]:
            peer = coin.choice([j for j in range(4) if j != i])
            todo[i] = [(peer, layer) for layer in range(layers)]
        j, layer = todo[i].pop()
        x[j][layer] = rule.receive(j, layer, x[j][layer], rule.send(i, layer, x[i][layer]))
    return x, means


def _masses(answer: Any) -> Verdict:
    """A push-sum rule for single numbers, which is to keep the mean of each layer."""
    expected = "replicas that agree on the mean of what they began with, in each layer"
    if not isinstance(answer, type) or not all(hasattr(answer, part) for part in ("send", "receive")):
        return Verdict(False, expected, f"{answer!r}", "Give the class itself, with send and receive.")
    for layers in (1, LAYERS):
        for seed in range(3):
            x, means = gossip(answer(4, layers), layers, seed)
            case = f"{layers} layer{'s' * (layers > 1)}"
            apart = max(max(own) - min(own) for own in zip(*x))
            if not apart < 1e-3:
                said = f"{case}: in the end two replicas are {apart:.2g} apart"
                return Verdict(False, expected, said, "Does a message always arrive with some mass?")
            errors = [abs(own[0] - mean) for own, mean in zip(zip(*x), means)]
            if max(errors) > 1e-3:
                said = f"{case}: all agree, but layer {errors.index(max(errors))} is {max(errors):.2g} off the mean"
                hint = "The one with more mass has to move less. How much mass has each?"
                if layers > 1:
                    hint = (
                        "A layer keeps its sum of mass times weight. Who changes a mass while the layer stays as it is?"
                    )
                return Verdict(False, expected, said, hint)
    return Verdict(True, expected, f"the mean is kept, with 1 layer and with {LAYERS}")


SPEEDS = {
    "slow_2": Asked("worker 2 is {:g} times slower", 2, (3,)),
    "slow_3": Asked("worker 3 is {:g} times slower", 5, (2.5, 3)),
}
LIMIT = {"megabytes": Asked("at most **{:g} MB**", 40, (30, 35))}
EXERCISES = [
    Exercise("09.1", "Whose steps count?", "predict", 10, _say, asked=SPEEDS),
    Exercise("09.2", "A slow worker and few messages", "design", 25, _design, asked=LIMIT),
    Exercise("09.3", "One mass, three layers", "repair", 15, _masses, graded=False),
    Exercise("09.4", "Write LayUp", "write", 20, own_layup.judge, graded=False),
]
