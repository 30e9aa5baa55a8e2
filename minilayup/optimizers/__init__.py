"""Support for the optimizers and learning rate schedulers of ``torch.optim``.

* `resolve` converts the arguments of `minilayup.train` into one `minilayup.rules.Rule`.
* `blueprint` separates an optimizer from the parameters that it was created with.
* `torch_rule` applies an optimizer to one layer at a time, and `state` keeps its state in the run's memory.
* `trial` finds out which state an optimizer needs, and rejects it if it cannot be split by layer.
* `schedulers` looks up the hyperparameters of any step.
* `describe` formats hyperparameters identically in every process.
"""

from .resolve import capture_optimizers, create_optimizers, resolve_optimizer
from .schedulers import create_scheduler, takes_steps

__all__ = ["capture_optimizers", "create_optimizers", "create_scheduler", "resolve_optimizer", "takes_steps"]
