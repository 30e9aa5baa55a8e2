"""The score on a test `DataLoader` is that of a plain PyTorch loop over it."""

import math

import pytest
import torch
from recipes import ENGINES, X, Y, loss, mlp, train
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, Dataset, DistributedSampler, SequentialSampler, TensorDataset

import minilayup as lu
from minilayup.trainer.results.score import is_target_met, score

PAIRS = TensorDataset(X[:90], Y[:90])
QUERIES = [[0, 1, 2], [9, 8, 7, 6, 5, 4, 3], [20, 21]]


class Centered(Dataset):
    """A dataset with a transform of whole batches, as from Hugging Face's ``with_transform``."""

    def __len__(self):
        return 90

    def __getitem__(self, index):
        return X[index], Y[index]

    def __getitems__(self, indices):
        return list(zip(X[indices] - X[indices].mean(0), Y[indices]))


def make_loaders():
    return [
        DataLoader(PAIRS, 16, drop_last=True),
        DataLoader(Centered(), batch_sampler=QUERIES, collate_fn=square),
        DataLoader(Centered(), batch_size=None, sampler=QUERIES, collate_fn=lambda batch: square(zip(*batch))),
    ]


def square(items):
    return torch.utils.data.default_collate([(x**2, y) for x, y in items])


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
    for loader in make_loaders():
        result = train(lu.Task(mlp, (X, Y), loader, ranking_loss), lu.SyncSGD(2), samples=32, engine=engine)
        assert result.score == score_plain(result.model, loader)
    return True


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
        {"batch_sampler": QUERIES},
        {"batch_sampler": torch.arange(50).split(16)},
        {"batch_size": 16, "sampler": range(10, 50)},
        {"batch_size": None, "sampler": QUERIES},
        {"batch_size": 16, "shuffle": True, "generator": torch.Generator().manual_seed(5)},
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


def test_listing_the_batches_changes_neither_the_rng_nor_the_sampler():
    sampler = DistributedSampler(PAIRS, 4, 1)
    state = torch.get_rng_state()
    lu.Task(mlp, X, DataLoader(PAIRS, sampler=sampler), loss)
    lu.Task(mlp, X, DataLoader(PAIRS, shuffle=True), loss)
    assert sampler.rank == 1
    assert torch.equal(torch.get_rng_state(), state)


def test_sampler_may_yield_keys_that_are_not_integers():
    loader = DataLoader({"a": (X[:3], Y[:3]), "b": (X[3:9], Y[3:9])}, batch_size=None, sampler=["b", "a"])
    model = mlp()
    assert score(model, lu.Task(mlp, X, loader, ranking_loss), 8) == score_plain(model, loader)


def test_batch_of_unknown_size_is_rejected_before_training():
    task = lu.Task(mlp, (X, Y), DataLoader([(X[:3], 0), (X[3:9], 1)], batch_size=None), ranking_loss)
    with pytest.raises(lu.ArgumentError, match="batch_size=1"):
        train(task, on_evaluation=lambda *_: pytest.fail("trained"))


@pytest.mark.slow
@pytest.mark.filterwarnings("error:Runs that cannot be copied")
def test_cache_tells_loaders_apart(tmp_path):
    options = {"samples": 32, "batch_size": 8, "lr": 0.1, "engine": "virtual", "progress": False}
    regrouped = DataLoader(Centered(), batch_sampler=[[0, 1, 2, 9], [8, 7, 6, 5, 4, 3], [20, 21]], collate_fn=square)
    for loader in [*make_loaders(), regrouped, make_loaders()[1]]:
        task = lu.Task(mlp, (X[:32], Y[:32]), loader, ranking_loss)
        cached = lu.compare(task, [lu.SGD()], seeds=1, cache=tmp_path, **options).first_run
        assert cached.score == score_plain(lu.train(task, lu.SGD(), **options).model, loader)
    assert len(list(tmp_path.glob("*.json"))) == 4


def precision(model, batch):
    is_predicted = model(batch[0]).argmax(1) == 3  # There are only three classes.
    return (is_predicted & (batch[1] == 3)).sum() / is_predicted.sum()


def test_nan_accuracy_is_a_score_and_not_a_failure():
    result = train(lu.Task(mlp, (X, Y), (X, Y), loss, precision), samples=16)
    assert math.isnan(result.score)
    assert not result.unscored


def strict_accuracy(model, batch):
    if not model(batch[0]).isfinite().all():
        raise ValueError("Input contains NaN.")
    return 0.5


def test_metric_that_rejects_a_diverged_model_gives_nan():
    model = mlp()
    nn.init.constant_(next(model.parameters()), math.nan)
    assert math.isnan(score(model, lu.Task(mlp, (X, Y), (X, Y), loss, strict_accuracy), 8))


@pytest.mark.parametrize("test_loss", [loss, lambda model, batch: 1 / 0], ids=["finite loss", "failing loss"])
def test_error_of_a_metric_is_kept_unless_the_loss_shows_divergence(test_loss):
    with pytest.raises(KeyError, match="label"):
        score(mlp(), lu.Task(mlp, (X, Y), (X, Y), test_loss, lambda model, batch: {}["label"]), 8)


@pytest.mark.parametrize("value", [-0.1, 1.1, math.inf])
def test_accuracy_outside_its_range_is_rejected(value):
    with pytest.raises(lu.ArgumentError, match="between 0 and 1"):
        train(lu.Task(mlp, (X, Y), (X, Y), loss, lambda model, batch: value), samples=16)


def test_infinite_loss_meets_no_target():
    assert not is_target_met(-math.inf, 1.0, is_accuracy=False)
