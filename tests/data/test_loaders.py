"""A `Task` trains and tests on the samples that a script's loaders, Datasets and ``collate_fn`` would produce."""

import pytest
import torch
from torch import nn
from torch.utils import data
from torch.utils.data import DataLoader, TensorDataset, default_collate

import minilayup as lu

X = torch.arange(24.0).view(12, 2)
Y = torch.arange(12) % 2
PAIRS = TensorDataset(X, Y)
ALL = torch.arange(12)


def make_task(train, test=(X, Y), loss=lu.tasks.classification_loss, **options):
    return lu.Task(lambda: nn.Linear(2, 2), train, test, loss, **options)


def mixup(items):
    x, y = default_collate(items)
    return 0.5 * (x + x.roll(1, 0)), y


class Scaled(TensorDataset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x / 2, y


class ScaledDict(data.Dataset, dict):
    def __getitem__(self, index):
        return dict.__getitem__(self, index) / 2, 0


@pytest.mark.parametrize("source", [Scaled(X, Y), DataLoader(Scaled(X, Y)), ScaledDict(enumerate(X))])
def test_getitem_of_a_subclass_runs(source):
    assert torch.equal(make_task(source).train.batch(ALL)[0], X / 2)


@pytest.mark.parametrize(
    ("options", "indices", "shuffle"),
    [
        ({}, ALL, False),
        ({"shuffle": True, "drop_last": True}, ALL, True),
        ({"sampler": data.SubsetRandomSampler(torch.tensor([7, 2, 9]))}, [7, 2, 9], True),
        ({"sampler": data.DistributedSampler(PAIRS, 2, 1)}, ALL, True),
        ({"sampler": data.DistributedSampler(PAIRS, 2, 0, shuffle=False)}, ALL, False),
    ],
)
def test_sampler_selects_and_orders_the_samples(options, indices, shuffle):
    rows = make_task(DataLoader(PAIRS, 3, **options)).train
    assert torch.equal(rows.batch(torch.arange(len(rows)))[0], X[indices])
    assert rows.loader_options == {"batch_size": 3, "shuffle": shuffle}


class EveryOther(data.SequentialSampler):
    def __iter__(self):
        return iter(range(0, 12, 2))


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"sampler": data.WeightedRandomSampler(torch.ones(12), 12)}, "WeightedRandomSampler"),
        ({"sampler": data.RandomSampler(PAIRS, replacement=True)}, "RandomSampler"),
        ({"sampler": data.RandomSampler(PAIRS, num_samples=4)}, "RandomSampler"),
        ({"sampler": EveryOther(PAIRS)}, "EveryOther"),
        ({"batch_sampler": data.BatchSampler([1, 2], 2, False)}, "sampler, list"),
        ({"batch_sampler": [[1, 2], [3]]}, "batch sampler list"),
        ({"batch_size": None}, "batch_size=None"),
    ],
)
def test_other_samplers_are_rejected_by_name(options, name):
    with pytest.raises(lu.ArgumentError, match=f"train: .*{name}"):
        make_task(DataLoader(PAIRS, **options))


@pytest.mark.parametrize("options", [{}, {"batch_size": 4, "shuffle": True}])
def test_loader_sets_the_defaults_of_a_run_and_of_a_comparison(options):
    task = make_task(DataLoader(PAIRS, 3))
    shared = {"epochs": 1, "lr": 1e-3, "engine": "virtual", "progress": False, **options}
    results = [
        lu.train(task, lu.SGD(), **shared),
        lu.compare(task=task, methods=[lu.SGD()], seeds=1, **shared).first_run,
        lu.sweep(task, [lu.SGD()], {"only": {}}, seeds=1, target=0.1, **shared).comparisons["only"].first_run,
    ]
    for result in results:
        assert result.settings.items() >= (options or {"batch_size": 3, "shuffle": False}).items()


@pytest.mark.parametrize("test", [(X, Y), [X, Y], {"x": X, "y": Y}, DataLoader(PAIRS, 5)])
@pytest.mark.parametrize(
    "arguments",
    [
        {"train": DataLoader(PAIRS, 4, collate_fn=mixup)},
        {"train": PAIRS, "collate_fn": mixup},
        {"train": (X, Y), "collate_fn": mixup},
    ],
)
def test_only_training_data_pass_through_the_training_collate_fn(arguments, test):
    task = make_task(test=test, **arguments).to("cpu")
    assert torch.equal(task.train.batch(ALL)[0], mixup(list(zip(X, Y)))[0])
    assert torch.equal(lu.data.batches.tensors(task.test.batch(ALL))[0], X)


