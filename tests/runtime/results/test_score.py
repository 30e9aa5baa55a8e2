"""The score on a test `DataLoader` is that of a plain PyTorch loop over it."""

import math

import pytest
import torch
from recipes import ENGINES, X, Y, loss, mlp, train
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, SequentialSampler, TensorDataset

import minilayup as lu
from minilayup.runtime.results.score import score

PAIRS = TensorDataset(X[:90], Y[:90])


def ranking_loss(model, batch):
    """Return the loss of ranking a batch's first sample highest, which depends on the batch and on its order."""
    return -model(batch[0])[:, 0].log_softmax(0)[0]


def score_plain(model, *loaders, metric=ranking_loss):
    batches = [batch for loader in loaders for batch in loader]
    total = sum(len(batch[0]) * metric(model, batch).item() for batch in batches)
    return pytest.approx(total / sum(len(batch[0]) for batch in batches), rel=1e-5)


def reverse(items):
    return torch.utils.data.default_collate(items[::-1])


def train_on_loader(engine):
    loader = DataLoader(PAIRS, 16, drop_last=True)
    result = train(lu.Task(mlp, (X, Y), loader, ranking_loss), lu.SyncSGD(2), samples=32, engine=engine)
    return result.score == score_plain(result.model, loader)


@pytest.mark.parametrize("engine", ENGINES)
def test_each_engine_scores_the_loaders_batches(engine):
    assert train_on_loader(engine)


@pytest.mark.slow
def test_torchrun_scores_the_loaders_batches():
    assert lu.launch(train_on_loader, 2, "torchrun")[0]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"batch_size": 4, "drop_last": True},
        {"batch_size": 8},
        {"batch_size": 32},
        {"batch_size": 1000},
        {"batch_size": 32, "collate_fn": reverse},
        {"batch_sampler": BatchSampler(SequentialSampler(PAIRS), 16, drop_last=True)},
    ],
)
@pytest.mark.filterwarnings("error")
def test_score_is_that_of_a_plain_loop(options):
    loader = DataLoader(PAIRS, **options)
    result = train(lu.Task(mlp, (X, Y), loader, ranking_loss).to("cpu"), samples=8)
    assert result.score == score_plain(result.model, loader)


@pytest.mark.parametrize("options", [{"shuffle": False}, {"seed": 3}, {"drop_last": True}])
def test_distributed_sampler_gives_the_batches_of_all_ranks(options):
    loaders = [DataLoader(PAIRS, 8, sampler=DistributedSampler(PAIRS, 4, rank, **options)) for rank in range(4)]
    model = mlp()
    assert score(model, lu.Task(mlp, (X, Y), loaders[1], ranking_loss), 8) == score_plain(model, *loaders)


def test_shuffled_loader_gives_fixed_random_batches_of_its_size():
    loader = DataLoader(torch.arange(50.0), 16, shuffle=True, drop_last=True)
    batches = []
    task = lu.Task(mlp, X, loader, lambda model, batch: batches.append(batch.tolist()) or 0.0)
    for _ in range(2):
        score(mlp(), task, 8)
    assert list(map(len, batches)) == [16] * 6
    assert batches[:3] == batches[3:]
    assert batches[0] != sorted(batches[0])


def test_checks_before_training_pass_only_the_loaders_batches_to_the_metric():
    def grouped_loss(model, batch):
        x, y = batch
        assert model.training or len(x) == 30
        is_known = ~x.isnan().any(1)
        assert is_known[0]
        return loss(model, (x[is_known], y[is_known]))

    x = X[:90].clone()
    x[35] = math.nan
    loader = DataLoader(TensorDataset(x, Y[:90]), 30)
    result = train(lu.Task(mlp, (X, Y), loader, grouped_loss), samples=8)
    assert result.score == score_plain(result.model.eval(), loader, metric=grouped_loss)


def test_loader_that_fails_in_a_plain_loop_fails_before_training():
    model = nn.Sequential(nn.Linear(6, 3), nn.BatchNorm1d(3, track_running_stats=False))
    with pytest.raises(ValueError, match="more than 1 value"):
        train(lu.Task(model, (X, Y), DataLoader(PAIRS, 89), loss), on_evaluation=lambda *_: pytest.fail("trained"))


def test_loader_without_a_batch_is_rejected():
    with pytest.raises(lu.ArgumentError, match="drop_last=False"):
        lu.Task(mlp, (X, Y), DataLoader(PAIRS, 91, drop_last=True), loss)


def stack_pairs(items):
    return torch.stack(items).view(-1, 2, 6).mean(1)


@pytest.mark.parametrize(
    ("dataset", "collate_fn"),
    [(X[:12], stack_pairs), (X[:16].split(4), None), (X[:16].split(4), torch.cat), (dict(enumerate(X[:8])), None)],
    ids=["collate_fn needs several samples", "tuple", "tuple with collate_fn", "dict"],
)
def test_loader_reads_its_dataset_as_pytorch_does(dataset, collate_fn):
    loader = DataLoader(dataset, 2, collate_fn=collate_fn)
    batches = []
    score(mlp(), lu.Task(mlp, X, loader, lambda model, batch: batches.append(batch) or 0.0), 8)
    torch.testing.assert_close(batches, list(loader))
