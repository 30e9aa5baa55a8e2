"""Before anything starts: one batch, once, on a copy of the model; whatever would go wrong later is said here."""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import UninitializedParameter, is_lazy

from ...data.batches import in_words, tensors, to_device
from ...errors import ArgumentError, check_type, choose, number, positive_int
from ...rules import Rule
from ...task import Task
from ..gpu.formats import NUMBERS, autocasting
from ..results.score import device_of, evaluating, measured, parts, rated
from .process_state import undisturbed


def check_rule(rule: Any) -> None:
    """Refuse what is no `Rule`, above all torch's optimisers."""
    kind = rule if isinstance(rule, type) else type(rule)
    if issubclass(kind, torch.optim.Optimizer):
        alike = "AdamW(lr=1e-3)" if "Adam" in kind.__name__ else "SGD(lr=0.05, momentum=0.9)"
        raise ArgumentError(
            f"rule={kind.__name__} is an optimiser of torch, which writes all weights after the backward pass; here "
            f"each layer is written when its gradient is there: give minilayup.rules.{alike}"
        )
    check_type("rule", rule, Rule, "minilayup.rules.SGD(lr=0.05), for example")


def check_schedule(schedule: Any) -> None:
    """Refuse what does not turn a number of samples into a factor on the learning rate."""
    check_type("schedule", schedule, Callable, "a function of the samples seen, such as rules.Cosine(60_000)")
    number("schedule(0)", schedule(0), 0)


def check_slow(slow: Mapping[Any, float], allowed: Set[int | str]) -> None:
    """Refuse to slow down what is neither a worker nor a group of programs, and factors below 1."""
    for key, factor in slow.items():
        number(f"slow[{key!r}]", factor, 1)
        if isinstance(key, str):
            choose("slow", key, sorted(name for name in allowed if isinstance(name, str)))
        elif isinstance(key, bool) or key not in allowed:
            workers = max(worker for worker in allowed if isinstance(worker, int))
            raise ArgumentError(f"slow={key!r} is not a worker; there are workers 0 to {workers}")


def check_seeds(seeds: int | Sequence[int]) -> tuple[int, ...]:
    """How many (0, 1, …), or which, as a tuple of seeds."""
    if not isinstance(seeds, Sequence) or isinstance(seeds, str):
        return tuple(range(positive_int("seeds", seeds)))
    if not seeds:
        raise ArgumentError("seeds=[] is empty: give how many, or which")
    return tuple(positive_int("seeds", seed, at_least=0) for seed in seeds)


def check_formats(autocast: str | None, channels_last: bool) -> None:
    """Refuse number and memory formats that `minilayup.runtime.gpu.formats` does not have.

    Raises: `ArgumentError`.
    """
    if autocast is not None:
        choose("autocast", autocast, NUMBERS)
    check_type("channels_last", channels_last, bool, "True or False")


def check_model(model: nn.Module) -> None:
    """Refuse models that cannot be trained layer by layer.

    Raises: `ArgumentError` with the reason and the way out.
    """
    if any(isinstance(p, UninitializedParameter) or is_lazy(p) for p in (*model.parameters(), *model.buffers())):
        raise ArgumentError("the model has lazy modules that are not yet initialised: run one batch through it first")
    if not any(p.requires_grad for p in model.parameters()):
        raise ArgumentError(
            "the model has no trainable parameters: every one has requires_grad=False, or there is none"
        )
    for name, module in model.named_modules():
        if getattr(module, "sparse", False):
            raise ArgumentError(f"'{name}' makes sparse gradients, which no rule here writes: use sparse=False")
        if any(type(hook).__name__ == "WeightNorm" for hook in module._forward_pre_hooks.values()):
            raise ArgumentError(
                f"'{name}' uses the old torch.nn.utils.weight_norm, whose weight is not a parameter: "
                "use torch.nn.utils.parametrizations.weight_norm"
            )
    if hasattr(model, "_orig_mod"):
        warnings.warn(
            "torch.compile of a whole model fires every gradient hook at the end of the backward pass, so nothing is "
            "written layer by layer; compile the model's blocks instead",
            stacklevel=3,
        )


def check_rows(task: Task, model: nn.Module, size: int) -> None:
    """Refuse training or test data with values that are not finite, unless the loss leaves them out, as NaN for a label
    that nobody knows.  A Dataset's rows are not read for it.

    Args:
        size: rows of a batch.

    Raises: `ArgumentError` with the first bad row.
    """
    device = device_of(model)
    for part, rows in (("train", task.train), ("test", task.test)):
        if rows.is_dataset or not has_bad_values(rows.source):
            continue
        parts = [tensor for tensor in tensors(rows.source) if tensor.is_floating_point()]
        bad = torch.stack([~torch.isfinite(tensor).reshape(len(rows), -1).all(1) for tensor in parts]).any(0)
        first = bad.to(torch.uint8).argsort(descending=True, stable=True)[:size]
        data = to_device(rows.batch(first), device)
        with _trying(f"the loss of {part} rows with values that are not finite", data, device):
            loss = float(measured(task.loss, copy.deepcopy(model), data))
        if not math.isfinite(loss):
            raise ArgumentError(
                f"{part}: the data has values that are not finite (NaN, infinity), first in row {first[0]}, and with "
                f"them the loss is {loss}. If they stand for what is not known, let the loss leave them out: "
                "known = ~y.isnan(), then compare prediction[known] with y[known]"
            )


