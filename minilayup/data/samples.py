"""Access to training and test samples by index.

A batch is always identified by its sample indices, so workers can share one copy of the data and any batch can be
replayed. The built-in datasets are in `minilayup.data.datasets`.
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, StackDataset, TensorDataset, default_collate

from ..errors import ArgumentError
from .batches import count_samples, get_nbytes, map_tensors, tensors, to_device, upload
from .loaders import WorkerOptions, check_iteration, get_worker_options, unpack_loader, unpack_test_loader

LABEL_KEYS = ("label", "labels", "y")
MAX_FIELDS = 8  # A longer tuple of training data counts as samples if the collate_fn accepts both readings.
LABELS_PER_REQUEST = 256

type Reader = Callable[[Rows, list[int]], Any]


class BatchReader(Protocol):
    """A reader of a Dataset in other processes. See `minilayup.loading.prefetcher.Prefetcher`."""

    def map(self, function: Reader, batches: Iterable[list[int]], seed_key: tuple[int, ...]) -> Iterator[Any]:
        """Yield ``function(rows, indices)`` for each batch of indices."""

    def take(self, shard: int, position: int, stride: int, check: Callable[[], None]) -> Any:
        """Return a training batch, and start to load those that follow it."""

    def expire(self) -> None:
        """Record that the Dataset may have changed since the other processes copied it."""


class Rows:
    """A training or test set that loads batches by sample index.

    A run copies tensors to a GPU as a whole if they fit, and otherwise batch by batch. A Dataset moves batch by batch
    and is read by one thread at a time, because many Datasets seek in a shared open file. To load in parallel, pass a
    `DataLoader` with ``num_workers``, whose processes then read the Dataset during a run.

    Args:
        source: A tensor; a tuple, list or dict of tensors whose first dimension indexes the samples; a list of
            samples, such as ``[(x, y), (x, y), ...]``; a map-style Dataset, including a `TensorDataset`; or a
            `DataLoader` of one.
        collate_fn: Function that merges Dataset items into a batch. A `DataLoader` uses its own instead.
        keep_batches: Whether to keep the batches of a `DataLoader`, as evaluation does. Any sampler is then accepted.

    Attributes:
        device: The device that batches are returned on, or None to leave them on the device of the source.
        is_dataset: Whether samples are read one by one and collated, rather than selected from tensors.
        loader_options: The ``batch_size`` and ``shuffle`` of a training `DataLoader`. Empty for other sources.

    Raises:
        ArgumentError: If the source is empty or has an unsupported type.
    """

    def __init__(
        self, source: Any, collate_fn: Callable[[list[Any]], Any] | None = None, *, keep_batches: bool = False
    ) -> None:
        self.device: torch.device | None = None
        self.collate_fn = collate_fn
        self._device_copies: dict[torch.device, Rows] = {}
        self._preloaded: dict[torch.device, Rows] = {}
        self._read_lock = threading.Lock()
        if isinstance(source, Rows):
            self.__dict__ |= {**source.__dict__, "_device_copies": {}, "_preloaded": {}}
            return

        self.loader_options: dict[str, Any] = {}
        self._worker_options: WorkerOptions | None = None
        self._prefetcher: BatchReader | None = None  # Only a run's own copy of the dataset has one.
        self._labels: Tensor | None = None  # Those that the prefetcher has read.
        self._batch_sizes: list[int] = []  # The number of consecutive items in each batch of a test loader.
        self._dataset: Any = source.dataset if isinstance(source, DataLoader) else source  # The user's own object.
        self._is_loader = is_loader = isinstance(source, DataLoader)
        self._is_prebatched = is_loader and source.batch_sampler is None
        if is_loader:
            check_iteration(source)
            self._worker_options = get_worker_options(source)
            if self._is_prebatched:
                collate_fn = partial(_convert_batch, source.collate_fn)
            else:
                collate_fn = None if source.collate_fn is default_collate else source.collate_fn
            self.collate_fn = collate_fn
            if keep_batches:
                source, self._batch_sizes = unpack_test_loader(source)
            else:
                source, self.loader_options = unpack_loader(source)
        has_samples = is_loader and isinstance(source, (tuple, list, Mapping))  # A loader reads no entry as a field.
        if type(source) is TensorDataset and collate_fn is None:  # A subclass may transform its items.
            source = source.tensors
        elif collate_fn is not None and not is_loader and _has_fields(source, collate_fn):
            source = StackDataset(**source) if isinstance(source, Mapping) else StackDataset(*source)
        is_container = isinstance(source, (Tensor, tuple, list, Mapping)) and not isinstance(source, Dataset)
        self.is_dataset = collate_fn is not None or not is_container or has_samples or _is_list_of_samples(source)

        if self.is_dataset:
            # A loader may work only on whole batches, so it is not tried on a single sample.
            _check_dataset(source, None if is_loader else collate_fn or default_collate)
            self.source: Any = source
            self._count = len(source)
        else:
            self.source = _get_tensors(source)
            self._count = count_samples(self.source)
            self._worker_options = None  # Selecting from tensors is faster than any other process.
        if self._count == 0:
            raise ArgumentError("The dataset is empty. Pass at least one sample.")
        self._is_whole = isinstance(self._dataset, Sized) and len(self._dataset) == self._count  # Not a subset.

    def __len__(self) -> int:
        return self._count

    def __repr__(self) -> str:
        return f"Rows({self._count:,} of a {type(self.source).__name__})"

    def __getstate__(self) -> dict[str, Any]:
        """Return the state to pickle, without the lock and the cached copies on other devices."""
        dataset = self._dataset if self.is_dataset else self.source
        return {**self.__dict__, "_dataset": dataset, "_device_copies": {}, "_preloaded": {}, "_read_lock": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__ |= {**state, "_read_lock": threading.Lock()}

    def batch(self, indices: Tensor) -> Any:
        """Load the samples at ``indices`` (int64 [B]), in order, as tensors [B, ...] in the structure of the source."""
        if self.is_dataset:
            # As in this process, the random numbers of a loading process then follow from the global RNG.
            seed = 0 if self._prefetcher is None else int(torch.randint(2**32, (), device="cpu"))
            [batch] = self._map(Rows._collate, [indices], seed_key=(seed,))
            return batch if self.device is None else to_device(batch, self.device)

        if self.device is not None:
            indices = upload(indices, self.device)  # Once for all tensors.
        return map_tensors(lambda tensor: _select(tensor, indices.to(tensor.device)), self.source)

    def _batches(self, batches: Iterable[Tensor]) -> Iterator[Any]:
        """Yield the result of `batch` for each tensor of indices. Loading processes work ahead."""
        return (
            (self.batch(indices) for indices in batches)
            if self._prefetcher is None
            else self._map(Rows._collate, batches)
        )

    def _map(self, function: Reader, batches: Iterable[Tensor], seed_key: tuple[int, ...] = (0,)) -> Iterator[Any]:
        """Yield ``function(self, indices)`` for each batch, which the loading processes compute if there are any."""
        lists = map(Tensor.tolist, batches)
        if self._prefetcher is None:
            return (function(self, indices) for indices in lists)
        return self._prefetcher.map(function, lists, seed_key)

    def _collate(self, indices: list[int]) -> Any:
        return map_tensors(to_leaf, (self.collate_fn or default_collate)(self._read(indices)))

    def _read_labels(self, indices: list[int]) -> Tensor | None:
        return to_labels([get_label_field(self.source[index]) for index in indices], len(indices))

    def _read(self, indices: list[int]) -> Any:
        """Return a Dataset's items at ``indices``, as the ``collate_fn`` receives them."""
        with self._read_lock:
            if self._is_loader and not self._is_prebatched and getattr(self.source, "__getitems__", None):
                return self.source.__getitems__(indices)
            return [self.source[index] for index in indices]

    def to(self, device: torch.device | str) -> Rows:
        """Return a copy of the dataset that yields batches on ``device``."""
        moved = Rows(self)
        moved.device = torch.device(device)
        if not self.is_dataset:
            moved.source = moved._dataset = to_device(self.source, device)
        return moved

    def on(self, device: torch.device) -> Rows:
        """Return the dataset on ``device``, copying it there on first use and caching the copy."""
        if device == self.device:
            return self
        moved = self._device_copies.get(device)
        if moved is None:
            moved = self.to(device)
            self._device_copies[device] = moved
        return moved

    def batch_on(self, indices: Tensor, device: torch.device) -> Any:
        """Load a batch onto ``device``. Unless `preload` or `on` has copied the dataset there, only the batch moves."""
        if self._prefetcher is not None:
            return to_device(self.batch(indices), device)
        if device.type == "cpu" or self.is_dataset or device in self._device_copies:
            return self.on(device).batch(indices)
        if (preloaded := self._preloaded.get(device)) is not None:
            return preloaded.batch(indices)
        return map_tensors(lambda tensor: to_leaf(upload(tensor, device)), self.batch(indices))

    def preload(self, device: torch.device, max_bytes: float) -> None:
        """Keep a copy of the tensors on ``device`` until `release`, unless it would take more than ``max_bytes``."""
        if self.is_dataset or device in self._preloaded or device in self._device_copies:
            return
        size = sum(get_nbytes(tensor) for tensor in tensors(self.source) if tensor.device != device)
        if size <= max_bytes:
            with suppress(torch.OutOfMemoryError):  # Another process took the memory first, so batches move singly.
                self._preloaded[device] = self.to(device)

    def release(self) -> None:
        """Free the copies that `preload` has made."""
        self._preloaded.clear()

    def _refresh(self) -> None:
        """Make the next batches reflect any change to the user's data, which may have copies elsewhere.

        Raises:
            ArgumentError: If the number of samples has changed.
        """
        source = self.source if self.is_dataset else _get_tensors(self._dataset)
        length = len(self._dataset if self._is_whole else source) if self.is_dataset else count_samples(source)
        if length != self._count:
            raise ArgumentError(
                f"A dataset's length has changed from {self._count:,} to {length:,}, but a task's samples are "
                "fixed. To continue with other samples, create a new Task from the trained model."
            )
        self.source = source
        for copies in (self._device_copies, self._preloaded):
            for device in list(copies):
                del copies[device]  # The device may not have room for two.
                copies[device] = self.to(device)
        if self._prefetcher is not None:
            self._prefetcher.expire()

    def labels(self) -> Tensor | None:
        """Return the class labels, int64 [N] on the CPU, or None if the data has no integer label per sample.

        Labels are taken from the last element of a tuple, or from the key "label", "labels" or "y" of a dict. For
        a Dataset, its ``targets`` attribute is preferred, because otherwise every item has to be read.
        """
        if not self.is_dataset:
            return to_labels(get_label_field(self.source), self._count)

        targets = to_labels(getattr(self.source, "targets", None), self._count)
        if targets is not None:
            return targets
        if self._labels is not None:
            return self._labels

        parts = []
        for part in self._map(Rows._read_labels, torch.arange(self._count).split(LABELS_PER_REQUEST)):
            if part is None:
                return None
            parts.append(part)
        labels = torch.cat(parts)
        if self._prefetcher is not None:  # A run's prefetcher keeps its shards, even if the labels change.
            self._labels = labels
        return labels


