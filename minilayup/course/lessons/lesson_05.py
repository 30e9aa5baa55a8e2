"""Exercise checks for lesson 05: layer-wise updates."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...experiments.footprint import gradient_memory
from ...replica import trainable
from ...runtime.engines.process_state import seeded
from ..exercise import Asked, Exercise, Mistake, Verdict, is_number
from ..figures.update_waterfall import HERE, UpdateWaterfall
from .student_hook import check_momentum_hook, check_repaired_hook


# -- 05.1 --------------------------------------------------------------------------------------------------------------
# The notebook prints the source of this class as part of the exercise.
class Stack(nn.Module):
    """The MLP of exercise 05.1, which applies its middle layer twice."""

    def __init__(self, width: int = 100) -> None:
        super().__init__()
        self.first = nn.Linear(784, width)
        self.middle = nn.Linear(width, width)
        self.last = nn.Linear(width, 10)

    def forward(self, x: Tensor) -> Tensor:
        """Map inputs of shape [B, 784] to logits of shape [B, 10]."""
        x = F.relu(self.first(x))
        for _ in range(2):
            x = F.relu(self.middle(x))
        out: Tensor = self.last(x)
        return out


MEMORY_PARAMETERS = {"width": Asked("`Stack(width={:g})`", 100, (50, 80, 150, 200, 250))}


def _stack_peak(update: str, width: int) -> int:
    """Measure the peak gradient bytes of a `Stack` with "block" (whole-model) or "layer" (layer-wise) updates."""
    with seeded(0):
        model = Stack(width)
        loss = F.cross_entropy(model(torch.randn(8, 784)), torch.randint(10, (8,)))
    peak, _ = gradient_memory(model, loss, update)
    return peak


def _check_peak_memory(answer: Any, width: float) -> Verdict:
    """Check exercise 05.1, in which the student predicts a model's peak gradient memory.

    The answer is a dict of byte counts: "block" for whole-model updates and "layer" for layer-wise updates. It passes
    if both equal the measured peaks.
    """
    expected = "the peak of the gradients' bytes, {'block': …, 'layer': …}, to the byte"
    has_keys = isinstance(answer, dict) and answer.keys() == {"block", "layer"}
    if not has_keys or any(not is_number(v) for v in answer.values()):
        return Verdict(False, expected, f"{answer!r}", "Give a dict with two numbers of bytes, as in the stub.")

    correct = {update: _stack_peak(update, int(width)) for update in ("block", "layer")}
    layers = list(trainable(Stack(int(width))))
    sizes = {name: sum(p.nbytes for p in parameters) for name, _, parameters in layers}
    weights = {name: parameters[0].nbytes for name, _, parameters in layers}
    mistakes = {
        "block": [
            Mistake(
                sum(sizes.values()) + sizes["middle"],
                "the middle layer's gradient counted twice",
                "Both uses add to one .grad.",
            ),
            Mistake(sum(weights.values()), "the weights' gradients without the biases'", "A bias has a gradient too."),
            Mistake(correct["block"] / 4, "the numbers counted, not their bytes", "A float32 takes 4 bytes."),
            Mistake(
                2 * correct["block"], "twice the bytes of the gradients", "The weights themselves are not asked for."
            ),
            Mistake(
                correct["layer"],
                "one layer's gradient",
                "Block writing keeps every gradient until the backward pass ends.",
            ),
        ],
        "layer": [
            Mistake(
                0, "no gradient at all", "A gradient has to be there before it can be written. Which is the largest?"
            ),
            Mistake(sizes["last"], "the last layer's gradient", "It is the first to be written, not the largest."),
            Mistake(
                correct["block"],
                "all gradients at once",
                "A layer's gradient is freed before the next one is finished.",
            ),
            Mistake(correct["block"] / 3, "the mean of the three layers", "The peak is asked for: the worst moment."),
            Mistake(weights["first"], "the weight without its bias", "The layer is written when both are there."),
            Mistake(correct["layer"] / 4, "the numbers counted, not their bytes", "A float32 takes 4 bytes."),
        ],
    }
    for update in ("block", "layer"):
        value = answer[update]
        if abs(value - correct[update]) < 0.5:
            continue
        for wrong, description, hint in mistakes[update]:
            if abs(value - wrong) < 0.5:
                return Verdict(False, expected, f"{update}: {value:,.0f} bytes, which is {description}", hint)
        direction = "too many" if value > correct[update] else "too few"
        hint = "Add up the bytes of the gradients that are there at the worst moment of the backward pass."
        return Verdict(False, expected, f"{update}: {value:,.0f} bytes, which is {direction}", hint)
    return Verdict(True, expected, f"{answer['block']:,.0f} and {answer['layer']:,.0f} bytes")


# -- 05.3 --------------------------------------------------------------------------------------------------------------
def _check_middle_layers(answer: Any) -> Verdict:
    """Check exercise 05.3, in which the student finds a case where only middle layers gain from layer-wise updates.

    The answer is the settings string of the `UpdateWaterfall` figure. It passes if a second thread reads the updates of
    at least three of eight layers sooner, but not those of the first or last layer.
    """
    expected = "a state line of the figure with 8 layers, in which layers gain, but neither layer 1 nor layer 8"
    if not isinstance(answer, str):
        return Verdict(False, expected, f"{answer!r}, which is no text", "Copy the line below the figure.")

    figure = UpdateWaterfall()
    figure.restore(answer)
    figure.set(ages=HERE)
    saved = figure.data()["saved"]
    if len(saved) != 8:
        return Verdict(False, expected, f"{len(saved)} layers", "Set the number of layers first.")

    gaining = [k + 1 for k, value in enumerate(saved) if value > 0]
    if not gaining:
        hint = "Thread 2 has to read while gradients wait. At offset 0 it reads when thread 1 does."
        return Verdict(False, expected, "no layer gains", hint)

    summary = f"layers {gaining[0]} to {gaining[-1]} gain" if len(gaining) > 1 else f"layer {gaining[0]} gains"
    if 8 in gaining:
        hint = "Layer 8 gains while its read falls before the block write. Let thread 2 come later."
        return Verdict(False, expected, f"{summary}: the last one too", hint)
    if len(gaining) < 3:
        hint = "The longer the backward pass against the forward pass, the more layers gain. Which control is that?"
        return Verdict(False, "as asked, and at least three layers gain", f"{summary}: too few", hint)
    return Verdict(True, expected, summary)


EXERCISES = [
    Exercise("05.1", "Gradient memory at its peak", "predict", 10, _check_peak_memory, asked=MEMORY_PARAMETERS),
    Exercise("05.2", "A layer-wise optimiser with three faults", "repair", 30, check_repaired_hook),
    Exercise("05.3", "When the last layer gains nothing", "design", 10, _check_middle_layers, graded=False),
    Exercise("05.4", "Write the hook", "write", 15, check_momentum_hook, graded=False),
]
