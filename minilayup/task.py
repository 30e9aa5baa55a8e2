"""What is to be learnt: a model, training rows, test rows and a loss, in one `Task`."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from .data.batches import tensors
from .data.sampler import Stream, shards
from .data.samples import Rows
from .errors import ArgumentError, number


@dataclass
class Task:
    """A learning problem.

    model: makes a fresh `nn.Module` when called without arguments; a module is accepted too, and copied at each call.
    One that is in evaluation mode, as ``from_pretrained`` returns it, is put into training mode as a whole; else parts
    that you have frozen by ``.eval()`` stay frozen.
    train, test: anything that `Rows` takes; they become `Rows`.
    loss: (module, batch) -> the mean loss of the batch, 0-d.
    accuracy: (module, batch) -> the fraction of the batch that is right, 0-d; None: only the loss is evaluated. A run's
    score is the mean over parts of about a batch, weighted by their rows. F1 and AUC are no such means: compute them
    with the trained model.
    skew: how different the workers' shares of the training rows are, 0 to 1 (see `data.shards`).
    augment: (batch, seed, index) -> the batch as it is trained on, see `minilayup.data.augment`; None: as it is. It is
    given the run's seed and the batch's number in the run, and nothing else may decide what it does.
    collate_fn: makes a batch of a Dataset's items, as in a `DataLoader`; default `torch.utils.data.default_collate`.
    Raises `ArgumentError` for what cannot work.
    """

    model: Callable[[], nn.Module]
    train: Any
    test: Any
    loss: Callable[[nn.Module, Any], Tensor]
    accuracy: Callable[[nn.Module, Any], Tensor] | None = None
    name: str = "task"
    skew: float = 0.0
    augment: Callable[[Any, int, int], Any] | None = None
    collate_fn: Callable[[list[Any]], Any] | None = None
    # What a ready-made task was made with; a copy that `replace` has changed has none.
    recipe: dict[str, Any] | None = field(default=None, init=False, repr=False)

    def __post_init__(self) -> None:
        if not isinstance(self.model, ModelMaker):
            self.model = ModelMaker(self.model)
        _check_callable("loss", self.loss, "classification_loss")
        if self.accuracy is not None:
            _check_callable("accuracy", self.accuracy, "classification_accuracy")
        if self.augment is not None:
            _check_augment(self.augment)
        self.skew = number("skew", self.skew, 0, 1)
        for part in ("train", "test"):
            try:
                setattr(self, part, Rows(getattr(self, part), self.collate_fn))
            except ArgumentError as error:
                raise ArgumentError(f"{part}: {error}") from None

    def skewed(self, skew: float) -> Task:
        """A copy whose workers' shares differ by `skew`, 0 to 1."""
        copy = replace(self, skew=skew)
        copy.recipe = None if self.recipe is None else {**self.recipe, "skew": skew}
        return copy

    def to(self, device: torch.device | str) -> Task:
        """A copy with the rows on `device`; the model is moved by whoever makes it."""
        return replace(self, train=self.train.to(device), test=self.test.to(device))

    def batch(self, rows: Tensor, device: torch.device, seed: int, index: int) -> Any:
        """Batch `index` of a run with this seed, on `device`, as it is trained on: these rows, augmented."""
        batch = self.train.on(device).batch(rows)
        return batch if self.augment is None else self.augment(batch, seed, index)

    def shards(self, workers: int, seed: int) -> list[Tensor]:
        """Row numbers of each worker's share of the training rows: int64 tensors, a partition of all rows."""
        labels = self.train.labels() if self.skew > 0 else None
        return shards(len(self.train) if labels is None else labels, workers, self.skew, seed)

    def streams(self, workers: int, batch_size: int, seed: int, shuffle: bool) -> list[Stream]:
        """The order in which rows are visited: one for all workers, or one for each, over rows of its own."""
        if self.skew == 0:
            return [Stream(self.train, batch_size, seed, shuffle)]
        shares = enumerate(self.shards(workers, seed))
        return [Stream(share, batch_size, seed + worker, shuffle) for worker, share in shares]


@dataclass(frozen=True)
class ModelMaker:
    """A checked way to a fresh model: calls `source`, or copies it if it is a module."""

    source: Any

    def __post_init__(self) -> None:
        if isinstance(self.source, nn.Module):
            return
        if not callable(self.source):
            raise ArgumentError(
                f"model={self.source!r} is not allowed: it must be a function without arguments that returns an "
                "nn.Module, or an nn.Module. For example: model=lambda: mlp(width=64)."
            )
        try:
            inspect.signature(self.source).bind()
        except TypeError as error:
            raise ArgumentError(
                f"model is called without arguments, and {self.source!r} does not allow that ({error}). "
                "Wrap it: model=lambda: Net(...)."
            ) from None
        except ValueError:  # a callable that cannot say what it takes
            pass

    def __call__(self) -> nn.Module:
        given = isinstance(self.source, nn.Module)
        module = self.source if given else self.source()
        if not isinstance(module, nn.Module):
            raise ArgumentError(f"model() must return an nn.Module; it returned a {type(module).__name__}.")
        # A model that was used may keep what it has computed as an attribute, with a graph that cannot be copied.
        kept = {id(t): t.detach() for part in module.modules() for t in tensors(vars(part)) if t.grad_fn is not None}
        if given or kept:
            module = _copy(module, kept)
        return module if module.training else module.train()


def _copy(module: nn.Module, memo: dict[int, Any]) -> nn.Module:
    """Raises: `ArgumentError` that names what cannot be copied."""
    try:
        return copy.deepcopy(module, dict(memo))
    except Exception as error:
        for name, part in module.named_modules():
            for attribute, value in vars(part).items():
                try:
                    copy.deepcopy(value, dict(memo))
                except Exception:
                    if attribute == "_modules":
                        continue
                    where = f"{name}.{attribute}".lstrip(".")
                    raise ArgumentError(
                        f"the model cannot be copied for the workers, because of its attribute '{where}', a "
                        f"{type(value).__name__} ({error}). Give a function that makes it: model=lambda: Net(...)"
                    ) from error
        raise


def _check_callable(what: str, given: Any, example: str) -> None:
    """Refuse what is not called as (module, batch), above all PyTorch's losses, which take (logits, labels)."""
    of_torch = isinstance(given, nn.Module) and type(given).__module__.startswith("torch.")
    takes_logits = of_torch or getattr(given, "__module__", "") == F.__name__
    if callable(given) and not takes_logits:
        return
    reason = "takes predictions and labels" if takes_logits else "cannot be called"
    raise ArgumentError(
        f"{what} is called as {what}(module, batch), but {given!r} {reason}. Use tasks.{example}, or write "
        f"for example: lambda module, batch: F.cross_entropy(module(batch[0]), batch[1])."
    )


def _check_augment(given: Any) -> None:
    """Refuse what is not called as (batch, seed, index), above all torchvision's transforms, which take pictures."""
    try:
        if isinstance(given, nn.Module):
            raise TypeError("a module takes pictures")
        inspect.signature(given).bind(None, 0, 0)
    except TypeError as error:
        raise ArgumentError(
            f"augment is called as augment(batch, seed, index), and {given!r} does not allow that ({error}). "
            "Use augment.flip_and_crop, or write such a function."
        ) from None