def to_leaf(tensor: Tensor) -> Tensor:
    """Detach a tensor from its graph but keep ``requires_grad``, for losses that need input gradients."""
    return tensor.detach().requires_grad_() if tensor.requires_grad else tensor


def _get_tensors(data: Any) -> Any:
    """Return the tensors of a container or a `TensorDataset`. Precomputed features may be attached to their graph."""
    data = data.tensors if isinstance(data, TensorDataset) else data
    return map_tensors(to_leaf, tuple(data) if isinstance(data, list) else data)


def to_labels(values: Any, count: int) -> Tensor | None:
    """Convert a 1-D sequence of ``count`` integers to an int64 CPU tensor. Return None for any other input."""
    try:
        tensor = torch.as_tensor(values).cpu()
    except TypeError, ValueError, RuntimeError:
        return None
    is_integer = not (tensor.is_floating_point() or tensor.is_complex() or tensor.dtype == torch.bool)
    return tensor.long() if is_integer and tensor.shape == (count,) else None


def get_label_field(item: Any) -> Any:
    """Return the element of a sample or batch that conventionally holds the label, or None if there is none."""
    if isinstance(item, Mapping):
        return next((item[key] for key in LABEL_KEYS if key in item), None)
    if isinstance(item, (tuple, list)) and len(item) > 1:
        return item[-1]
    return None