def test_collate_fn_still_forms_the_batches_of_test_data_that_need_it():
    def split(items):
        return torch.stack(items).unbind(1)

    for test in (X, list(X), list(X[:2]), X.unbind(), DataLoader(X, collate_fn=split)):
        assert torch.equal(make_task(X, test, collate_fn=split).test.batch(ALL[:2])[1], X[:2, 1])


@pytest.mark.parametrize(
    ("change", "train", "test", "expected"),
    [
        (lambda x: x / 255, X, X, X / 255),
        (lambda x: x / 255, X.byte(), X.byte(), X / 255),
        (lambda x: x.clamp(max=9), list(X), X, X.clamp(max=9)),
        (lambda x: x.T, X, X, X.T),
        (lambda x: x[:, None], X, X, X[:, None]),
        (lambda x: x[:, None], X, X[:, None], X[:, None]),  # These two are already prepared.
        (lambda x: x[:, ::2], X.repeat(1, 2), X, X),
    ],
)
def test_collate_fn_prepares_a_test_tensor_and_names_the_explicit_form(change, train, test, expected):
    with pytest.warns(UserWarning, match=r"test=DataLoader\(tensor") as warned:
        task = make_task(train, test, collate_fn=lambda rows: change(torch.stack(rows))).to("cpu")
    assert [warning.filename for warning in warned] == [__file__]
    assert torch.equal(task.test.batch(ALL), expected)


@pytest.mark.parametrize(
    ("collate_fn", "train", "test"),
    [(torch.stack, 30, 10), (torch.stack, 30, 2), (torch.stack, 3, 1), (torch.stack, 3, 30), (default_collate, 10, 3)],
)
def test_tuple_from_split_is_a_sequence_of_samples(collate_fn, train, test):
    sequences = torch.arange(30 * 16).split(16)
    with pytest.warns(UserWarning, match=r"list\(samples\)") as warned:
        task = make_task(sequences[:train], sequences[:test], collate_fn=collate_fn)
    assert len(warned) == 1
    for rows, count in ((task.train, train), (task.test, test)):
        assert torch.equal(rows.batch(torch.arange(len(rows))), torch.stack(sequences[:count]))


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("train", "test", "collate_fn"),
    [
        (X, X, torch.stack),
        (X, DataLoader(X), lambda rows: -torch.stack(rows)),
        (list(X), list(X), torch.stack),
        ((X, X), (X, X), mixup),
        ((X,) * 6, (X,) * 6, default_collate),
        ((X, Y) * 5, (X, Y) * 5, default_collate),
        (X, (X, X), lambda rows: (-torch.stack(rows), torch.stack(rows))),
    ],
)
def test_unambiguous_data_with_a_collate_fn_get_no_warning(train, test, collate_fn):
    task = make_task(train, test, collate_fn=collate_fn)
    assert len(task.train) == len(task.test) == 12
    assert torch.equal(lu.data.batches.tensors(task.test.batch(ALL))[0], X)


def test_collate_fn_beside_a_training_loader_is_rejected():
    with pytest.raises(lu.ArgumentError, match="collate_fn="):
        make_task(DataLoader(PAIRS), collate_fn=mixup)


class Normalizing(DataLoader):
    def __iter__(self):
        return ((x / 255, y) for x, y in super().__iter__())


class Inheriting(Normalizing):
    pass


class OwnIterator(DataLoader):
    def _get_iterator(self):
        return reversed(list(super()._get_iterator()))


@pytest.mark.parametrize("split", ["train", "test"])
@pytest.mark.parametrize("loader_class", [Normalizing, Inheriting, OwnIterator])
def test_loader_that_iterates_in_its_own_way_is_refused(loader_class, split):
    with pytest.raises(lu.ArgumentError, match=f"{split}: {loader_class.__name__} defines its own.*collate_fn"):
        make_task(**{"train": PAIRS, split: loader_class(PAIRS)})


def test_subclass_of_the_loader_that_only_sets_arguments_is_accepted():
    class Preset(DataLoader):
        def __init__(self, dataset):
            super().__init__(dataset, batch_size=3)

    assert make_task(Preset(PAIRS)).train.loader_options["batch_size"] == 3


class Centered(TensorDataset):
    def __getitems__(self, indices):
        return list(zip(X[indices] - X[indices].mean(0), Y[indices]))


def test_training_loader_reads_whole_batches_if_its_dataset_does():
    loader = DataLoader(Centered(X, Y), 4)
    torch.testing.assert_close(make_task(loader).train.batch(ALL[:4]), next(iter(loader)))
