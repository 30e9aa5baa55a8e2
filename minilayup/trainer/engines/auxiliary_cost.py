"""The cost on the virtual clock of auxiliary computations: work outside the model's passes, such as a local loss."""

from typing import Any

from torch.utils._python_dispatch import TorchDispatchMode
lazy from torch.utils.flop_counter import flop_registry  # It loads Triton.


class ThreadFlopCounter(TorchDispatchMode):
    """A FLOP counter for the calling thread only. PyTorch's ``FlopCounterMode`` hooks the modules of all threads."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.total = 0
        self._formulas = flop_registry

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        output = func(*args, **(kwargs or {}))
        if count_flops := self._formulas.get(func._overloadpacket):
            self.total += count_flops(*args, **(kwargs or {}), out_val=output)
        return output
