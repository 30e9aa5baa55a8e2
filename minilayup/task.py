"""`Task`: a model, its training and test data, and a loss."""

import copy
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader

from .data.batches import map_tensors, tensors, upload
from .data.sampler import Stream, shards
from .data.samples import Rows, is_tensor_data, to_leaf
from .errors import ArgumentError, check_type, get_signature, number, warn
from .host.process_state import RNG_LOCK, preserve_global_state
from .weights.copying import check_untied, copy_model, keep_on_gpu
from .weights.modes import call_train, enter_training_mode

TENSOR_WARNING = (
    "collate_fn= {} applied to the test tensor, judging by the training data. To be explicit, pass "
    "test=DataLoader(tensor, batch_size, collate_fn=collate_fn) to apply it, or the same without collate_fn to use the "
    "tensor as it is."
)
TUPLE_WARNING = (
    "With collate_fn=, each entry of the tuple is read as one sample, judging by the training data. "
    "To be explicit, pass list(samples) or TensorDataset(*fields)."
)


@dataclass
class Task:
    """A learning problem: a model, its training and test data, and a loss.

    Each worker has its own copy of the state that the forward pass changes, such as a counter or a dict of statistics.
    Workers that share a replica, as in Hogwild!, also share its buffers. With several forward threads, PD-ASGD's result
    has the attributes of the first. In PD-ASGD and in pipelines, a backward pass changes only the attributes of its own
    batch's copy of the model.

    As in PyTorch, ``DataLoader([xs, ys])`` has two samples, so use ``TensorDataset(xs, ys)``. Whether ``collate_fn``
    applies to a single test tensor, or to a tuple from ``Tensor.split``, is guessed from the shapes and dtypes of the
    training data. To be explicit, pass a `DataLoader`.

    To tie two weights, assign the parameter, as in ``decoder.weight = encoder.weight``, and not its ``.data``. Hooks
    from ``register_hook`` and ``register_post_accumulate_grad_hook`` are copied to every worker. A hook's closure,
    default arguments and ``self`` refer to the worker's copy of the model, but a global variable refers to the
    untrained original.

    Attributes:
        model: Function without arguments that returns a new `nn.Module`. A module is also accepted and is copied for
            each run. It trains as after ``model.train()``. To keep a submodule in evaluation mode, override that
            method. A model that is in training mode is rejected if the call would switch a submodule to that mode.
        train: Training data: tensors, a list of samples, a map-style Dataset or a `DataLoader`. It is wrapped in
            `Rows`. A loader provides its samples, its ``collate_fn``, its worker processes, and defaults for
            ``batch_size`` and ``shuffle``. With a ``SubsetRandomSampler``, the task uses that subset, and with a
            ``DistributedSampler``, the whole dataset.
        test: Test data, in any of the same forms. A loader's own batches are evaluated.
        loss: Function ``(module, batch)`` that returns the mean loss of the batch as a scalar tensor. Evaluations call
            it on the test batches too, with the module in evaluation mode.
        accuracy: Function ``(module, batch)`` that returns the fraction of correct predictions as a scalar tensor.
            If None, the score of a run is its test loss. Both are averaged over the test batches, weighted by their
            sizes. Metrics such as F1 and AUC cannot be averaged this way, so pass them as ``metrics``.
        metrics: Further test metrics by name. Each is a function ``(predictions, targets)`` or a ``torchmetrics``
            metric, and returns one number. It receives the whole test set, in order and on the CPU.
        predict: Function ``(module, batch)`` that returns the ``(predictions, targets)`` of a test batch, for
            ``metrics``. Each is a tensor or array, a list with one item per sample, or a dict of these, and is
            concatenated over the batches. If the loss or the accuracy is one of ``tasks.classification_*``, the default
            returns the logits and the labels.
        name: Name to display in results.
        skew: How non-IID the workers' shards are, from 0 (IID) to 1 (sorted by label). See `minilayup.data.shards`.
        augment: Function ``(batch, seed, index)`` that returns an augmented training batch, or None. It receives the
            run's seed and the batch index and must depend on its arguments only. See `minilayup.data.augment`.
        collate_fn: Function that merges Dataset items into a batch, as in a `DataLoader`. Default:
            `torch.utils.data.default_collate`. It also applies to the test data, unless they are a `DataLoader` or
            already have the form of a batch, such as ``(xs, ys)``.
        data_hash: Identifier of data that can differ between installations, or an empty string. Results and
            checkpoints record it, so that runs on different data are not mixed.
        recipe: Name and arguments of a built-in task, from which `resume` rebuilds it. None for a custom task and
            for a copy made with `dataclasses.replace`.

    Raises:
        ArgumentError: If an argument is invalid.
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
    data_hash: str = field(default="", repr=False)
    metrics: Mapping[str, Callable[[Any, Any], Any]] = field(default_factory=dict, kw_only=True)
    predict: Callable[[nn.Module, Any], tuple[Any, Any]] | None = field(default=None, kw_only=True)
    recipe: dict[str, Any] | None = field(default=None, init=False, repr=False)

    def __post_init__(self) -> None:
        if not isinstance(self.model, ModelMaker):
            self.model = ModelMaker(self.model)

        _check_metric("loss", self.loss)
        if self.accuracy is not None:
            _check_metric("accuracy", self.accuracy)
        self.metrics = _read_metrics(self.metrics)
        if self.predict is not None:
            check_type("predict", self.predict, Callable, "a function (module, batch)")
            if not self.metrics:
                raise ArgumentError("predict= has no effect without metrics=. Name at least one metric.")
        if self.augment is not None:
            _check_augment(self.augment)
        self.skew = number("skew", self.skew, low=0, high=1)

        if self.collate_fn is not None and isinstance(self.train, DataLoader):
            raise ArgumentError("collate_fn= does not apply to a DataLoader. Pass it to the DataLoader instead.")
        train = _read_split("train", self.train, self.collate_fn)
        self.test, warning = _read_test(self.test, train, self.collate_fn)
        if isinstance(self.train, tuple) and train.source is self.train and is_tensor_data(self.train):
            warning = warning or TUPLE_WARNING
        self.train = train
        if warning:
            warn(warning)

    @property
    def score_name(self) -> str:
        """The metric that is a run's score: "accuracy", or "loss" if the task has no accuracy function."""
        return "loss" if self.accuracy is None else "accuracy"

    def skewed(self, skew: float) -> Task:
        """Return a copy of the task with another label skew, from 0 (IID shards) to 1 (shards sorted by label)."""
        task = replace(self, skew=skew)
        if self.recipe is not None:
            task.recipe = {**self.recipe, "skew": skew}
        return task

    def to(self, device: torch.device | str) -> Task:
        """Return a copy of the task with its data on ``device``. The caller must move the model separately."""
        return replace(self, train=self.train.to(device), test=self.test.to(device))

    def batch(self, rows: Tensor, device: torch.device, seed: int, index: int) -> Any:
        """Load a training batch and apply the task's augmentation.

        Args:
            rows: Sample indices, int64 [B].
            device: Device to put the batch on.
            seed: Seed of the run.
            index: Index of the batch in the run. Together with ``seed``, it determines the augmentation.
        """
        if self.train._prefetcher is not None:
            [loaded] = self.train._map(Rows._collate, [rows], seed_key=(seed, index))
            loaded = map_tensors(Tensor.clone, loaded)  # A result may keep a trial batch, but no shared memory.
            return self._finish_batch(loaded, torch.device(device), seed, index)
        batch = self.train.batch_on(rows, torch.device(device))
        return batch if self.augment is None else self.augment(batch, seed, index)

    def _finish_batch(self, loaded: Any, device: torch.device, seed: int, index: int) -> Any:
        """Move a batch from a loading process to ``device``, and apply the task's augmentation."""
        batch = map_tensors(lambda tensor: to_leaf(upload(tensor, device)), loaded)
        return batch if self.augment is None else self.augment(batch, seed, index)

    def shards(self, workers: int, seed: int) -> list[Tensor]:
        """Partition the training set, and return one int64 tensor of sample indices per worker."""
        labels = self.train.labels() if self.skew > 0 else None
        return shards(len(self.train) if labels is None else labels, workers, self.skew, seed)

    def streams(self, workers: int, batch_size: int, seed: int, shuffle: bool) -> list[Stream]:
        """Create the batch samplers: a single shared one for IID data, or one per worker's shard if ``skew > 0``."""
        if self.skew == 0:
            return [Stream(self.train, batch_size, seed, shuffle)]
        return [
            Stream(shard, batch_size, seed + worker, shuffle) for worker, shard in enumerate(self.shards(workers, seed))
        ]


