"""Checkpoints of torchrun jobs on GPUs."""

import pytest
import torch
from gpus import OPTIONS, TWO_GPUS, flatten_state, simulated_only, small_task, two_gpus
from ranks import outcome

import minilayup as lu


@simulated_only
def test_each_rank_resumes_its_own_gpu_and_rng_state(tmp_path):
    first, second = outcome(2, tmp_path / "run.pt", script="resuming_rank")
    for report in (first, second):
        assert report["code"] == 0, report["stderr"]
        assert report["resumed"] == report["expected"]
        assert report["bytes on the other GPU"] == 0
    assert first["resumed"] != second["resumed"]


def train_and_save(path, method, engine, options):
    return flatten_state(
        lu.train(small_task(), method, engine=engine, devices=TWO_GPUS, save=path, **options, **OPTIONS)
    )


@two_gpus
@pytest.mark.parametrize(
    ("method", "engine", "options"),
    [
        (lu.LayUp(2), "torchrun", {"rule": lu.rules.AdamW(), "autocast": "float16"}),
        (lu.DDP(2), "torchrun", {"optimizer": torch.optim.Adam}),
        (lu.Pipeline(2), "threads", {}),
    ],
    ids=["LayUp", "DDP", "Pipeline"],
)
def test_checkpoint_from_gpus_gives_its_model_on_the_cpu(method, engine, options, tmp_path):
    arguments = tmp_path / "run.pt", method, engine, options
    expected = lu.launch(train_and_save, 2, *arguments)[0] if engine == "torchrun" else train_and_save(*arguments)
    result = lu.resume(tmp_path / "run.pt", samples=0, task=small_task(), optimizer=options.get("optimizer"))
    assert all(parameter.is_cpu for parameter in result.model.parameters())
    torch.testing.assert_close(flatten_state(result), expected, rtol=1e-6, atol=1e-6)
