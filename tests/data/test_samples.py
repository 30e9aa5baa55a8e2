"""`Rows` loads samples and labels by index from tensors and Datasets."""

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset

from minilayup.data import Rows
from minilayup.errors import ArgumentError

X = torch.arange(12.0).view(6, 2)
Y = torch.tensor([2, 0, 1, 2, 0, 1])
INDICES = torch.tensor([4, 0, 4])


class ListDataset(Dataset[Any]):
    """A map-style Dataset without `targets`."""

    def __init__(self, items: list[Any]) -> None:
        self.items = items

    def __len__(self) -> int:
        return len(self.items)

    def __getitem__(self, i: int) -> Any:
        return self.items[i]


PAIRS = ListDataset([(X[i], int(Y[i])) for i in range(6)])


@pytest.mark.parametrize("source", [(X, Y), [X, Y], TensorDataset(X, Y), PAIRS, Subset(PAIRS, range(6)), Rows((X, Y))])
def test_pair_sources_yield_the_same_batches_and_labels(source: Any) -> None:
    samples = Rows(source)
    assert len(samples) == 6
    x, y = samples.batch(INDICES)
    assert torch.equal(x, X[INDICES])
    assert torch.equal(y, Y[INDICES])
    labels = samples.labels()
    assert labels is not None
    assert torch.equal(labels, Y)
    x, y = samples.to("cpu").batch(INDICES)
    assert torch.equal(x, X[INDICES])
    assert torch.equal(y, Y[INDICES])


@pytest.mark.parametrize("key", ["label", "labels", "y"])
def test_dict_sources_yield_batches_and_labels(key: str) -> None:
    for source in ({"x": X, key: Y}, ListDataset([{"x": X[i], key: int(Y[i])} for i in range(6)])):
        samples = Rows(source)
        batch = samples.batch(INDICES)
        assert set(batch) == {"x", key}
        assert torch.equal(batch["x"], X[INDICES])
        labels = samples.labels()
        assert labels is not None
        assert torch.equal(labels, Y)


def test_single_tensor_yields_batches_without_labels() -> None:
    assert torch.equal(Rows(X).batch(INDICES), X[INDICES])
    (only,) = Rows((X,)).batch(INDICES)
    assert torch.equal(only, X[INDICES])
    assert Rows(X).labels() is None
    assert Rows((X,)).labels() is None


def test_labels_use_targets_without_reading_items() -> None:
    class WithTargets(ListDataset):
        targets = Y.tolist()

        def __getitem__(self, i: int) -> Any:
            assert i == 0, "Only the first item may be read, for validation."
            return super().__getitem__(i)

    labels = Rows(WithTargets(PAIRS.items)).labels()
    assert labels is not None
    assert torch.equal(labels, Y)


@pytest.mark.parametrize(
    "source",
    [
        (X, X),
        (X, Y.float()),
        (X, Y > 0),
        (X, Y[:, None]),
        {"x": X, "other": Y},
        {"labels": X.long()},
        ListDataset([1, 2, 3]),
    ],
)
def test_labels_are_none_without_one_integer_per_sample(source: Any) -> None:
    assert Rows(source).labels() is None


def test_batches_are_on_the_requested_device() -> None:
    for source in ((X, Y), PAIRS):
        moved = Rows(source).to("meta")
        assert moved.device == torch.device("meta")
        assert Rows(moved).device == moved.device
        assert all(part.device.type == "meta" for part in moved.batch(INDICES))


class StreamingDataset(IterableDataset[int]):
    """A dataset without access by index."""

    def __iter__(self) -> Iterator[int]:
        return iter(range(3))


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (StreamingDataset(), "is an IterableDataset"),
        (DataLoader(StreamingDataset()), "is an IterableDataset"),
        ((X, Y[:5]), r"same number of samples .*\[5, 6\]"),
        ((X, torch.tensor(1)), "first dimension"),
        ((X, "labels"), "first dimension.*got str"),
        ((), "same number of samples"),
        (X[:0], "is empty"),
        (ListDataset([]), "is empty"),
        (X.numpy(), "torch.as_tensor"),
        (7, "type int"),
        (Dataset(), "type Dataset.*__len__"),
        (ListDataset([object()]), "cannot be collated"),
    ],
)
def test_invalid_sources_are_rejected(source: Any, message: str) -> None:
    with pytest.raises(ArgumentError, match=message):
        Rows(source)


def test_variable_length_items_raise_pytorchs_error():
    samples = Rows(ListDataset([torch.zeros(3), torch.zeros(4)]))
    with pytest.raises(RuntimeError, match="stack expects each tensor to be equal size"):
        samples.batch(torch.tensor([0, 1]))
