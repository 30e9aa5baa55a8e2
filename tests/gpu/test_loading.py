"""Batches from loading processes on GPUs."""

import pytest
import torch
from gpus import ONE_GPU, engines, placements
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset, default_collate

import minilayup as lu

X = torch.randn(32, 3, generator=torch.Generator().manual_seed(0))
Y = X.sum(1, keepdim=True)
MODEL = nn.Linear(3, 1)


class Pairs(Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index], Y[index]


def collate(items):
    return *default_collate(items), Opaque(torch.zeros(1))


class Opaque:
    """A custom type in a batch, which stays on the host."""

    def __init__(self, tensor):
        self.tensor = tensor

    def pin_memory(self):
        return Opaque(self.tensor.pin_memory())


def train(engine, pin_memory, num_workers, devices=ONE_GPU):
    def loss(model, batch):
        x, y, opaque = batch
        assert not x.is_cpu
        assert opaque.tensor.is_pinned() == pin_memory
        return (model(x) - y).square().mean()

    loader = DataLoader(Pairs(), 4, collate_fn=collate, num_workers=num_workers, pin_memory=pin_memory)
    task = lu.Task(MODEL, loader, loader, loss)
    return lu.train(task, lu.SyncSGD(2), epochs=2, engine=engine, devices=devices, progress=False)


@pytest.mark.ci_cases("True-two*")
@engines
@placements
@pytest.mark.parametrize("pin_memory", [True, False])
def test_batches_are_pinned_if_the_loader_says_so(engine, pin_memory, devices):
    result = train(engine, pin_memory, num_workers=1, devices=devices)
    expected = train("threads", pin_memory=False, num_workers=0)
    assert not result.unscored
    torch.testing.assert_close(result.model.weight, expected.model.weight)
    assert result.score == pytest.approx(expected.score)


@engines
def test_tensors_that_a_callback_changes_are_copied_to_the_gpu_again(engine):
    def relabel_and_train(**options):
        dataset = TensorDataset(X.clone(), Y.clone())
        task = lu.Task(MODEL, DataLoader(dataset, 4), (X, Y), lambda model, xy: (model(xy[0]) - xy[1]).square().mean())
        options |= {"epochs": 2, "evaluate_every": len(X), "on_evaluation": lambda *_: dataset.tensors[1].add_(1)}
        return lu.train(task, lu.SGD(), progress=False, **options).model.bias.cpu()

    torch.testing.assert_close(relabel_and_train(engine=engine, devices=ONE_GPU), relabel_and_train())
