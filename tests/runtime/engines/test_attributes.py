"""A plain attribute that the forward pass changes gets a warning if, and only if, the output depends on it."""

import copy
import io
import warnings
from collections import Counter, OrderedDict, defaultdict, deque
from functools import cached_property
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from common import slow_case
from recipes import X, assert_same, loss, make_task, train, train_plain
from torch import nn

import minilayup as lu
from minilayup.runtime.engines import attributes


class Stateful(nn.Linear):
    def __init__(self, function):
        super().__init__(6, 6)
        self.function = function
        self.is_ready = False
        self.steps = 0
        self.mean = torch.zeros(6)
        self.helper = SimpleNamespace(history=[], calls=0)
        self.hidden = torch.zeros(6), torch.zeros(6)
        self.length = 0
        self.written = self.read = {}
        self.table = None
        self.identity = nn.Identity()

    def forward(self, x):
        self.attention = x.softmax(-1)
        self.steps += self.training
        return self.function(self, super().forward(x))


def initialize(self, y):
    if self.training and not self.is_ready:
        self.bias.data -= y.detach().mean(0)
        self.is_ready = True
    return y + self.bias


def fade_in(self, y):
    return y * min(1, self.steps / 20)


def switch_late(self, y):
    return y.relu() if self.steps > 10 else y


def center_in_evaluation(self, y):
    if self.training:
        self.mean.lerp_(y.detach().mean(0), 0.001)
        return y
    return y - self.mean


def log(self, y):
    self.helper.history.append(y.detach().float().numpy().std())
    return y


def count_in_helper(self, y):
    self.helper.calls += 1
    return y * min(1, self.helper.calls / 20)


def keep_hidden_state(self, y):
    self.hidden = tuple(0.9 * state + y.detach().mean(0) for state in self.hidden)
    return y + self.hidden[0]


def cache(self, y):
    if not self.is_ready:
        self.table = torch.arange(6).sin().to(y.dtype)
        self.is_ready = True
    return y + self.table


def create_helper(self, y):
    self.table = self.table or SimpleNamespace(scale=y.detach().std())
    return y / self.table.scale


def install_hook(self, y):
    if not self.is_ready:
        self.identity.register_forward_hook(lambda module, inputs, output: 2 * output)
        self.is_ready = True
    return self.identity(y)


def share_dict(self, y):
    self.written["y"] = y
    return self.read["y"]


def store_distribution(self, y):
    self.posterior = torch.distributions.Normal(y, 1)
    return self.posterior.rsample()


def create_model(function):
    return nn.Sequential(nn.Linear(6, 6), Stateful(function), nn.Dropout(0.1), nn.Linear(6, 3))


def run(function, method=None, loss=loss, **options):
    task = make_task(lambda: create_model(function), loss, accuracy=lu.tasks.classification_accuracy)
    return train(task, method, evaluate_every=len(X), **options)


def warns_about(name):
    return pytest.warns(UserWarning, match=f"plain attribute '1.{name}', on which")


@pytest.mark.parametrize(
    ("function", "name"),
    [
        (initialize, "is_ready"),
        (fade_in, "steps"),
        (switch_late, "steps"),
        (center_in_evaluation, "mean"),
        (count_in_helper, "helper.calls"),
        (keep_hidden_state, "hidden"),
        (create_helper, "table"),
    ],
)
def test_only_the_attribute_that_matters_is_named(function, name):
    with warns_about(name):
        run(function)


@pytest.mark.parametrize("function", [log, cache, install_hook, share_dict, store_distribution])
@pytest.mark.parametrize("autocast", [None, "bfloat16"])
def test_logs_caches_and_stored_activations_get_no_warning(function, autocast, recwarn):
    run(function, autocast=autocast)
    assert not recwarn


READS = Counter()


class Item:
    """An item of a log or a table, which records when it is inspected, serialized or copied."""

    def __getattribute__(self, name):
        READS[name] += 1
        return super().__getattribute__(name)


@pytest.mark.parametrize(
    "create",
    [
        lambda items: items,
        lambda items: dict(enumerate(items)),
        lambda items: OrderedDict(enumerate(items)),
        lambda items: defaultdict(list, loss=items),
        lambda items: SimpleNamespace(history=items),
        lambda items: (items, items),
        lambda items: (*[0.5] * 9, *items),
        deque,
        set,
    ],
    ids=[
        "list",
        "dict",
        "OrderedDict",
        "dict of lists",
        "list in an object",
        "two lists",
        "long tuple",
        "deque",
        "set",
    ],
)
@pytest.mark.parametrize("initial", ["missing", "empty", "full"])
def test_items_of_containers_are_not_read(create, initial):
    before, after = nn.Identity(), nn.Identity()
    if initial != "missing":
        before.log = create([Item()] if initial == "full" else [])
    after.log = create([Item(), Item()])
    READS.clear()
    changes = attributes.find_changed_attributes(before, [after])
    assert not READS
    assert changes == ({"log": None} if initial == "missing" else {})


