"""Matching a model's frozen parameters with those of a checkpoint, which omits the ones that never changed.

The "frozen" entry of a checkpoint has a digest for each omitted parameter, and None for each stored one. Checkpoints
from before release 0.7 have no such entry.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn

from ...errors import warn
from ...task import ModelMaker, Task
from ..copying import address
from ..modes import enter_training_mode
from ..plan import Plan
from ..replica import get_frozen_parameters
from ..run import Run


def describe_frozen_weights(plan: Plan, run: Run, saved: list[Any]) -> list[str | None]:
    """Return the "frozen" entry for a checkpoint that stores ``saved``, the result of `save_buffers`."""
    omitted = {address(b) for b, values in zip(run.memory.buffers, saved) if values is None and isinstance(b, Tensor)}
    copies = zip(*(get_frozen_parameters(replica.module) for replica in run.replicas if replica.is_local))
    return [
        None if omitted.isdisjoint(map(address, parameters)) else digest
        for parameters, digest in zip(copies, plan.frozen_digests, strict=True)
    ]


def check_frozen_weights(plan: Plan, state: dict[str, Any]) -> bool:
    """Return whether the model has the frozen weights that a checkpoint omits, and warn if it does not."""
    names = {parameter: name for name, parameter in plan.model.named_parameters()}
    for index, (saved, parameter) in enumerate(zip(state.get("frozen", ()), get_frozen_parameters(plan.model))):
        # PEFT trains a copy of a new head, and keeps the random original frozen and unused.
        is_unused = ".original_module." in names[parameter]
        if saved not in (None, plan.frozen_digests[index]) and not is_unused:
            warn(
                f"The frozen parameter '{names[parameter]}' differs from the one that the checkpoint was trained with, "
                "so this is not the trained model. Checkpoints omit frozen weights. Load the same pretrained weights "
                "again, or create random ones with the same seed."
            )
            return False
    return True


def recreate_model(task: Task, state: dict[str, Any]) -> nn.Module:
    """Create a checkpoint's model. Before 0.7, runs did not call ``train()``, which may freeze other parameters."""
    if not isinstance(task.model, ModelMaker):
        return task.model()
    model = task.model.create()
    before = {parameter: parameter.requires_grad for parameter in model.parameters()}
    enter_training_mode(model)
    changed = [parameter for parameter in before if parameter.requires_grad != before[parameter]]
    if changed and ("frozen" not in state or len(state["frozen"]) != len(get_frozen_parameters(model))):
        for parameter in changed:
            parameter.requires_grad_(before[parameter])
        warn(
            "The model's train() changes requires_grad, which it did not when this run started. The same parameters "
            "as in the checkpoint stay trainable. To apply the change, start a new run."
        )
    return model
