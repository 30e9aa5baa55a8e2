"""The options and optimizers of `minilayup.layup` with ``update="step"``, where the loop makes the updates."""

from __future__ import annotations

from collections.abc import Iterator

from torch.optim import Optimizer

from ...errors import ArgumentError

# For each option of the other modes, what the loop does instead.
ALTERNATIVES = {
    "schedule": "set the learning rate",
    "batch_size": "set the learning rate",
    "micro_batches": "call backward() several times before optimizer.step()",
    "scheduler": "create the scheduler and call its step()",
    "total_steps": "create the scheduler and call its step()",
    "max_grad_norm": "call clip_grad_norm_",
    "max_layer_grad_norm": "call clip_grad_norm_ on each layer's parameters",
    "scaler": "call scaler.step(optimizer) and scaler.update()",
}


def reject_options(**options: object) -> None:
    """Raise `ArgumentError` if any of the options in `ALTERNATIVES` is set."""
    for name, value in options.items():
        if value is not None:
            raise ArgumentError(
                f"{name}= has no effect with update='step', which leaves the update to your loop. "
                f"Remove it, and {ALTERNATIVES[name]} as in plain PyTorch."
            )


def unwrap(optimizers: list[Optimizer]) -> Iterator[Optimizer]:
    """Yield the innermost optimizers. A wrapper, such as Accelerate's, Lookahead or SAM, may run no step hooks."""
    for optimizer in optimizers:
        inner = [value for value in vars(optimizer).values() if isinstance(value, Optimizer)]
        yield from unwrap(inner) if inner else [optimizer]