@dataclass(frozen=True)
class ModelMaker:
    """A validated model factory. Each call returns a new model in training mode.

    Attributes:
        source: A function without arguments that returns a module, or a module to copy.
    """

    source: Any

    def __post_init__(self) -> None:
        if isinstance(self.source, nn.Module):
            return
        if not callable(self.source):
            raise ArgumentError(
                f"model={self.source!r} is not callable. Pass an nn.Module, or a function without arguments that "
                "returns one, such as model=lambda: mlp(width=64)."
            )

        try:
            get_signature(self.source).bind()
        except TypeError as error:
            raise ArgumentError(
                f"model={self.source!r} cannot be called without arguments ({error}). "
                "Wrap it in a function, such as model=lambda: Net(...)."
            ) from None
        except ValueError:  # Some callables have no signature to inspect.
            pass

    def __call__(self) -> nn.Module:
        module = self.create()
        enter_training_mode(module)
        return module

    def create(self) -> nn.Module:
        """Return a new model, whose ``train()`` has been called only if the root module was in evaluation mode."""
        is_template = isinstance(self.source, nn.Module)
        module = self.source if is_template else self.source()
        if not isinstance(module, nn.Module):
            raise ArgumentError(f"model() must return an nn.Module, not {type(module).__name__}.")

        check_untied(module)

        # A model may cache activations in attributes, and deepcopy fails on tensors that are part of a graph.
        detached = {}
        for submodule in module.modules():
            for tensor in tensors(vars(submodule)):
                if tensor.grad_fn is not None:
                    detached[id(tensor)] = tensor.detach()

        if is_template or detached:
            module = _copy_module(module, memo=detached)
        if not module.training:
            call_train(module)
        return module


