"""Copies of models that keep gradient hooks and compiled blocks, and share the weights that nothing modifies.

Sharing uses PyTorch's copy-on-write storage: two tensors read the same memory until one of them is written, which
first gives that tensor a private copy. ``Tensor.data_ptr()`` counts as a write, so use `address` instead.

Replicas in one process and on one device share their frozen weights in this way. A replica gets its own copy if it
modifies them, its kernels ask for write access, or several threads use it. Worker processes each have a copy, and so do
replicas on any GPU but the current one. On a machine with several GPUs, the models that a run hands to the user still
share their frozen weights if less than twice the model's size is free.
"""

import copy
import copyreg
import hashlib
import inspect
import threading
from ast import literal_eval
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import count, pairwise
from types import FunctionType, MethodType, ModuleType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from ..core.gpu import is_gpu
from ..core.support.model_state.closures import rebind_function
from ..core.support.model_state.tensors import try_lazy_clone
from ..errors import ArgumentError

is_alias = torch._C._is_alias_of  # type: ignore[attr-defined]

_LAZY_CLONE_LOCK = threading.Lock()  # The first lazy clone modifies its source's storage object.


def _reduce_count(counter: Iterator[Any]) -> tuple[Any, ...]:
    """Describe an ``itertools.count`` by its next value and its step, which only its ``repr`` shows."""
    arguments = repr(counter).removeprefix("count(").removesuffix(")")
    return count, literal_eval(f"({arguments},)")


copyreg.pickle(count, _reduce_count)  # Models count their steps with it, but Python cannot copy it on its own.


def lazy_clone(tensor: Tensor) -> Tensor:
    """Return a copy-on-write clone, or an ordinary one if the tensor's memory cannot be shared.

    The first write to either tensor is not thread-safe, so never use this on weights that several threads update.
    """
    is_supported = tensor.layout == torch.strided and not tensor.is_quantized and not tensor.is_mps
    if is_supported and tensor.untyped_storage().nbytes() == tensor.nbytes:  # A slice would keep its whole storage.
        with _LAZY_CLONE_LOCK:
            if (lazy := try_lazy_clone(tensor)) is not None:
                return lazy
    return tensor.detach().clone()


def stop_sharing(tensor: Tensor) -> None:
    """Give a copy-on-write tensor its private copy now, on its own device."""
    with torch.accelerator.device_index(tensor.device.index):
        tensor.data_ptr()


def keep_on_gpu(model: nn.Module, is_current_included: bool = False) -> nn.Module:
    """Stop sharing the frozen weights that saving would move to another GPU, and return the model.

    Saving counts as a write, and PyTorch allocates the private copy on the current GPU, wherever the tensor is.

    Args:
        model: A copy of a user's model, or one that a user receives.
        is_current_included: Whether to include the weights on the current GPU, because the user may select another.
    """
    for parameter in model.parameters():
        if is_gpu(parameter.device) and parameter.layout == torch.strided:
            if is_current_included or parameter.device.index != torch.accelerator.current_device_index():
                stop_sharing(parameter)
    return model


def with_own_storage(tensor: Tensor) -> Tensor:
    """Return an alias of a dense tensor, with a storage object that covers exactly its memory.

    safetensors and Accelerate take tensors in one storage for tied weights, and save at most one of them.
    """
    if tensor.is_mps:  # Its storages are handles instead of addresses, and cannot be sliced.
        return tensor
    start = int(tensor.storage_offset()) * tensor.element_size()
    storage = tensor.untyped_storage()[start : start + tensor.nbytes]
    return tensor.new_empty(0).set_(storage, 0, tensor.shape, tensor.stride())


def address(tensor: Tensor) -> int:
    """Return ``tensor.data_ptr()`` without making a private copy of copy-on-write memory."""
    start: int = torch._C._data_address(tensor)  # type: ignore[attr-defined]
    return start + int(tensor.storage_offset()) * tensor.element_size()


def has_same_values(tensor: Tensor, original: Tensor) -> bool:
    """Return whether a copy still equals its original. This reads no values if both share their memory."""
    if tensor.device == original.device and address(tensor) == address(original):
        return True
    return torch.equal(tensor, original.to(tensor.device))


def hash_tensors(tensors: Sequence[Tensor]) -> list[str]:
    """Return a digest of each tensor's values, to compare weights without sending or storing them."""
    digests = []
    for tensor in tensors:
        if hasattr(tensor, "__tensor_flatten__"):  # A wrapper of other tensors, as in torchao.
            digests.append("".join(hash_tensors([getattr(tensor, name) for name in tensor.__tensor_flatten__()[0]])))
            continue
        if tensor.is_quantized:  # Its lazy clone cannot be dequantized.
            tensor = torch.empty(0, dtype=torch.uint8, device=tensor.device).set_(tensor.untyped_storage())
        # Hash a temporary copy, because numpy() would permanently duplicate a copy-on-write tensor.
        values = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor.detach().to_dense())
        digests.append(hashlib.sha256(values.view(-1).view(torch.uint8).numpy().data).hexdigest())
    return digests


