"""A sampler's batches keep their values and types in a compact list, from which no other code can be run."""

import os
from collections import namedtuple

import numpy
import pytest
import torch

import minilayup as lu
from minilayup.loops.batch_list import BatchList

Sized = namedtuple("Sized", "index width")


@pytest.mark.parametrize(
    "batches",
    [
        [],
        [3, 2**40, "name", slice(2, 5), range(3)],
        [[], [1, 2], [(1, 224), (2, 256)], [Sized(1, 2)]],
        [numpy.arange(3, dtype=numpy.int32), list(numpy.arange(2)), numpy.float32(1)],
        [torch.arange(3, dtype=torch.int16), list(torch.arange(2))],
    ],
)
def test_batches_keep_their_values_and_types(batches):
    listed = BatchList.collect(batches)
    assert [repr(listed[index]) for index in range(len(listed))] == list(map(repr, batches))


def test_sampler_may_reuse_its_list():
    def reuse():
        batch = []
        for index in range(2):
            batch[:] = [index]
            yield batch

    listed = BatchList.collect(reuse())
    assert (listed[0], listed[1]) == ([0], [1])


@pytest.mark.parametrize("convert", [torch.Tensor.tolist, torch.Tensor.numpy, lambda view: view])
def test_list_takes_few_bytes_per_sample(convert):
    order = torch.randperm(2**16) + 10**7
    listed = BatchList.collect(map(convert, order.split(64)))
    assert listed.data.nbytes + listed.offsets.nbytes < 14 * len(order)


def test_peer_can_name_only_what_the_own_batches_contain():
    theirs, own = BatchList.collect([os.getcwd]), BatchList.collect([Sized(1, 2)])
    with pytest.raises(lu.ArgumentError, match=r"another rank's sampler yields \w+.getcwd"):
        own.decode_peer(bytes(theirs.data), bytes(theirs.offsets))[0]
