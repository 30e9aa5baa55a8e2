"""What is computed beside a model's passes, such as a local loss: how long it takes on the virtual clock."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from torch.utils._python_dispatch import TorchDispatchMode


class Beside:
    """Counts floating-point operations the first time; later they are the same.

    Args:
        passes: called for the operations of both passes of a batch.
    """

    def __init__(self, passes: Callable[[], int]) -> None:
        self._passes = cache(passes)
        self._shares: dict[object, float] = {}
        self._counting: dict[object, Operations] = {}

    def began(self, what: object) -> None:
        """The calling thread begins to compute something."""
        if what not in self._shares:
            self._counting[what] = Operations()
            self._counting[what].__enter__()  # type: ignore[no-untyped-call]

    def ended(self, what: object) -> float:
        """It is complete.  Returns its operations, as a share of those of a batch's passes."""
        if what in self._counting:
            counting = self._counting.pop(what)
            counting.__exit__(None, None, None)  # type: ignore[no-untyped-call]
            self._shares[what] = counting.total / self._passes()
        return self._shares[what]


class Operations(TorchDispatchMode):
    """Counts those of its own thread; torch's FlopCounterMode watches the modules of all."""

    def __init__(self) -> None:
        from torch.utils.flop_counter import flop_registry  # here, because it imports triton

        super().__init__()  # type: ignore[no-untyped-call]
        self.total, self._known = 0, flop_registry

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        output = func(*args, **(kwargs or {}))
        if count := self._known.get(func._overloadpacket):
            self.total += count(*args, **(kwargs or {}), out_val=output)
        return output