@pytest.mark.parametrize("engine", ["virtual", "processes"])
def test_log_is_neither_sent_nor_copied(engine, tmp_path):
    class Entry:
        def __getattribute__(self, name):
            (tmp_path / name).touch()  # Unlike a counter, a file also shows what a worker process has read.
            return super().__getattribute__(name)

    def log_entry(self, y):
        self.helper.history.append(Entry())
        return fade_in(self, y)

    with warns_about("steps"):
        run(log_entry, engine=engine)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "table", [torch.ones(3), np.ones(3), (torch.ones(3), torch.ones(2))], ids=["tensor", "array", "tuple"]
)
def test_unchanged_table_is_not_serialized(table):
    before = nn.Identity()
    before.table = table
    after = copy.deepcopy(before)
    with patch.object(attributes, "_serialize") as serialize:
        assert not attributes.find_changed_attributes(before, [after])
        serialize.assert_not_called()
        (after.table[0] if isinstance(table, tuple) else after.table)[0] = 2
        assert list(attributes.find_changed_attributes(before, [after])) == ["table"]


def test_cached_property_of_the_initial_model_is_not_computed():
    class Normalized(nn.Linear):
        @cached_property
        def direction(self):
            return self.weight / self.weight.norm()

    before, after = Normalized(2, 2), Normalized(2, 2)
    assert after.direction.requires_grad
    assert list(attributes.find_changed_attributes(before, [after])) == ["direction"]
    assert "direction" not in vars(before)


def test_key_of_a_cache_is_kept_with_its_device_and_dtype():
    after = nn.Identity()
    after.key = (3, torch.device("cpu"), torch.float32)
    changes = attributes.find_changed_attributes(nn.Identity(), [after])
    assert torch.load(io.BytesIO(changes["key"]), weights_only=False) == after.key


def test_table_in_a_dict_covers_the_trial_batches():
    """On a GPU, an index beyond the table would be a device-side assertion, and make the trained model unusable."""
    is_in_range = []

    def grow_table(self, y):
        length = 9 if not self.training or self.steps > 5 else 3
        if length > self.length:
            self.length, self.written["table"] = length, torch.ones(length)
        is_in_range.append(self.training or length <= len(self.written["table"]))
        return y

    run(grow_table)
    assert all(is_in_range)


def test_trial_passes_compile_nothing(tmp_path):
    def count_graphs(function):
        torch.compiler.reset()
        graphs = []
        model = nn.Sequential(nn.Sequential(nn.Linear(6, 6), nn.ReLU()), function, nn.Linear(6, 3))
        model[0].compile(backend=lambda graph, inputs: graphs.append(graph) or graph.forward)
        task = make_task(model, accuracy=lu.tasks.classification_accuracy)
        result = train(task, samples=16, autocast="bfloat16")
        after_training = len(graphs)
        lu.resume(result.save(tmp_path / "run.pt"), task=task)
        return after_training, len(graphs)

    assert count_graphs(Stateful(log)) == count_graphs(nn.Linear(6, 6)) != (0, 0)


def test_code_that_expects_compilation_does_not_warn_in_trial_passes(recwarn):
    @torch.compile(backend="eager")
    def attend(y):  # Like flex_attention.
        if not torch.compiler.is_compiling():
            warnings.warn("Not compiled.", stacklevel=1)
        return y.tanh()

    run(lambda self, y: attend(y))
    assert not [warning for warning in recwarn if warning.category is UserWarning]


def test_loss_with_its_own_generator_gets_no_warning(recwarn):
    generator = torch.Generator().manual_seed(0)
    run(log, loss=lambda model, batch: loss(model, batch) * torch.rand((), generator=generator))
    assert not recwarn


def test_trial_passes_leave_the_result_unchanged():
    with pytest.warns(UserWarning, match="'is_ready'"):
        result = train(make_task(lambda: Stateful(initialize)))
    assert_same(result.model, train_plain(lambda: Stateful(initialize)))


@pytest.mark.parametrize(
    ("method", "engine"),
    [(lu.PDASGD(), "threads"), (lu.Pipeline(2), "virtual"), slow_case(lu.LayUp(2), "processes")],
    ids=str,
)
def test_every_engine_warns(method, engine):
    with warns_about("steps"):
        run(fade_in, method, engine=engine)


def train_rank():
    def loss_with_collective(model, batch):
        if dist.is_initialized():
            dist.barrier()
        return loss(model, batch)

    with warns_about("steps"):
        return run(fade_in, lu.SyncSGD(2), loss_with_collective, engine="torchrun").samples


@pytest.mark.slow
def test_ranks_make_the_same_trial_passes():
    assert lu.launch(train_rank, 2) == [len(X)] * 2


def test_reading_a_checkpoint_warns_too(tmp_path):
    with warns_about("is_ready"):
        run(initialize, save=tmp_path / "run.pt")
    with warns_about("is_ready"):
        lu.resume(tmp_path / "run.pt", task=make_task(create_model(initialize)))


def test_failed_trial_pass_does_not_prevent_reading_a_checkpoint(tmp_path):
    @torch.compile(backend="eager")
    def attend(y):
        if not torch.compiler.is_compiling():
            raise MemoryError
        return y.tanh()

    task = make_task(lambda: create_model(lambda self, y: attend(y)))
    result = train(task, samples=16)
    with pytest.warns(UserWarning, match="not fully checked.*MemoryError"):
        assert_same(lu.resume(result.save(tmp_path / "run.pt"), task=task).model, result.model)


def test_unreadable_test_data_do_not_cost_the_model():
    samples = [(x, 0) for x in X]
    task = lu.Task(create_model(log), list(samples), samples, loss)
    with pytest.warns(UserWarning, match="not checked"):
        assert "IndexError" in train(task, samples=16, on_evaluation=lambda *_: samples.clear()).unscored
