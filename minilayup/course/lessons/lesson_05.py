"""Exercise checks for lesson 05: layer-wise updates."""

from functools import partial
from typing import Any

import torch.nn.functional as F
from torch import Tensor, nn

from ...weights.memory import count_bytes
from ..exercise import Asked, Exercise, Mistake
from .checking import Problem, expects, reject_mistakes, require_form, require_numbers
from .student_hook import check_momentum_hook, check_repaired_hook
from .update_timeline import compute_timeline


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


MEMORY_PARAMETERS = {"width": Asked("`Stack(width={:g})`", 100, (50, 80, 150, 200, 250), is_integer=True)}


def _is_exact(value: float, size: float) -> bool:
    return abs(value - size) < 0.5


@expects("the exact peak gradient memory in bytes, as {'block': …, 'layer': …}")
def _check_peak_memory(answer: Any, width: float) -> str:
    """Check exercise 05.1, in which the student predicts a model's peak gradient memory.

    The answer is a dict of byte counts: "block" for whole-model updates and "layer" for layer-wise updates. It passes
    if they equal the size of all gradients and that of the largest layer's gradients.
    """
    require_numbers(answer, ("block", "layer"), "Give a dict with two byte counts, as in the stub.")

    layers: dict[str, Any] = dict(Stack(int(width)).named_children())
    sizes = {name: count_bytes(layer.parameters()) for name, layer in layers.items()}
    weights = {name: layer.weight.nbytes for name, layer in layers.items()}
    total = sum(sizes.values())
    largest = max(sizes.values())
    mistakes = {
        "block": [
            Mistake(
                total + sizes["middle"],
                "the middle layer's gradient counted twice",
                "Both uses accumulate into the same .grad.",
            ),
            Mistake(sum(weights.values()), "the total without the biases", "A bias has a gradient too."),
            Mistake(total / 4, "the number of elements, not bytes", "A float32 takes 4 bytes."),
            Mistake(2 * total, "twice the size of the gradients", "Count only gradients, not the weights."),
            Mistake(
                largest,
                "one layer's gradient",
                "A whole-model update keeps every gradient until the backward pass ends.",
            ),
        ],
        "layer": [
            Mistake(0, "no gradient at all", "A gradient must exist before it can be applied. Which is the largest?"),
            Mistake(sizes["last"], "the last layer's gradient", "It is the first to be applied, but not the largest."),
            Mistake(
                total,
                "all gradients at once",
                "A layer's gradient is freed before the next one is complete.",
            ),
            Mistake(total / 3, "the mean of the three layers", "The peak is the maximum over time."),
            Mistake(weights["first"], "the weight without its bias", "A layer is updated once both gradients exist."),
            Mistake(largest / 4, "the number of elements, not bytes", "A float32 takes 4 bytes."),
        ],
    }
    for update, correct in (("block", total), ("layer", largest)):
        value = answer[update]
        if _is_exact(value, correct):
            continue
        yours = f"{update}: {value:,.0f} bytes, which is "
        reject_mistakes(mistakes[update], partial(_is_exact, value), yours)
        hint = "List the gradients that exist at each point of the backward pass, and take the largest total."
        raise Problem(yours + ("too high" if value > correct else "too low"), hint)
    return f"{answer['block']:,.0f} and {answer['layer']:,.0f} bytes"


# -- 05.3 --------------------------------------------------------------------------------------------------------------


@expects("settings with 8 layers in which at least three layers gain, but neither layer 1 nor layer 8")
def _check_middle_layers(answer: Any) -> str:
    """Check exercise 05.3, in which the student finds a case where only middle layers gain from layer-wise updates.

    The answer is a dict with "offset" and "beta". It passes if a second thread reads the updates of at least three of
    eight layers sooner, but not those of the first or last layer.
    """
    require_form(
        answer,
        isinstance(answer, dict) and {"offset", "beta"} <= answer.keys(),
        "Give a dict such as {'offset': 50, 'beta': 1}.",
    )
    if answer.get("layers", 8) != 8:
        raise Problem(f"{answer['layers']} layers", "Set the number of layers to 8.")

    timeline = compute_timeline(answer["offset"], answer["beta"], layers=8)
    gaining = [layer for layer, times in enumerate(timeline, start=1) if times.is_fresher]
    if not gaining:
        is_early = timeline[-1].other_read < timeline[-1].ready
        hint = f"Thread 2 must read a layer while its gradient waits. Start it {'later' if is_early else 'earlier'}."
        raise Problem("no layer gains", hint)

    summary = f"layers {gaining[0]} to {gaining[-1]} gain" if len(gaining) > 1 else f"layer {gaining[0]} gains"
    if 8 in gaining:
        hint = "Layer 8 gains if thread 2 reads it before the whole-model update. Start thread 2 later."
        raise Problem(f"{summary}, including the last one", hint)
    if len(gaining) < 3:
        hint = "Gradients wait longer with a larger beta. The later thread 2 starts, the more reads follow the update."
        raise Problem(f"{summary}, which is too few", hint)
    return summary


EXERCISES = [
    Exercise("05.1", "Peak gradient memory", "predict", 10, _check_peak_memory, asked=MEMORY_PARAMETERS, is_plain=True),
    Exercise("05.2", "Repair a layer-wise optimizer", "repair", 30, check_repaired_hook),
    Exercise(
        "05.3", "When the last layer gains nothing", "design", 10, _check_middle_layers, graded=False, is_plain=True
    ),
    Exercise("05.4", "Layer-wise SGD with momentum", "write", 15, check_momentum_hook, graded=False),
]
