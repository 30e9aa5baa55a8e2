"""Every worker receives the same means, and a bucket lines up the gradients for that."""

from functools import partial

import pytest
import torch
from core_cases import loss, make_batches, make_model, make_replica

from minilayup import core
from minilayup.core.all_reduce import AllReduce, Bucket
from minilayup.core.threads import ThreadGroup


def test_each_worker_waits_for_the_mean_and_keeps_its_tensor():
    threads = ThreadGroup()
    all_reduce = AllReduce(threads, workers=3)
    tensors = torch.tensor([1.0, 2.0, 6.0])
    means = {}

    def worker(i):
        with threads.lock:
            all_reduce.add(i, [tensors[i]])
        means[i] = all_reduce.get_means(i)

    threads.run([partial(worker, i) for i in range(3)])
    assert means == {0: [3], 1: [3], 2: [3]}
    assert tensors.tolist() == [1, 2, 6]


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (0, 2, 1)])
def test_rounding_does_not_depend_on_the_order_of_arrival(order):
    tensors = torch.tensor([1e9, -1e9, 3.0])  # In float32, 1e9 + 3 is 1e9.
    all_reduce = AllReduce(ThreadGroup(), workers=3)
    assert [all_reduce.add(i, [tensors[i]]) for i in order] == [False, False, True]
    assert all_reduce.get_means(0) == [1]


def test_all_reduce_counts_none_as_zeros():
    results = {}

    def method(run):
        run.replica()

        def worker(i):
            next(run.batches(i))
            results[i] = run.all_reduce(i, iter([torch.tensor(4.0) if i else None, None, torch.tensor(float(i))]))

        return [partial(worker, i) for i in range(2)]

    core.train(make_model(), loss, make_batches(), method, workers=2, lr=0)
    assert results[0] == results[1] == [2.0, None, 0.5]


def test_bucket_has_one_entry_per_parameter_even_for_an_unused_layer():
    first, last = make_replica().layers
    bucket = Bucket([first, last])
    bucket.add(None, last, ["weight", "bias"])

    grads = bucket.take()
    assert grads == [None, None, "weight", "bias"]
    assert bucket.split(grads) == {first: [None, None], last: ["weight", "bias"]}
    assert bucket.take() == [None] * 4