def copy_model(
    model: nn.Module,
    weights: Callable[[Tensor], Tensor] = lambda parameter: parameter.detach().clone(),
    memo: dict[int, Any] | None = None,
) -> nn.Module:
    """Copy a model like `copy.deepcopy`, but share its frozen parameters and keep its tensor hooks and compilation.

    Args:
        model: Model to copy.
        weights: Function from a trainable parameter to the tensor that holds its values in the copy.
        memo: Objects to use instead of copies, keyed by the ``id`` of the originals.
    """
    memo = dict(memo or {})
    for parameter in model.parameters():
        if id(parameter) in memo:
            continue
        if type(parameter) is nn.Parameter:
            values = weights(parameter) if parameter.requires_grad else lazy_clone(parameter)
            memo[id(parameter)] = nn.Parameter(values, parameter.requires_grad)
        elif parameter.requires_grad:  # A subclass may have its own constructor.
            copy.deepcopy(parameter, memo).data = weights(parameter)
    result = copy.deepcopy(model, memo)

    for parameter in model.parameters():
        copied = memo[id(parameter)]
        if parameter.requires_grad and copied is not parameter:
            for hook in (parameter._backward_hooks or {}).values():
                copied.register_hook(rebind(hook, memo))
            for hook in (parameter._post_accumulate_grad_hooks or {}).values():
                copied.register_post_accumulate_grad_hook(rebind(hook, memo))
    for module in model.modules():
        if id(module) in memo:
            for hooks in (memo[id(module)]._forward_pre_hooks, memo[id(module)]._forward_hooks):
                # Only direct references: an object that collects features must stay the one that the loss reads.
                hooks.update({key: rebind(hook, memo, depth=1) for key, hook in hooks.items()})
        if module._compiled_call_impl is not None:
            compiler = inspect.getclosurevars(module._compiled_call_impl).nonlocals.get("self", torch.compile)
            memo[id(module)].forward = CompiledForward(memo[id(module)], compiler)
    return result


def find_overlap(parameters: Iterable[tuple[str, Tensor]]) -> tuple[str, str] | None:
    """Return the names of two parameters that share their ``.data`` and are not both frozen, or None."""
    # Of a tensor with gaps, only the first element is certain to be in the range.
    ranges = sorted(
        (str(p.device), address(p), p.nbytes if is_dense(p) else 1, name, p.requires_grad)
        for name, p in parameters
        if not is_lazy(p) and p.numel() and p.layout == torch.strided
        if not p.is_meta and not p.is_nested and not hasattr(p, "__tensor_flatten__")
    )
    for (device, start, size, first, trains), (next_device, next_start, _, second, next_trains) in pairwise(ranges):
        if device == next_device and next_start < start + size and (trains or next_trains):
            return first, second
    return None


def check_untied(model: nn.Module) -> None:
    """Raise `ArgumentError` if two trainable parameters share memory, which copies of the model would not."""
    if names := find_overlap((name, p) for name, p in model.named_parameters() if p.requires_grad):
        raise ArgumentError(
            f"The parameters '{names[0]}' and '{names[1]}' share memory, but each layer of a replica has its own, so "
            "they would be trained separately. Tie the parameter itself, as in decoder.weight = encoder.weight, "
            "or compute one from the other in forward(). To start with equal values only, use .clone()."
        )


def is_dense(tensor: Tensor) -> bool:
    """Return whether a tensor fills its storage without gaps or overlaps, as channels-last weights do."""
    outermost_first = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
    return tensor.detach().permute(outermost_first).is_contiguous()


def alias_on(device: torch.device) -> Callable[[Tensor], Tensor]:
    """Return a ``weights`` function for `copy_model` that copies values only to move them to ``device``.

    `nn.Module.to` is no substitute, because between some device types it replaces parameters and loses their hooks.
    """
    return lambda parameter: parameter.detach().to(device)


def rebind(value: Any, memo: dict[int, Any], depth: int = 4) -> Any:
    """Return a hook that refers to the copied parameters and modules, as in ``lambda grad, p=p: grad + 0.01 * p``.

    References are followed for ``depth`` steps. Objects that do not lead to the model, such as a log, stay shared.
    Those that do are copied, whereas the core's `Copier` never copies an object outside the model.
    """
    if isinstance(value, (Tensor, nn.Module)):
        return memo.get(id(value), value)
    if depth == 0 or isinstance(value, (type, ModuleType)):
        return value
    if isinstance(value, FunctionType):  # A default argument is one step away, like an outer variable.
        return rebind_function(
            value,
            replace_variable=lambda variable: rebind(variable, memo, depth - 1),
            replace_defaults=lambda defaults: rebind(defaults, memo, depth),
        )
    has_changed = False

    def visit(item: Any) -> Any:
        nonlocal has_changed
        rebound = rebind(item, memo, depth - 1)
        has_changed |= rebound is not item
        return rebound

    def visit_dict(items: dict[Any, Any]) -> dict[Any, Any]:
        return {visit(key): visit(item) for key, item in list(items.items())}

    result = value
    if isinstance(value, MethodType):
        result = MethodType(value.__func__, visit(value.__self__))
    elif isinstance(value, partial):
        result = partial(visit(value.func), *map(visit, value.args), **visit_dict(value.keywords))
    elif type(value) in (list, tuple):
        result = type(value)(map(visit, value))
    elif isinstance(value, dict):
        items = visit_dict(value)
        if has_changed:
            result = copy.copy(value)
            result.clear()
            result.update(items)
    else:
        attributes = visit_dict(getattr(value, "__dict__", {}))
        if has_changed:
            result = copy.copy(value)
            vars(result).update(attributes)
    return result if has_changed else value


class CompiledForward:
    """A module's compiled ``forward``. Unlike the result of `nn.Module.compile`, it survives copying and pickling."""

    def __init__(self, module: nn.Module, compiler: Callable[[Any], Any]) -> None:
        self._module = module
        self._compiler = compiler
        self._forward: Callable[..., Any] | None = None

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self._forward is None:
            self._forward = self._compiler(MethodType(type(self._module).forward, self._module))
        return self._forward(*args, **kwargs)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_forward": None}


def is_compiled(module: nn.Module) -> bool:
    """Return whether calling a module from `copy_model` enters code compiled by `torch.compile`."""
    return "_orig_mod" in module._modules or isinstance(vars(module).get("forward"), CompiledForward)
