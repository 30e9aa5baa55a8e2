"""A machine whose copies between GPUs are corrupt gets an error before training."""

import os

import pytest
import torch
from gpus import ONE_GPU, OPTIONS, TWO_GPUS, small_task, two_gpus

import minilayup as lu

pytestmark = two_gpus


def corrupt_copies(monkeypatch, source, target):
    """Make the copies in one direction deliver a wrong last element."""
    copy = torch.Tensor.to

    def to(tensor, *args, **kwargs):
        result = copy(tensor, *args, **kwargs)
        if (str(tensor.device), str(result.device)) == (source, target):
            result.data.view(-1)[-1:].zero_()
        return result

    monkeypatch.setattr(torch.Tensor, "to", to)


@pytest.mark.parametrize("direction", [TWO_GPUS, TWO_GPUS[::-1]], ids="-".join)
@pytest.mark.parametrize(
    ("method", "engine"), [(lu.LayUp(2), "threads"), (lu.Pipeline(2), "threads"), (lu.DDP(2), "processes")], ids=str
)
def test_corrupt_copies_are_found_before_training(method, engine, direction, monkeypatch):
    corrupt_copies(monkeypatch, *direction)
    with pytest.raises(lu.ArgumentError, match="Copies from {} to {} deliver wrong".format(*direction)):
        lu.train(small_task(), method, engine=engine, devices=TWO_GPUS, **OPTIONS)


def test_one_gpu_trains_unless_the_model_comes_from_the_other(monkeypatch, tmp_path):
    corrupt_copies(monkeypatch, *TWO_GPUS[::-1])
    task = small_task()
    lu.train(task, lu.LayUp(2), devices=ONE_GPU, save=tmp_path / "run.pt", **OPTIONS)
    with pytest.raises(lu.ArgumentError, match="deliver wrong"):
        lu.resume(tmp_path / "run.pt", task=task, samples=2_000, devices=TWO_GPUS)
    task.model = lambda: small_task().model().to(TWO_GPUS[1])
    with pytest.raises(lu.ArgumentError, match="deliver wrong"):
        lu.train(task, lu.LayUp(2), devices=ONE_GPU, **OPTIONS)


def train_with_corrupt_collectives():
    all_reduce = torch.distributed.all_reduce

    def lose_contribution(tensor, **options):
        return all_reduce(tensor.zero_() if not tensor.is_cpu and os.environ["RANK"] == "1" else tensor, **options)

    torch.distributed.all_reduce = lose_contribution
    with pytest.raises(lu.ArgumentError) as caught:
        lu.train(small_task(), lu.SyncSGD(2), engine="torchrun", devices=TWO_GPUS, **OPTIONS)
    return str(caught.value)


def test_corrupt_collectives_are_found_on_every_rank():
    for message in lu.launch(train_with_corrupt_collectives, 2):
        assert message.startswith("Collectives between the GPUs deliver wrong values")
