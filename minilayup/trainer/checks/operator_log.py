"""A record of the operators that an eager pass calls, which shows what a CUDA graph of it would get wrong."""

from collections.abc import Iterable
from numbers import Number
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from ...core.support.model_state.tensors import is_plain_tensor
from ...weights.copying import stop_sharing


class NotReplayable(Exception):
    """A reason why a run cannot use CUDA graphs, as one or more sentences."""


class OperatorLog(TorchDispatchMode):
    """A mode that records the operators of a pass, and raises `NotReplayable` for those that a graph must not have.

    It also ends the sharing of any copy-on-write tensor that the pass reads, such as a teacher's, as a capture needs.

    Args:
        writable: The existing objects that the pass may change in place. Those that are not tensors are ignored.

    Attributes:
        calls: Each operator, with the Python numbers that it has received.
        epsilon: The machine epsilon of the least precise result.
    """

    supports_higher_order_operators = True

    def __init__(self, writable: Iterable[Any]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._writable = _identify_storages(list(writable))
        self.calls: list[str] = []
        self.epsilon = 0.0

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # Importing the compiler would take seconds.

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        inputs = tree_leaves([args, kwargs])
        if hasattr(func, "_schema"):
            self._check_arguments(func, args, kwargs or {})
        for tensor in inputs:
            if is_plain_tensor(tensor) and not tensor.is_cpu:
                stop_sharing(tensor)

        result = func(*args, **kwargs or {})
        outputs = [leaf for leaf in tree_leaves(result) if isinstance(leaf, Tensor)]
        if torch.Tag.nondeterministic_seeded in getattr(func, "tags", ()) and all(t.is_cpu for t in outputs):
            raise NotReplayable(f"A pass draws from a CPU generator, in {func}, and a replay would repeat that draw.")

        is_fresh = func is torch.ops.aten.lift_fresh.default  # It receives the result of torch.tensor().
        self._writable |= _identify_storages(outputs) - _identify_storages([] if is_fresh else inputs)
        self.calls.append(f"{func} with {[leaf for leaf in inputs if isinstance(leaf, Number)]}")
        self.epsilon = max([self.epsilon, *(torch.finfo(t.dtype).eps for t in outputs if t.is_floating_point())])
        return result

    def _check_arguments(self, func: Any, args: Any, kwargs: dict[str, Any]) -> None:
        parameters = func._schema.arguments
        values = dict(zip((parameter.name for parameter in parameters), args)) | kwargs
        written = tree_leaves([values.get(parameter.name) for parameter in parameters if parameter.is_write])
        if _identify_storages(written) - self._writable:
            raise NotReplayable(f"A pass updates a tensor outside the model, in {func}, and so would a capture.")
        if func is torch.ops.aten._cudnn_rnn.default and values["train"] and values["dropout"]:
            raise NotReplayable("A recurrent layer uses cuDNN's dropout, whose state all graphs would share.")


def _identify_storages(values: list[Any]) -> set[int]:
    """Return a number for the storage of each dense tensor among some values, without keeping it alive."""
    return {value.untyped_storage()._cdata for value in values if is_plain_tensor(value)}