def _read_split(name: str, source: Any, collate_fn: Callable[[list[Any]], Any] | None = None) -> Rows:
    try:
        return Rows(source, collate_fn, keep_batches=name == "test")
    except ArgumentError as error:
        raise ArgumentError(f"{name}: {error}") from None


def _read_test(test: Any, train: Rows, collate_fn: Callable[[list[Any]], Any] | None) -> tuple[Rows, str]:
    """Read test data with the ``collate_fn``, unless they have the form of a training batch only without it.

    Returns:
        The test set, and a warning if the choice is a guess, or else an empty string.
    """
    if isinstance(test, DataLoader):
        with RNG_LOCK, preserve_global_state():  # A random order must be the same in every run and on every rank.
            torch.default_generator.manual_seed(0)  # torch.manual_seed would also reseed the GPUs.
            random.seed(0)
            np.random.seed(0)
            return _read_split("test", test), ""
    if collate_fn is None or not is_tensor_data(test):
        return _read_split("test", test, collate_fn), ""

    plain = _read_split("test", test)
    indices = torch.arange(min(len(train), len(plain), 64))
    if not isinstance(test, Tensor):
        has_samples = isinstance(test, tuple) and train.is_dataset and _rate_similarity(test[0], train.source[0])[0]
        if has_samples and not _rate_similarity(test, train.batch(indices[:2]))[0]:
            return _read_split("test", list(test), collate_fn), TUPLE_WARNING
        return plain, ""

    before = plain.batch(indices)
    after = collate_fn(list(before.clone()))
    if not isinstance(after, Tensor) or (after.dtype == before.dtype and torch.equal(after.cpu(), before.cpu())):
        return _read_split("test", test, collate_fn), ""
    expected = train.batch(indices)
    if _rate_similarity(before, expected) > _rate_similarity(after, expected):
        return plain, TENSOR_WARNING.format("is not")
    return _read_split("test", test, collate_fn), TENSOR_WARNING.format("is")


