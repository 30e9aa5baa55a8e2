"""The connection between the `Method` classes and the functions of `minilayup.core.methods` that implement them."""

from typing import Any, cast

from .. import core
from ..runtime.method import Method
from ..runtime.run import Run


class RunAdapter:
    """A proxy for a `Run`, in which a method has replaced some operations. Create it with `adapt`."""

    def __init__(self, run: Run, method: Method, replacements: dict[str, Any]) -> None:
        self._run = run
        self._method = method  # Checkpoints include the tensors that a subclass stores on itself.
        self.workers = method.workers
        vars(self).update(replacements)

    def __getattr__(self, name: str) -> Any:
        operation = getattr(self._run, name)
        setattr(self, name, operation)  # Later lookups, several per layer, find it without this call.
        return operation


def adapt(run: Run, method: Method, **replacements: Any) -> core.Run:
    """Return a run for a function of the core, with the method's number of workers and the given operations."""
    return cast(core.Run, RunAdapter(run, method, replacements))
