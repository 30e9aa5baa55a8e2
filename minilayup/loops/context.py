"""The base class of the context managers for custom training loops, with their step count and state dict."""

from abc import ABC, abstractmethod
from collections.abc import Iterable
from contextlib import ExitStack
from types import TracebackType
from typing import Any, Self

from torch import Tensor, nn
from torch.optim import Optimizer

from ..errors import ArgumentError, DataError
from ..rules import Rule
from ..schedules import Schedule, resolve_schedule
from ..weights.memory import Memory, is_compatible
from .torch_optimizers import TorchOptimizers

Update = Iterable[tuple[Tensor, Tensor | None]]  # Parameters, with the gradients that an optimizer is about to apply.

OPEN_CONTEXTS: list[Context] = []  # Other threads may change it during an iteration, which a set forbids.


class Context(ABC):
    """A context manager that hooks a model or its optimizers while it is open. It can be entered only once."""

    _parameters: list[nn.Parameter]  # Those that the context trains, which `_start` sets.

    def __init__(self, model: nn.Module, rule: Rule, schedule: Schedule | None = None) -> None:
        self._model = model
        self.rule = rule
        self.schedule = resolve_schedule(schedule)
        self.steps = 0
        self._rule_memory = Memory()
        self._was_entered = False

    @property
    def optimizers(self) -> list[Optimizer]:
        """The ``torch.optim`` optimizers that ``optimizer=`` has passed or created."""
        return self.rule.optimizers if isinstance(self.rule, TorchOptimizers) else []

    def __enter__(self) -> Self:
        if self._was_entered:
            raise ArgumentError("This context has already been used. Create a new one.")
        parameters = set(self._model.parameters())
        if not all(parameters.isdisjoint(context._parameters) for context in OPEN_CONTEXTS):
            raise ArgumentError(
                "The model is already being trained. Exit the other lu.layerwise or lu.layup context first."
            )
        self._was_entered = True

        with ExitStack() as stack:
            self._start(until=stack)
            OPEN_CONTEXTS.append(self)
            stack.callback(OPEN_CONTEXTS.remove, self)
            self._hooks = stack.pop_all()
        return self

    @abstractmethod
    def _start(self, until: ExitStack) -> None:
        """Install the hooks, until a stack is closed."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self._hooks.close()

    def state_dict(self) -> dict[str, Any]:
        """Return the step count and a copy of the state of the optimizer and ``scheduler``."""
        buffers = [
            buffer.clone() if isinstance(buffer, Tensor) else list(buffer) for buffer in self._rule_memory.buffers
        ]
        state: dict[str, Any] = {"rule": buffers, "steps": self.steps}
        if isinstance(self.rule, TorchOptimizers):
            state["layout"] = self.rule.get_layout()
            state["optimizers"] = self.rule.copy_states()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        buffers = self._rule_memory.buffers
        layout = self.rule.get_layout() if isinstance(self.rule, TorchOptimizers) else None
        buffers_match = len(state["rule"]) == len(buffers) and all(map(is_compatible, buffers, state["rule"]))
        if not buffers_match or state.get("layout") != layout:
            raise DataError(
                "The state dict belongs to a different model or optimizer. "
                "Use the model, optimizer and scheduler= it was saved with."
            )

        if isinstance(self.rule, TorchOptimizers):
            self.rule.load_states(state["optimizers"])
        self._rule_memory.load(state["rule"])
        self.steps = state["steps"]
