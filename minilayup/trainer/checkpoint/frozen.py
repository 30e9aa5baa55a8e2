"""The frozen parameters that never changed, which are stored once, in a file that checkpoints share.

A checkpoint's "frozen" entry has a digest for each parameter in that file, and None for each that it holds itself.
"frozen_file" names the file: a zip archive with the `torch.save` output for one parameter in each record, so that only
one has to be copied at a time. Format 2 has only the digests, and before release 0.7 not even those.
"""

import hashlib
import io
import os
import zipfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from ...data.batches import tensors
from ...errors import DataError, warn
from ...host.process_state import RNG_LOCK, seeded
from ...runtime.run import Run
from ...task import ModelMaker, Task
from ...weights.copying import address, hash_tensors
from ...weights.modes import enter_training_mode
from ...weights.replica import get_frozen_parameters
from ..config.plan import Plan
from .file import (
    FileVersion,
    create_temporary,
    finish_temporary,
    get_file_version,
    has_valid_checksums,
    limit_permissions,
)

SAMPLED_VALUES = 256


@dataclass(frozen=True)
class LazyState:
    """A function that returns a run's checkpoint. Hashing takes seconds, so it waits until this is called.

    The result also has the entry "frozen_weights", for `write_frozen_weights`.

    Attributes:
        collect: Function that returns the checkpoint, with the result of `find_omitted` as its "frozen" entry.
        get_weights: Function that returns the initial model's frozen parameters.
        digests: Their digests, if they are known.
    """

    collect: Callable[[], dict[str, Any]]
    get_weights: Callable[[], Sequence[Tensor]]
    digests: Sequence[str] = ()

    def __call__(self) -> dict[str, Any]:
        state = self.collect()
        weights = self.get_weights()
        pairs = zip(state["frozen"], self.digests or hash_tensors(weights), strict=True)
        digests = [digest if omitted else None for omitted, digest in pairs]
        weights = list(compress(weights, digests))
        contents = [*filter(None, digests), *((list(weight.shape), weight.dtype) for weight in weights)]
        name = f"frozen-{hash_text(contents)}.zip"
        return {**state, "frozen": digests, "frozen_file": name, "frozen_weights": weights}


def hash_text(value: object) -> str:
    """Return a digest of a value's ``repr``."""
    return hashlib.sha256(repr(value).encode()).hexdigest()[:24]


def name_frozen_parameters(model: nn.Module) -> list[str]:
    """Return the names of a model's `get_frozen_parameters`."""
    names = {parameter: name for name, parameter in model.named_parameters()}
    return [names[parameter] for parameter in get_frozen_parameters(model)]


def find_omitted(run: Run, saved: list[Any]) -> list[bool]:
    """Return whether each frozen parameter is missing from ``saved``, the result of `save_buffers`."""
    omitted = {address(b) for b, values in zip(run.memory.buffers, saved) if values is None and isinstance(b, Tensor)}
    copies = zip(*(get_frozen_parameters(replica.module) for replica in run.replicas if replica.is_local))
    return [not omitted.isdisjoint(map(address, parameters)) for parameters in copies]


def omit_frozen_weights(state: dict[str, Any]) -> dict[str, Any]:
    """Return the entries of a `LazyState`'s result that belong in the checkpoint itself."""
    return {key: value for key, value in state.items() if key != "frozen_weights"}


def write_frozen_weights(checkpoint: Path, state: dict[str, Any], written: dict[Path, FileVersion | None]) -> str:
    """Write a state's frozen weights beside its checkpoint, unless they are there already.

    Args:
        checkpoint: The resolved path of the checkpoint, which exists.
        state: The result of a `LazyState`.
        written: The version of each file that needs no verification, which this updates.

    Returns:
        Why the weights could not be written, or an empty string.
    """
    if not state.get("frozen_weights"):
        return ""
    path = checkpoint.with_name(state["frozen_file"])
    try:
        if get_file_version(path) != written.get(path, ()) and not has_valid_checksums(path):
            with create_temporary(path, template=checkpoint) as file:
                with zipfile.ZipFile(file, "w") as archive:
                    for position, weight in enumerate(state["frozen_weights"]):
                        archive.writestr(str(position), _serialize(weight))
                os.replace(finish_temporary(file), path)
    except (OSError, RuntimeError, MemoryError) as error:
        return (
            f"The frozen weights of the checkpoint {checkpoint} cannot be written to {path}: {error!r}. "
            "It resumes only with a task whose model has the same frozen weights. Save to another path, or try again."
        )
    written[path] = get_file_version(path)
    limit_permissions(path, checkpoint)
    return ""


def repair_frozen_weights(checkpoint: str | Path, state: dict[str, Any], model: nn.Module) -> str:
    """Write a finished checkpoint's file of frozen weights if it is missing or damaged, and warn if that fails.

    Args:
        checkpoint: The checkpoint file, which is left unchanged.
        state: Its contents.
        model: The initial model, after `restore_frozen_weights` has verified it.

    Returns:
        Why the weights could not be written, or an empty string.
    """
    is_leader = not state["ranks"] or os.getenv("RANK", "0") == "0"
    if "frozen_file" not in state or not is_leader:
        return ""
    weights = list(compress(get_frozen_parameters(model), state["frozen"]))
    path = Path(os.path.realpath(os.path.expanduser(checkpoint)))
    if message := write_frozen_weights(path, {**state, "frozen_weights": weights}, {}):
        warn(message)
    return message


