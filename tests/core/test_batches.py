"""A batch keeps its structure when its tensors move. The "meta" device stands in for a GPU."""

from collections import UserDict, namedtuple

import torch
from torch import nn

from minilayup.core.batches import map_tensors, to_device


def test_nested_containers_keep_their_structure():
    a, b, c, d = torch.arange(4)
    assert map_tensors("{:d}".format, {"x": [a, (b, c)], "y": d}) == {"x": ["0", ("1", "2")], "y": "3"}


def test_named_tuple_keeps_its_fields():
    Pair = namedtuple("Pair", ["inputs", "labels"])
    assert map_tensors(len, Pair(torch.ones(1), torch.ones(2))).labels == 2


def test_only_tensors_move():
    tensor, *others = to_device([torch.ones(2), "text", 3, None], "meta")
    assert tensor.is_meta
    assert others == ["text", 3, None]


def test_user_dict_is_copied_with_its_attributes():
    batch = UserDict(tokens=torch.ones(2))
    batch.language = "en"
    moved = to_device(batch, "meta")
    assert moved.language == "en"
    assert moved["tokens"].is_meta
    assert batch["tokens"].is_cpu


def test_batch_sizes_of_a_packed_sequence_stay_on_the_cpu():
    moved = to_device(nn.utils.rnn.pack_sequence([torch.ones(3), torch.ones(2)]), "meta")
    assert moved.data.is_meta
    assert moved.batch_sizes.is_cpu
