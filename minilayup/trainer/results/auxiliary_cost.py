"""The cost on the virtual clock of auxiliary computations: work outside the model's passes, such as a local loss."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from torch.utils._python_dispatch import TorchDispatchMode


class AuxiliaryCostMeter:
    """A meter for the FLOPs of auxiliary computations, relative to one training step.

    Each computation is counted the first time it runs and is assumed to cost the same afterward.

    Args:
        step_flops: Function that returns the FLOPs of one batch's forward and backward passes.
    """

    def __init__(self, step_flops: Callable[[], int]) -> None:
        self._step_flops = cache(step_flops)
        self._costs: dict[object, float] = {}
        self._counters: dict[object, ThreadFlopCounter] = {}

    def start(self, key: object) -> None:
        """Start counting the calling thread's FLOPs, unless the computation ``key`` has been measured before."""
        if key not in self._costs:
            self._counters[key] = ThreadFlopCounter()
            self._counters[key].__enter__()  # type: ignore[no-untyped-call]

    def stop(self, key: object) -> float:
        """Stop counting, and return the FLOPs of the computation ``key`` as a fraction of a training step's FLOPs."""
        if key in self._counters:
            counter = self._counters.pop(key)
            counter.__exit__(None, None, None)  # type: ignore[no-untyped-call]
            self._costs[key] = counter.total / self._step_flops()
        return self._costs[key]


class ThreadFlopCounter(TorchDispatchMode):
    """A FLOP counter for the calling thread only. PyTorch's ``FlopCounterMode`` hooks the modules of all threads."""

    def __init__(self) -> None:
        from torch.utils.flop_counter import flop_registry  # Imported lazily because it loads Triton.

        super().__init__()  # type: ignore[no-untyped-call]
        self.total = 0
        self._formulas = flop_registry

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        output = func(*args, **(kwargs or {}))
        if count_flops := self._formulas.get(func._overloadpacket):
            self.total += count_flops(*args, **(kwargs or {}), out_val=output)
        return output
