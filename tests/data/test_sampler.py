"""Reproducible batch sampling, and IID and non-IID sharding."""

import threading
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from minilayup.data import Rows, Stream, shards
from minilayup.errors import ArgumentError

# Batch sampler


@settings(max_examples=50, deadline=None)
@given(st.integers(1, 30), st.data(), st.integers(0, 2**40), st.booleans())
def test_sampler_visits_every_sample_once_per_epoch(n: int, draw: st.DataObject, seed: int, shuffle: bool) -> None:
    size = draw.draw(st.integers(1, n))
    sampler = Stream(n, size, seed, shuffle)
    batches = [sampler.rows(k) for k in range(3 * n)]
    assert all(len(batch) == size for batch in batches)
    epochs = torch.cat(batches).view(-1, n)  # 3 * n batches are exactly 3 * size epochs.
    assert torch.equal(epochs.sort(dim=1).values, torch.arange(n).expand_as(epochs))
    if not shuffle:
        assert torch.equal(epochs, torch.arange(n).expand_as(epochs))


def test_sampler_is_independent_of_request_order() -> None:
    sampler = Stream(10, 3, seed=5)
    other = Stream(Rows(torch.zeros(10, 2)), 3, seed=5)
    in_order = [sampler.rows(k).tolist() for k in range(60)]
    assert [other.rows(k).tolist() for k in reversed(range(60))] == in_order[::-1]
    assert sampler.rows(59).tolist() == in_order[59]
    assert sampler.rows(0).tolist() == in_order[0]
    assert len(sampler._epoch_cache) <= 4


def test_sampler_order_differs_between_epochs_and_seeds() -> None:
    sampler = Stream(50, 50, seed=0)
    orders = {tuple(sampler.rows(k).tolist()) for k in range(20)}
    orders |= {tuple(Stream(50, 50, seed).rows(0).tolist()) for seed in (1, 2, 2**32, 2**32 + 1)}
    assert len(orders) == 24


def test_sampler_draws_only_from_its_shard() -> None:
    shard = torch.tensor([7, 1, 9, 4])
    assert sorted(torch.cat([Stream(shard, 2, 0).rows(k) for k in (0, 1)]).tolist()) == [1, 4, 7, 9]
    assert Stream(shard, 3, 0, shuffle=False).rows(1).tolist() == [4, 7, 1]


def test_sampler_is_thread_safe() -> None:
    sampler = Stream(40, 7, seed=1)
    expected = [Stream(40, 7, seed=1).rows(k).tolist() for k in range(300)]
    mismatches: list[int] = []

    def request_batches(step: int) -> None:
        for k in range(300):
            index = k * step % 300
            if sampler.rows(index).tolist() != expected[index]:
                mismatches.append(index)

    threads = [threading.Thread(target=request_batches, args=(step,)) for step in (1, 7, 11, 299)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not mismatches


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((4, 5, 0), "batch_size=5 .* 4 samples"),
        ((4, 0, 0), "batch_size=0"),
        ((4, 2, -1), "seed=-1"),
        ((0, 1, 0), "rows=0"),
        ((torch.zeros(4), 1, 0), "1-D int64 tensor"),
        ((torch.zeros(2, 2, dtype=torch.long), 1, 0), "1-D int64 tensor"),
    ],
)
def test_sampler_rejects_invalid_arguments(arguments: tuple[Any, int, int], message: str) -> None:
    with pytest.raises(ArgumentError, match=message):
        Stream(*arguments)


# Sharding

LABELS = torch.arange(1_000) % 10


def get_sizes(partition: list[Tensor]) -> list[int]:
    return [len(shard) for shard in partition]


def measure_imbalance(partition: list[Tensor]) -> float:
    """Return the mean total variation distance of the shards' label distributions from uniform, 0 to 0.9."""
    proportions = torch.stack([LABELS[shard].bincount(minlength=10) / len(shard) for shard in partition])
    return (proportions - 0.1).abs().sum(1).mean().item() / 2


@settings(max_examples=60, deadline=None)
@given(
    st.lists(st.integers(-2, 4), min_size=1, max_size=60),
    st.data(),
    st.sampled_from([0, 1e-300, 1e-3, 0.5, 0.99, 1 - 1e-16, 1]),
    st.integers(0, 9),
)
def test_shards_partition_the_data_with_a_minimum_size(
    labels: list[int], draw: st.DataObject, skew: float, seed: int
) -> None:
    n = len(labels)
    workers = draw.draw(st.integers(1, n))
    partition = shards(torch.tensor(labels), workers, skew, seed)
    assert len(partition) == workers
    assert torch.equal(torch.cat(partition).sort().values, torch.arange(n))
    assert all(shard.dtype == torch.int64 and torch.equal(shard, shard.sort().values) for shard in partition)
    assert min(get_sizes(partition)) >= max(1, n // (4 * workers))


def test_shards_without_skew_are_equal_and_random() -> None:
    partition = shards(1_001, 4, 0, seed=0)
    assert sorted(get_sizes(partition)) == [250, 250, 250, 251]
    assert measure_imbalance(shards(LABELS, 4, 0.0, seed=0)) < 0.1
    assert torch.equal(shards(5, 1, 0, seed=0)[0], torch.arange(5))  # A single shard keeps the original order.


def test_fully_skewed_shards_are_sorted_by_label() -> None:
    partition = shards(LABELS, 5, 1, seed=0)
    assert get_sizes(partition) == [200] * 5
    assert [LABELS[shard].unique().tolist() for shard in partition] == [[0, 1], [2, 3], [4, 5], [6, 7], [8, 9]]


def test_label_imbalance_grows_with_skew() -> None:
    means = [
        sum(measure_imbalance(shards(LABELS, 4, skew, seed)) for seed in range(8)) / 8 for skew in (0, 0.1, 0.5, 0.9, 1)
    ]
    assert means == sorted(means)
    assert means[0] < 0.1
    assert means[-1] > 0.6


def test_shards_follow_the_dirichlet_distribution() -> None:
    """With m workers, a worker's proportion of a class has variance (1/m)(1 - 1/m) / (m alpha + 1)."""
    workers = 4
    alpha = 1.0
    draws = [shards(LABELS, workers, 1 / (1 + alpha), seed) for seed in range(200)]
    proportions = torch.stack(
        [LABELS[shard].bincount(minlength=10) / 100 for partition in draws for shard in partition]
    )
    expected = (1 / workers) * (1 - 1 / workers) / (workers * alpha + 1)
    assert abs(proportions.var().item() / expected - 1) < 0.15


def test_shards_are_determined_by_the_seed() -> None:
    for skew in (0, 0.5, 1):
        first, again, other = (shards(LABELS, 3, skew, seed) for seed in (4, 4, 5))
        assert all(map(torch.equal, first, again))
        assert not all(map(torch.equal, first, other))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((100, 2, 0.5, 0), "skew=0.5 needs labels"),
        ((torch.zeros(5, 2), 2, 1, 0), "needs labels"),
        ((5, 6, 0, 0), "workers=6 .* 5 samples"),
        ((5, 0, 0, 0), "workers=0"),
        ((LABELS, 2, 1.5, 0), r"skew=1\.5 .* at least 0 and at most 1"),
        ((LABELS, 2, 0.5, -1), "seed=-1"),
    ],
)
def test_shards_reject_invalid_arguments(arguments: tuple[Any, int, float, int], message: str) -> None:
    with pytest.raises(ArgumentError, match=message):
        shards(*arguments)