def _select(tensor: Tensor, indices: Tensor) -> Tensor:
    """Return ``tensor[indices]`` as a leaf tensor."""
    # index_select takes a third of the time of advanced indexing for a batch of 64 images.
    batch = tensor.index_select(0, indices)
    return batch.detach().requires_grad_() if tensor.requires_grad else batch


def is_tensor_data(source: Any) -> bool:
    """Return whether ``source`` consists of tensors with all samples, rather than of samples that await collation."""
    try:
        if count_samples(source) < len(source):  # Assume that there are more samples than fields.
            return False
    except ArgumentError:
        return False
    # A list is [xs, ys] only if its entries cannot be samples of one kind.
    return (
        not isinstance(source, list) or len({(item.dtype, item.dim()) for item in source if torch.is_tensor(item)}) > 1
    )


def _has_fields(source: Any, collate_fn: Callable[[list[Any]], Any]) -> bool:
    """Return whether ``source`` holds fields, like ``(xs, ys)``, rather than samples, like ``tokens.split(128)``."""
    if isinstance(source, Tensor) or not is_tensor_data(source):
        return False
    if not isinstance(source, tuple) or is_tensor_data(list(source)) or not _can_collate(source[0], collate_fn):
        return True
    return len(source) <= MAX_FIELDS and _can_collate(map_tensors(lambda field: field[0], source), collate_fn)


