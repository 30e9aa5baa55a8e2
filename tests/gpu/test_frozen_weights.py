"""Checkpoints keep the frozen weights of a model on a GPU."""

from copy import deepcopy
from unittest.mock import patch

import pytest
import torch
from gpus import ONE_GPU
from recipes import assert_same, make_task, train

import minilayup as lu
from minilayup.errors import DataError
from minilayup.trainer.checkpoint import frozen
from tests.trainer.checkpoint.test_frozen import create_model, start_script

OPTIONS = {"engine": "threads", "devices": ONE_GPU}


@pytest.mark.parametrize("method", [lu.SGD(), lu.SyncSGD(2)], ids=str)
def test_run_resumes_with_its_frozen_weights(method, tmp_path):
    path = tmp_path / "run.pt"
    options = {"engine": "threads", "devices": lu.gpus()[: method.workers]}
    train(start_script(1), method, samples=48, save=path, **options)
    resumed = train(start_script(2), method, save=path, resume=True, **options).model.cpu()
    assert_same(resumed, train(start_script(1), method, **options).model.cpu())
    torch.testing.assert_close(lu.load_state_dict(path), resumed.state_dict(), rtol=0, atol=0)


def test_change_to_the_results_model_does_not_enter_the_checkpoint(tmp_path):
    with (
        patch.object(frozen, "hash_tensors", wraps=frozen.hash_tensors) as spy,
        patch.object(frozen, "SAMPLED_VALUES", 8),
    ):
        result = train(start_script(1), samples=8, **OPTIONS)
        assert all(part.numel() <= 8 for call in spy.call_args_list for part in call.args[0])
        trained = deepcopy(result.model.cpu())
        for parameter in result.model.parameters():
            parameter.data += 1
        path = result.save(tmp_path / "run.pt")
    assert_same(lu.resume(path, task=start_script(2)).model, trained)
    torch.testing.assert_close(lu.load_state_dict(path), trained.state_dict(), rtol=0, atol=0)


def test_result_is_not_saved_with_other_frozen_weights(tmp_path):
    model = create_model(1)
    result = train(make_task(model), samples=8, **OPTIONS)
    for changed in (model, result.model):
        changed[0].bias.data += 1
    with pytest.raises(DataError, match=r"'0\.bias' has changed"):
        result.save(tmp_path / "run.pt")
    assert not list(tmp_path.iterdir())
