"""Lesson 05, layer-wise updates: the checks of its exercises."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...experiments.footprint import gradient_memory
from ...replica import trainable
from ...runtime.engines.process_state import seeded
from ..exercise import Asked, Exercise, Verdict, is_number
from ..figures.update_waterfall import HERE, UpdateWaterfall
from .student_hook import repaired, written


# -- 05.1 ----------------------------------------------------------------------------------------------------------
class Stack(nn.Module):
    """The network of exercise 05.1: its middle layer is used twice."""

    def __init__(self, width: int = 100) -> None:
        super().__init__()
        self.first = nn.Linear(784, width)
        self.middle = nn.Linear(width, width)
        self.last = nn.Linear(width, 10)

    def forward(self, x: Tensor) -> Tensor:
        """Logits [B, 10] of rows [B, 784]."""
        x = F.relu(self.first(x))
        for _ in range(2):
            x = F.relu(self.middle(x))
        out: Tensor = self.last(x)
        return out


ASKED = {"width": Asked("`Stack(width={:g})`", 100, (50, 80, 150, 200, 250))}


def _stack_peak(update: str, width: int) -> int:
    with seeded(0):
        model = Stack(width)
        loss = F.cross_entropy(model(torch.randn(8, 784)), torch.randint(10, (8,)))
    return gradient_memory(model, loss, update)[0]


def _peaks(answer: Any, width: float) -> Verdict:
    expected = "the peak of the gradients' bytes, {'block': …, 'layer': …}, to the byte"
    numbers = isinstance(answer, dict) and answer.keys() == {"block", "layer"}
    if not numbers or any(not is_number(v) for v in answer.values()):
        return Verdict(False, expected, f"{answer!r}", "Give a dict with two numbers of bytes, as in the stub.")
    true = {update: _stack_peak(update, int(width)) for update in ("block", "layer")}
    layers = list(trainable(Stack(int(width))))
    sizes = {name: sum(p.nbytes for p in own) for name, _, own in layers}
    weights = {name: own[0].nbytes for name, _, own in layers}
    wrong = {
        "block": [
            (sum(sizes.values()) + sizes["middle"], "the middle layer's gradient counted twice",
             "Both uses add to one .grad."),
            (sum(weights.values()), "the weights' gradients without the biases'", "A bias has a gradient too."),
            (true["block"] / 4, "the numbers counted, not their bytes", "A float32 takes 4 bytes."),
            (2 * true["block"], "twice the bytes of the gradients", "The weights themselves are not asked for."),
            (true["layer"], "one layer's gradient", "Block writing keeps every gradient until the backward pass ends."),
        ],
        "layer": [
            (0, "no gradient at all", "A gradient has to be there before it can be written. Which is the largest?"),
            (sizes["last"], "the last layer's gradient", "It is the first to be written, not the largest."),
            (true["block"], "all gradients at once", "A layer's gradient is freed before the next one is finished."),
            (true["block"] / 3, "the mean of the three layers", "The peak is asked for: the worst moment."),
            (weights["first"], "the weight without its bias", "The layer is written when both are there."),
            (true["layer"] / 4, "the numbers counted, not their bytes", "A float32 takes 4 bytes."),
        ],
    }  # fmt: skip
    for update in ("block", "layer"):
        given = answer[update]
        if abs(given - true[update]) < 0.5:
            continue
        for value, what, hint in wrong[update]:
            if abs(given - value) < 0.5:
                return Verdict(False, expected, f"{update}: {given:,.0f} bytes, which is {what}", hint)
        more = "too many" if given > true[update] else "too few"
        hint = "Add up the bytes of the gradients that are there at the worst moment of the backward pass."
        return Verdict(False, expected, f"{update}: {given:,.0f} bytes, which is {more}", hint)
    return Verdict(True, expected, f"{answer['block']:,.0f} and {answer['layer']:,.0f} bytes")


# -- 05.3 ----------------------------------------------------------------------------------------------------------
def _middle(answer: Any) -> Verdict:
    expected = "a state line of the figure with 8 layers, in which layers gain, but neither layer 1 nor layer 8"
    if not isinstance(answer, str):
        return Verdict(False, expected, f"{answer!r}, which is no text", "Copy the line below the figure.")
    figure = UpdateWaterfall()
    figure.restore(answer)
    figure.set(ages=HERE)
    saved = figure.data()["saved"]
    if len(saved) != 8:
        return Verdict(False, expected, f"{len(saved)} layers", "Set the number of layers first.")
    younger = [k + 1 for k, value in enumerate(saved) if value > 0]
    if not younger:
        hint = "Thread 2 has to read while gradients wait. At offset 0 it reads when thread 1 does."
        return Verdict(False, expected, "no layer gains", hint)
    which = f"layers {younger[0]} to {younger[-1]} gain" if len(younger) > 1 else f"layer {younger[0]} gains"
    if 8 in younger:
        hint = "Layer 8 gains while its read falls before the block write. Let thread 2 come later."
        return Verdict(False, expected, f"{which}: the last one too", hint)
    if len(younger) < 3:
        hint = "The longer the backward pass against the forward pass, the more layers gain. Which control is that?"
        return Verdict(False, "as asked, and at least three layers gain", f"{which}: too few", hint)
    return Verdict(True, expected, which)


EXERCISES = [
    Exercise("05.1", "Gradient memory at its peak", "predict", 10, _peaks, asked=ASKED),
    Exercise("05.2", "A layer-wise optimiser with three faults", "repair", 30, repaired),
    Exercise("05.3", "When the last layer gains nothing", "design", 10, _middle, graded=False),
    Exercise("05.4", "Write the hook", "write", 15, written, graded=False),
]