def _serialize(weight: Tensor) -> bytes:
    buffer = io.BytesIO()
    # Saving the tensor itself would permanently duplicate copy-on-write memory.
    parts = [torch.empty(part.shape, dtype=part.dtype, device="cpu").copy_(part.detach()) for part in flatten(weight)]
    torch.save(parts if hasattr(weight, "__tensor_flatten__") else parts[0], buffer)
    return buffer.getvalue()


def flatten(tensor: Tensor) -> list[Tensor]:
    """Return the tensors inside a wrapper, such as a quantized weight of torchao, or else the tensor itself."""
    if not hasattr(tensor, "__tensor_flatten__"):
        return [tensor]
    return [part for name in tensor.__tensor_flatten__()[0] for part in flatten(getattr(tensor, name))]


def read_frozen_weights(
    checkpoint: str | Path, state: dict[str, Any], indices: set[int], fix: str
) -> Iterator[tuple[int, Tensor | list[Tensor]]]:
    """Yield some of a checkpoint's frozen parameters, each after its index. A wrapper is a list of its tensors.

    Args:
        checkpoint: The checkpoint file.
        state: Its contents.
        indices: Indices into its "frozen" entry.
        fix: What the user can do without the file, for the error message.

    Raises:
        DataError: If the file of the frozen weights is missing or damaged.
    """
    if not indices:
        return
    link = Path(os.path.expanduser(checkpoint))
    candidates = [each.parent / state["frozen_file"] for each in (link, link.resolve())]
    path = next(filter(os.path.isfile, candidates), candidates[-1])
    stored = [index for index, digest in enumerate(state["frozen"]) if digest]
    try:
        with zipfile.ZipFile(path) as archive:  # Opening it reads the list of all records, so do that only once.
            for position, index in enumerate(stored):
                if index in indices:
                    record = archive.read(str(position))  # This verifies its checksum.
                    weight = torch.load(io.BytesIO(record), weights_only=True)
                    if "".join(hash_tensors(tensors(weight))) != state["frozen"][index]:
                        raise DataError("it holds other weights")
                    yield index, weight
    except Exception as error:  # The type depends on the damage.
        reason = getattr(error, "strerror", None) or str(error).partition("\n")[0]
        raise DataError(
            f"The frozen weights of {checkpoint} cannot be read from {path} ({reason}). Copy that file from the "
            f"folder in which the checkpoint was written, or {fix}."
        ) from error


def defer_frozen_weights(plan: Plan, trained: nn.Module) -> Callable[[], Sequence[Tensor]]:
    """Return a function that gives a finished run's frozen parameters, without keeping another copy of them.

    On the CPU, the initial model shares them with the trained one. On a GPU, only the trained model may keep memory.
    """
    frozen = get_frozen_parameters(plan.model)
    if all(parameter.is_cpu for parameter in frozen):
        return frozen.copy
    samples = dict(zip(name_frozen_parameters(plan.model), map(_sample, frozen)))
    return partial(_find_unchanged, trained, plan.task.model, plan.seed, plan.devices, samples)


def _find_unchanged(
    trained: nn.Module,
    make_model: Callable[[], nn.Module],
    seed: int,
    devices: Sequence[torch.device],
    samples: dict[str, list[str]],
) -> list[Tensor]:
    """Return the parameters with the given `_sample`, from the trained model or else from a new one.

    The user can change the trained model, as by merging LoRA's weights.
    """
    found: dict[str, Tensor] = {}
    for is_new in (False, True):
        with RNG_LOCK, seeded(seed, devices):
            model = make_model() if is_new else trained
        found |= {name: p for name, p in model.named_parameters() if name in samples and _sample(p) == samples[name]}
        if len(found) == len(samples):
            return [found[name] for name in samples]
    raise DataError(
        f"The frozen parameter '{min(samples.keys() - found.keys())}' has changed in both result.model and the task, "
        "so the run cannot be saved. Call save() before changing the model, or pass save= to train()."
    )


def _sample(parameter: Tensor) -> list[str]:
    parts = (part.detach().flatten() for part in flatten(parameter))
    return hash_tensors([part[:: len(part) // SAMPLED_VALUES + 1] for part in parts])


def recreate_model(task: Task, state: dict[str, Any]) -> nn.Module:
    """Create a checkpoint's model. Before 0.7, runs did not call ``train()``, which may freeze other parameters."""
    if not isinstance(task.model, ModelMaker):
        return task.model()
    model = task.model.create()
    before = {parameter: parameter.requires_grad for parameter in model.parameters()}
    enter_training_mode(model)
    changed = [parameter for parameter in before if parameter.requires_grad != before[parameter]]
    if changed and ("frozen" not in state or len(state["frozen"]) != len(get_frozen_parameters(model))):
        for parameter in changed:
            parameter.requires_grad_(before[parameter])
        warn(
            "The model's train() changes requires_grad, which it did not when this run started. The same parameters "
            "as in the checkpoint stay trainable. To apply the change, start a new run."
        )
    return model