def _can_collate(sample: Any, collate_fn: Callable[[list[Any]], Any]) -> bool:
    try:
        collate_fn([sample])
    except Exception:  # If it rejects the other reading too, _check_dataset raises its error.
        return False
    return True


def _is_list_of_samples(source: Any) -> bool:
    """Return whether ``source`` is a list of samples, ``[(x, y), ...]``, rather than of fields, ``[xs, ys]``."""
    if not isinstance(source, list):
        return False
    if type(source) is not list:  # A custom Dataset that subclasses list.
        return True
    if not all(isinstance(item, (Tensor, tuple, list, Mapping)) for item in source):
        return False

    try:
        # Both readings are possible, so assume that there are more samples than fields.
        return count_samples(source) < len(source)
    except ArgumentError:
        return not all(isinstance(item, Tensor) for item in source)


def _check_dataset(source: Any, collate_fn: Callable[[list[Any]], Any] | None) -> None:
    """Raise `ArgumentError` unless ``source`` is a map-style Dataset and any ``collate_fn`` accepts its first item."""
    type_name = type(source).__name__
    if isinstance(source, IterableDataset):
        raise ArgumentError(
            f"{type_name} is an IterableDataset, but workers need access by index to share data and replay batches. "
            "Load it into tensors or a map-style Dataset."
        )

    is_indexable = hasattr(source, "__len__") and hasattr(source, "__getitem__")
    if isinstance(source, (np.ndarray, str, bytes)) or not is_indexable:
        raise ArgumentError(
            f"Data of type {type_name} is not supported. Pass a tensor, a tuple or dict of tensors, or a Dataset with "
            "__len__ and __getitem__. Convert arrays with torch.as_tensor(array)."
        )

    if collate_fn is None or len(source) == 0:
        return
    try:
        collate_fn([source[0]])
    except TypeError as error:
        raise ArgumentError(
            f"The items of {type_name} cannot be collated into a batch ({error}). "
            "Return tensors or numbers from __getitem__."
        ) from error


def _convert_batch(convert: Callable[[Any], Any], items: list[Any]) -> Any:
    """Collate for a loader with ``batch_size=None``, whose ``collate_fn`` receives a single item."""
    if len(items) != 1:
        raise ArgumentError(f"With batch_size=None, each item is a batch. Pass one index, not {len(items)}.")
    return convert(items[0])
