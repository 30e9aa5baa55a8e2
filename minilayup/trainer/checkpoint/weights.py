"""A checkpoint's weights by name: storing the averaged model's state dict, reading it, and restoring frozen weights.

The "model" entry of a checkpoint is the reason why it has no state dict, or else a dict:

* "names": For each key of the state dict, the name of its parameter or buffer, or None. Tied keys have the same name.
* "tensors": For each name, a tensor or an index into the "frozen" entry. If a replica has the same values, the tensor
  is a view of the "memory" entry and takes no space.
* "others": The values of the keys without a name, such as extra state and the packed weights of quantized modules.
* "metadata": The versions of the modules, which `nn.Module.load_state_dict` reads.
"""

from collections import OrderedDict
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from ...data.batches import tensors
from ...errors import DataError, warn
from ...runtime.run import Run
from ...weights.copying import address, has_same_values, hash_tensors
from ...weights.memory import is_compatible
from ...weights.replica import get_frozen_parameters
from .file import sanitize
from .frozen import flatten, name_frozen_parameters, read_frozen_weights
from .overwrite import get_attempts


def describe_model(
    run: Run, get_model: Callable[[], nn.Module], memory: list[Any], omitted: list[Any]
) -> dict[str, Any] | str:
    """Return the "model" entry of a checkpoint.

    Args:
        run: The paused or finished run.
        get_model: Function that returns its averaged model.
        memory: The checkpoint's result of `save_buffers`.
        omitted: Its result of `find_omitted`.
    """
    try:
        model = get_model()
        state_dict = model.state_dict(keep_vars=True)
        own = {id(tensor): name for name, tensor in (*model.named_parameters(), *model.named_buffers())}
        names = {key: own.get(id(value)) for key, value in state_dict.items()}
        frozen = {name: index for index, name in enumerate(name_frozen_parameters(run.model)) if omitted[index]}
        views = _find_saved_views(run, memory)

        stored: dict[str, Tensor | int] = {}
        others = {}
        for key, value in state_dict.items():
            name = names[key]
            if name is None:
                others[key] = deepcopy(sanitize(value, key, set()))
            elif name in frozen and has_same_values(value, run.model.get_parameter(name)):
                stored[name] = frozen[name]
            elif name in views and _is_equal(views[name], value):
                stored[name] = views[name]
            else:
                stored[name] = sanitize(value.detach().to("cpu", copy=True), key, set())
        metadata = sanitize(dict(getattr(state_dict, "_metadata", {})), "_metadata", set())
    except Exception as error:  # A model's state_dict() can fail in any way, and training can resume without it.
        return f"{type(error).__name__}: {error}"
    return {"names": names, "tensors": stored, "others": others, "metadata": metadata}


def _find_saved_views(run: Run, memory: list[Any]) -> dict[str, Tensor]:
    """Return the parameters and buffers of one replica by name, as views of the result of `save_buffers`."""
    pairs = zip(run.memory.buffers, memory)
    saved = {address(live): copy for live, copy in pairs if isinstance(live, Tensor) and is_compatible(live, copy)}
    replica = next(replica for replica in run.replicas if replica.is_local)
    views = {name: saved[address(live)] for name, live in replica.module.named_buffers() if address(live) in saved}
    for layer in replica.layers:
        if len(layer.flat) and address(layer.flat) in saved:
            views.update(zip(layer.names, layer.over(saved[address(layer.flat)])))
    return views


def _is_equal(first: Tensor, second: Tensor) -> bool:
    return first.dtype == second.dtype and torch.equal(first.cpu(), second.cpu())


def build_state_dict(path: str | Path, state: dict[str, Any]) -> dict[str, Any]:
    """Return the averaged model's state dict, given the path and the contents of a checkpoint.

    Raises:
        DataError: If the checkpoint has none, or its frozen weights cannot be read.
    """
    if state["ranks"] and len({*map(int, state["ranks"]), *state["lost"]}) < len(state["workers"]):
        raise DataError(
            f"The checkpoint {path} has no averaged model, because Result.save was called on a rank other than the "
            "leader. Use the file that the leader saved."
        )
    fix = f"use lu.resume({str(path)!r}, samples=0).model.state_dict(), with the run's task= and other custom objects"
    model = state.get("model", "it is from a release before 0.14, which did not store the names of the weights")
    if isinstance(model, str):
        raise DataError(f"The checkpoint {path} has no state dict ({model}). Instead, {fix}.")

    values = dict(model["tensors"])
    frozen = dict(read_frozen_weights(path, state, {v for v in values.values() if isinstance(v, int)}, fix))
    for name, value in values.items():
        values[name] = frozen[value] if isinstance(value, int) else value.clone()  # A view would keep a whole layer.
        if isinstance(values[name], list):
            raise DataError(f"'{name}' in {path} is a tensor subclass, which only its code can build. Instead, {fix}.")

    state_dict = OrderedDict(
        (key, values[name] if name else model["others"][key]) for key, name in model["names"].items()
    )
    state_dict._metadata = model["metadata"]  # type: ignore[attr-defined]
    return state_dict


def restore_frozen_weights(model: nn.Module, path: str | Path, state: dict[str, Any]) -> None:
    """Give a run's initial model the frozen weights that a checkpoint was trained with.

    If an older checkpoint has only their digests and those differ, this warns and extends ``state["attempts"]``. The
    run then does not count as the file's continuation, and so keeps it.

    Raises:
        DataError: If the model has other frozen weights, and the original ones cannot be read or do not fit it.
    """
    parameters = get_frozen_parameters(model)
    names = name_frozen_parameters(model)
    digests = state.get("frozen", [None] * len(parameters))
    mismatch = DataError(f"The checkpoint {path} does not match this model's frozen weights. Pass the original task=.")
    if len(digests) != len(parameters):
        raise mismatch
    different = [k for k, digest in enumerate(digests) if digest and [digest] != hash_tensors([parameters[k]])]

    if different and "frozen_file" not in state:
        warn(
            f"The frozen parameter '{names[different[0]]}' differs from the one that {path} was trained "
            "with, so this may not be the trained model. Releases before 0.14 did not store frozen weights. Load the "
            "same pretrained weights again, or create random ones with the same seed."
        )
        state["attempts"] = [*get_attempts(state), "other frozen weights"]
    elif different:
        fix = f"pass a task with the same frozen weights. In this one, '{names[different[0]]}' differs"
        for index, weight in read_frozen_weights(path, state, set(different), fix):
            parts = flatten(parameters[index])
            if [part.shape for part in parts] != [part.shape for part in tensors(weight)]:
                raise mismatch
            for part, saved in zip(parts, tensors(weight)):
                part.data = torch.empty_like(part, dtype=saved.dtype).copy_(saved)
    if isinstance(state.get("model"), dict) and _has_other_packed_weights(model, state["model"]["others"]):
        model.load_state_dict(build_state_dict(path, state))  # Only their module knows where they belong.


def _has_other_packed_weights(model: nn.Module, others: dict[str, Any]) -> bool:
    """Return whether weights differ that are no parameters: those of a quantized module, or a subclass's scales."""
    has_subclass = any(type(parameter) is not nn.Parameter for parameter in get_frozen_parameters(model))
    saved = {
        key: tensors(value)
        for key, value in others.items()
        if not key.endswith("_extra_state") and (has_subclass or any(part.is_quantized for part in tensors(value)))
    }
    current = model.state_dict() if saved else {}
    return not all(all(map(_is_equal, parts, tensors(current.get(key)))) for key, parts in saved.items())