def check_loss(
    task: Task, model: nn.Module, data: Any, autocast: str | None = None, stashed: bool = False
) -> list[str]:
    """Compute the loss of one batch on a copy of the model, and refuse what cannot be trained.

    Args:
        autocast: the number format that the run will compute in, see `minilayup.runtime.gpu.formats`.
        stashed: whether each batch will have a copy of the weights.

    Returns: the names of trainable parameters that it does not depend on.

    Raises: `ArgumentError` when the loss is no scalar tensor, is not finite, does not depend on the model, or depends
        on trainable parameters that the model does not own; and what the loss itself raises.
    """
    trial = copy.deepcopy(model)
    owned = {id(parameter) for parameter in trial.parameters()}
    device = device_of(model)
    with _trying("the loss of the first batch", data, device), autocasting(device, autocast):
        loss = task.loss(trial, data)
    if not isinstance(loss, Tensor) or loss.numel() != 1 or loss.dim() != 0:
        shape = tuple(loss.shape) if isinstance(loss, Tensor) else type(loss).__name__
        take = ".loss, as in module(**batch).loss" if hasattr(loss, "loss") else ".mean(), say"
        raise ArgumentError(f"the loss must be a scalar tensor, not {shape}: return its {take}")
    if not torch.isfinite(loss):
        bad = "the data has values that are not finite" if has_bad_values(data) else "the data is finite"
        raise ArgumentError(f"the loss of the first batch is {loss.item()}, before any training: {bad}")
    if not loss.requires_grad:
        raise ArgumentError("the loss does not depend on the model's trainable parameters")
    replaced = [name for name, parameter in trial.named_parameters() if id(parameter) not in owned]
    if replaced:
        raise ArgumentError(
            f"the model puts a new parameter in the place of '{replaced[0]}' while it computes, and no optimiser would "
            f"train that one: write into the old one, with torch.no_grad(): self.{replaced[0]}.copy_(...)"
        )
    if stashed:
        pairs = zip(trial.named_parameters(), model.parameters())
        if written := [name for (name, weight), before in pairs if not torch.equal(weight, before)]:
            raise ArgumentError(
                f"the model writes its weight '{written[0]}' while it computes, and with weights='stashed' each batch "
                "has a copy, so nobody would see it: use weights='live'"
            )
    forms = [{name: (b.shape, b.dtype) for name, b in one.named_buffers()} for one in (model, trial)]
    if forms[0] != forms[1]:
        changed = sorted(name for name, _ in forms[0].items() ^ forms[1].items())
        warnings.warn(
            f"the model's buffer '{changed[0]}' changes its form while it computes: each worker keeps one of its own, "
            "and the trained model has the first one. If that is no mere cache, give it its final form beforehand",
            stacklevel=3,
        )
    used = {id(parameter): parameter for parameter in leaves(loss)}
    strangers = [parameter for parameter in used.values() if id(parameter) not in owned]
    if strangers:  # those that the loss makes itself, to differentiate by them, are others the next time
        with _trying("the loss of the first batch, once more", data, device), autocasting(device, autocast):
            again = {id(p) for p in leaves(task.loss(trial, data))}
        given = {id(tensor) for tensor in tensors(data)}
        strangers = [p for p in strangers if id(p) in again - given]
    if strangers:
        shapes = ", ".join(str(tuple(p.shape)) for p in strangers)
        raise ArgumentError(
            f"the loss has trainable parameters that the model does not own, of shape {shapes}: nobody would write "
            "them. Make them part of the model, or, if they are not to be trained, use them with .detach()"
        )
    return [name for name, p in trial.named_parameters() if p.requires_grad and id(p) not in used]


def check_score(task: Task, model: nn.Module, size: int) -> None:
    """Compute the score of a few test rows on a copy of the model: a run's scores are computed when it is over.

    Args:
        size: about how many rows a part has, see `minilayup.runtime.results.score.parts`.

    Raises: as `minilayup.runtime.results.score.rated`.
    """
    device, trial = device_of(model), copy.deepcopy(model)
    what, found = "loss" if task.accuracy is None else "accuracy", parts(len(task.test), size)
    for part in found[:1] if len(found[0]) == len(found[-1]) else (found[0], found[-1]):
        data = to_device(task.test.batch(part), device)
        with _trying(f"the {what} of {len(part)} test rows", data, device), evaluating(trial):
            rated(task, trial, data)


@contextmanager
def _trying(what: str, data: Any, device: torch.device) -> Iterator[None]:
    """Inside, a function of the user's is called once.  What it raises has the best traceback; the batch is added."""
    try:
        with undisturbed([device]):
            yield
    except Exception as error:
        if hasattr(error, "add_note"):  # since Python 3.11
            error.add_note(
                f"This was {what}, before any training, called with (module, batch). The batch: {in_words(data)}"
            )
        raise


def leaves(loss: Tensor) -> list[Tensor]:
    """The leaf tensors whose gradients a backward pass would compute."""
    found, seen, todo = [], set(), [loss.grad_fn]
    while todo:
        node = todo.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        if hasattr(node, "variable"):
            found.append(node.variable)
        todo += [following for following, _ in node.next_functions]
    return found


def has_bad_values(data: Any) -> bool:
    """Whether any floating-point tensor of a (nested) batch has a NaN or an infinity."""
    if isinstance(data, Tensor):
        # The sum is not finite if a value is not, and takes no memory; only then look at each value.
        data = data.detach()
        return data.is_floating_point() and not math.isfinite(data.sum()) and not bool(torch.isfinite(data).all())
    if isinstance(data, Mapping):
        return any(has_bad_values(value) for value in data.values())
    return isinstance(data, (tuple, list)) and any(has_bad_values(value) for value in data)