def _rate_similarity(first: Any, second: Any) -> list[bool]:
    """Return whether the tensors of two batches agree in their dimensions, their sizes per sample and their dtypes."""
    properties = (Tensor.dim, lambda tensor: tensor.shape[1:], lambda tensor: tensor.dtype)
    return [list(map(get, tensors(first))) == list(map(get, tensors(second))) for get in properties]


def _copy_module(module: nn.Module, memo: dict[int, Any]) -> nn.Module:
    """Deep-copy a module, substituting the objects in ``memo``, which is keyed by the ``id`` of the originals.

    Raises:
        ArgumentError: If an attribute cannot be copied. The message names it.
    """
    try:
        return keep_on_gpu(copy_model(module, memo=memo))
    except Exception as error:
        for name, submodule in module.named_modules():
            for attribute, value in vars(submodule).items():
                if attribute != "_modules" and not _is_copyable(value, memo):
                    path = f"{name}.{attribute}".lstrip(".")
                    raise ArgumentError(
                        f"The model cannot be copied for the workers because of its attribute '{path}' of type "
                        f"{type(value).__name__} ({error}). Pass a function that builds the model, such as "
                        "model=lambda: Net(...)."
                    ) from error
        raise


def _is_copyable(value: Any, memo: dict[int, Any]) -> bool:
    """Return whether `copy.deepcopy` succeeds on a value."""
    try:
        copy.deepcopy(value, dict(memo))
    except Exception:
        return False
    return True


def _check_metric(name: str, function: Any) -> None:
    """Check that a loss or accuracy function is a callable other than a built-in PyTorch loss.

    A task calls it with ``(module, batch)``, whereas PyTorch's losses take ``(predictions, labels)``.
    """
    is_torch_module = isinstance(function, nn.Module) and type(function).__module__.startswith("torch.")
    is_torch_loss = is_torch_module or getattr(function, "__module__", "") == F.__name__
    if callable(function) and not is_torch_loss:
        return

    problem = "takes predictions and labels" if is_torch_loss else "is not callable"
    raise ArgumentError(
        f"{name} is called as {name}(module, batch), but {function!r} {problem}. Use tasks.classification_{name}, or "
        "a function of the form lambda module, batch: F.cross_entropy(module(batch[0]), batch[1])."
    )


def _read_metrics(metrics: Any) -> dict[str, Callable[[Any, Any], Any]]:
    """Check the ``metrics`` of a task, and return them as a dict. A ``MetricCollection`` is an `nn.ModuleDict`."""
    check_type("metrics", metrics, (Mapping, nn.ModuleDict), "a dict of functions by name, such as {'f1': macro_f1}")
    for name, metric in metrics.items():
        if not isinstance(name, str) or name in ("accuracy", "loss"):
            raise ArgumentError(
                f"A metric cannot be named {name!r}. Use a string other than 'accuracy' and 'loss', which are the "
                "names of the task's own functions."
            )
        check_type(f"metrics[{name!r}]", metric, Callable, "a function (predictions, targets)")
        try:
            arguments = list(get_signature(metric).parameters)
        except ValueError:  # Some callables have no signature to inspect.
            continue
        if arguments[:1] in (["y_true"], ["labels_true"]):
            raise ArgumentError(
                f"metrics[{name!r}] takes the targets first, but a metric is called as (predictions, targets). "
                "Wrap it, as in lambda logits, labels: f1_score(labels, logits.argmax(dim=1), average='macro')."
            )
    return dict(metrics.items())


def _check_augment(augment: Any) -> None:
    """Reject an augmentation that does not take ``(batch, seed, index)``, such as a torchvision transform."""
    try:
        if isinstance(augment, nn.Module):
            raise TypeError("a transform module takes images")
        get_signature(augment).bind(None, 0, 0)
    except TypeError as error:
        raise ArgumentError(
            f"augment={augment!r} cannot be called as augment(batch, seed, index): {error}. "
            "Use minilayup.data.augment.flip_and_crop, or a function with the same signature."
        ) from None
