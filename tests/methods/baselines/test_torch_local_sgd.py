"""LocalSGD against PyTorch's own implementation."""

import post_local
import pytest
import torch

import minilayup as lu


@pytest.mark.slow
def test_local_sgd_equals_post_local_sgd_optimizer():
    expected, on_other_rank = lu.launch(post_local.train_with_torch, 2)
    assert expected == on_other_rank
    for name, (_, rule) in post_local.OPTIMIZERS.items():
        result = lu.train(
            post_local.make_task(),
            lu.LocalSGD(2, steps=post_local.PERIOD),
            epochs=1,
            batch_size=post_local.BATCH_SIZE,
            rule=rule,
            shuffle=False,
            engine="virtual",
            progress=False,
        )
        assert torch.nn.utils.parameters_to_vector(result.model.parameters()).tolist() == expected[name]
