"""Copy-on-write tensors on a GPU stay shared while kernels only read them."""

import pytest
import torch

from minilayup.weights.copying import address, lazy_clone


@pytest.mark.parametrize(
    "write",
    [
        lambda tensor: tensor.mul_(2),
        lambda tensor: tensor.copy_(tensor + 1),
        lambda tensor: torch.add(tensor, 1, out=tensor),
        lambda tensor: torch._foreach_mul_([tensor], 2),
    ],
)
def test_only_a_write_makes_a_private_copy(write, device):
    original = torch.ones(2, 2, device=device)
    clone = lazy_clone(original)
    assert (clone @ clone.t()).cpu().sum() == 8
    assert address(clone) == address(original)

    write(clone)
    assert (original.sum().item(), clone.sum().item()) == (4, 8)
