"""Models with ordinary attributes train as in plain PyTorch, in `core.train` and on each engine of `lu.train`."""

import array
import copy
import itertools
import os
import random
import threading
import tracemalloc
from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from dropout_masks import MaskRecorder, reentrant_or_not
from recipes import BATCH, ENGINES, STEPS, X, Y, assert_same, loss, make_task, mlp, train, train_plain
from torch import nn

import minilayup as lu
from minilayup import core
from minilayup.core.support.model_state import snapshots
from minilayup.core.support.model_state.attributes import LARGE_BYTES
from minilayup.core.support.model_state.changes import LARGE_ITEMS

BATCHES = list(zip(X.split(BATCH), Y.split(BATCH)))
METHODS = {"one view": (core.layup, lu.SGD()), "several views": (core.pd_asgd, lu.PDASGD())}
every_trainer = pytest.mark.parametrize("trainer", ["core", *ENGINES])
in_process = pytest.mark.parametrize("trainer", ["core", "virtual", "threads"])
one_or_several_views = pytest.mark.parametrize("views", METHODS)


def fit(trainer, model, loss, views="several views", **options):
    """Return the trained model. Evaluations do not call the loss."""
    function, method = METHODS[views]
    if trainer == "core":
        return core.train(model, loss, BATCHES, function)
    task = make_task(model, lambda model, batch: loss(model, batch) if model.training else 0.0, accuracy=lambda *_: 0.5)
    return train(task, method, engine=trainer, **{"evaluate_every": len(X)} | options).model


def with_attributes(**attributes):
    torch.manual_seed(0)
    model = mlp()
    vars(model).update(attributes)
    return model


class Config(dict):
    """A dict with attribute access that forbids changes through its own methods."""

    def __getattr__(self, name):
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None

    clear = update = copy = None


class History(list):
    def last(self):
        return self[-1]


@every_trainer
def test_subclasses_of_containers_keep_their_class(trainer):
    def use(model, batch):
        model.config["steps"] += 1
        model.history.append(model.history.last() + model.config.scale)
        return loss(model, batch)

    trained = fit(trainer, with_attributes(config=Config(scale=2, steps=0), history=History([0])), use)
    assert (type(trained.config), trained.config.steps) == (Config, STEPS)
    assert (type(trained.history), trained.history.last()) == (History, 2 * STEPS)


class Writer:
    def __init__(self):
        self.file = open(os.devnull, "w")
        self.lines = []

    def __del__(self):
        self.file.close()


class Client:
    def __reduce_ex__(self, protocol):
        raise ValueError("This client cannot be copied.")


@in_process
@one_or_several_views
def test_model_that_creates_what_cannot_be_copied_is_returned(views, trainer):
    def use(model, batch):
        if not hasattr(model, "writer"):
            model.writer, model.client = Writer(), Client()
            model.things = {"lock": threading.Lock(), "numbers": (number for number in itertools.count())}
        with model.things["lock"]:
            model.writer.lines.append(next(model.things["numbers"]))
        print("batch", file=model.writer.file)
        return loss(model, batch)

    trained = fit(trainer, with_attributes(), use, views)
    assert trained.writer.lines == list(range(STEPS))
    assert next(trained.things["numbers"]) == STEPS
    assert not trained.writer.file.closed


@every_trainer
@one_or_several_views
def test_tensors_with_unusual_strides_are_state_like_any_other(views, trainer):
    def use(model, batch):
        model.last = batch[0][:1, -1]
        model.total[:, -1] += 1
        return loss(model, batch)

    constants = {"empty": torch.from_numpy(np.array([], dtype=np.int64)), "wide": torch.ones(1).expand(3)}
    trained = fit(trainer, with_attributes(total=torch.zeros(1, 3), last=torch.zeros(2)[::2], **constants), use, views)
    assert (trained.last.item(), trained.total[0, -1].item()) == (X[-BATCH, -1].item(), STEPS)


# Changes in place


def add_to_item(value):
    value[0] += 1


def lower_minimum(members):
    lowest = min(members)
    members.remove(lowest)
    members.add(lowest - 1)


def get_first(value):
    return int(value[0])


# Name: how to create a value of some size, change it in place without changing that size, and count those changes.
KINDS = {
    "list": (lambda size: [0] * size, add_to_item, get_first),
    "deque": (lambda size: deque([0] * size), add_to_item, get_first),
    "dict": (lambda size: dict.fromkeys(range(size), 0), add_to_item, get_first),
    "set": (lambda size: set(range(size)), lower_minimum, lambda members: -min(members)),
    "nested": (lambda size: {"a": ([0] * size,)}, lambda v: add_to_item(v["a"][0]), lambda v: v["a"][0][0]),
    "object": (lambda size: SimpleNamespace(a=[0] * size), lambda v: add_to_item(v.a), lambda v: v.a[0]),
    "array": (lambda size: np.zeros(size * 30), add_to_item, get_first),
    "tensor": (lambda size: torch.zeros(size * 30), add_to_item, get_first),
    "data": (lambda size: torch.zeros(size * 30), lambda tensor: add_to_item(tensor.data), get_first),
}
SMALL, LARGE = 200, 2 * LARGE_ITEMS
assert 4 * 30 * LARGE > LARGE_BYTES


def fit_all_kinds(trainer, size, start, **options):
    """Change a value of each kind from a step on. Return their final counts, and what each backward pass has seen."""
    seen = []

    def count(model):
        return {name: read(getattr(model, f"_{name}")) for name, (_, _, read) in KINDS.items()}

    def use(model, batch):
        model.steps += 1
        if model.steps > start:
            for name, (_, change, _) in KINDS.items():
                change(getattr(model, f"_{name}"))
        value, expected = loss(model, batch), count(model)
        value.register_hook(lambda _: seen.append(count(model) == expected))
        return value

    values = {f"_{name}": create(size) for name, (create, _, _) in KINDS.items()}
    return count(fit(trainer, with_attributes(steps=0, **values), use, **options)), seen


@every_trainer
@pytest.mark.parametrize("size", [SMALL, pytest.param(LARGE, marks=pytest.mark.slow)])
def test_changes_that_start_late_are_kept(size, trainer):
    counts, _ = fit_all_kinds(trainer, size, start=9)
    assert counts == dict.fromkeys(KINDS, STEPS - 9)


@in_process
@pytest.mark.parametrize(("size", "start"), [(SMALL, 0), (SMALL, 5), pytest.param(LARGE, 0, marks=pytest.mark.slow)])
def test_backward_pass_sees_the_attributes_of_its_batch(size, start, trainer, tmp_path):
    options = {} if trainer == "core" else {"save": tmp_path / "run.pt", "save_every": 8 * BATCH}
    counts, seen = fit_all_kinds(trainer, size, start, **options)
    assert counts == dict.fromkeys(KINDS, STEPS - start)
    assert seen[-STEPS:] == [True] * STEPS


def test_backward_pass_that_waits_for_the_next_forward_pass_still_sees_its_batch():
    """Unlike the test above, this does not depend on the schedule."""

    def alternate(run):
        replica = run.replica()
        views = [run.view(replica, run.write) for _ in range(2)]

        def work():
            for first, second in itertools.batched(run.batches(0), 2, strict=True):
                losses = [views[0].forward(first), views[1].forward(second)]
                for view, value in zip(views, losses):
                    view.backward(value)

        return [work]

    def scale(model, batch):
        model.scale.fill_(model.scale.item() + 1)  # Autograd saves this tensor.
        cache = model.cache
        cache["batch"] = batch
        value = model.scale * loss(model, batch)
        value.register_hook(lambda _: seen.append(cache["batch"] is batch))
        return value

    seen = []
    assert core.train(with_attributes(scale=torch.zeros(()), cache={}), scale, BATCHES, alternate).scale == STEPS
    assert seen == [True] * STEPS


@in_process
def test_opaque_objects_follow_the_thread(trainer):
    def use(model, batch):
        model.drawn = [next(model.counter), next(model.iterator), model.rng.random()]
        model.numbers[0] += 1
        return loss(model, batch)

    values = {"counter": itertools.count(1), "iterator": iter(range(99)), "rng": random.Random(0)}
    model = with_attributes(numbers=array.array("i", [0]), **values)
    expected = train_plain(lambda: copy.deepcopy(model), use)
    trained = fit(trainer, model, use)
    assert (trained.drawn, trained.numbers) == (expected.drawn, expected.numbers)
    assert (next(trained.counter), next(trained.iterator)) == (STEPS + 1, STEPS)


@in_process
def test_forward_pass_reads_what_the_backward_pass_of_its_view_has_left(trainer):
    def use(model, batch):
        model.steps += 1
        views.append(model)
        seen.append(int(model.total))
        if model.steps == 2:
            has_left_first_view.set()
        forward_thread = threading.current_thread()

        def count(grad):
            # A change to the first view before the thread leaves it could come from either pass, so it is passed on.
            if trainer != "virtual" and threading.current_thread() is not forward_thread:
                assert has_left_first_view.wait(timeout=60)
            model.total.data.add_(grad)

        value = loss(model, batch)
        value.register_hook(count)
        return value

    has_left_first_view = threading.Event()
    views = []
    seen = []
    fit(trainer, with_attributes(steps=0, total=torch.zeros(())), use)
    views = views[-STEPS:]  # Trial passes come first.
    assert len(set(views)) == 4
    # An attribute that only backward passes change stays with each view, which counts its own earlier passes.
    assert seen[-STEPS:] == [views[:index].count(view) for index, view in enumerate(views)]


@in_process
def test_cached_view_of_a_weight_gets_gradients_in_every_view(trainer):
    def use(model, batch):
        if not hasattr(model, "cache"):
            model.cache = {"transposed": model[0].weight.T}
        value = model[1:](batch[0] @ model.cache["transposed"]).square().mean()
        is_own.append(torch.autograd.grad(value, model[0].weight, retain_graph=True, allow_unused=True)[0] is not None)
        return value

    is_own = []
    fit(trainer, with_attributes(), use)
    assert is_own[-STEPS:] == [True] * STEPS


@in_process
@pytest.mark.parametrize("is_lazy", [False, True])
def test_large_tensor_may_change_late_although_autograd_has_saved_it(is_lazy, trainer):
    def use(model, batch):
        model.steps += 1
        if not hasattr(model, "bank"):
            model.bank = torch.ones(LARGE_BYTES)
        if model.steps > 5:
            model.bank.data += 1
        factor = torch.ones((), requires_grad=True)
        expected = model.bank[0].item()
        factor.register_hook(lambda grad: seen.append(grad == expected))
        return loss(model, batch) + model.bank[0] * factor

    seen = []
    model = with_attributes(steps=0) if is_lazy else with_attributes(steps=0, bank=torch.ones(LARGE_BYTES))
    assert fit(trainer, model, use).bank[0] == STEPS - 4
    assert seen[-STEPS:] == [True] * STEPS


# References between attributes


@in_process
@one_or_several_views
@pytest.mark.parametrize("start", [0, 5])
def test_attributes_with_a_common_large_object_keep_it(start, views, trainer, tmp_path):
    def use(model, batch):
        model.steps += 1
        model.latest = model.config.schedule
        model.config.schedule["scale"] += model.steps > start
        model[0].table += model.steps > start
        assert model[0].schedule is model.latest is model.config.schedule
        assert model[0].table is model.config.table
        return loss(model, batch)

    model = with_attributes(steps=0, config=SimpleNamespace(table=np.zeros(LARGE_BYTES // 4), schedule={"scale": 0}))
    model[0].schedule, model[0].table = model.config.schedule, model.config.table
    is_saved = trainer == "virtual"
    options = {"save": tmp_path / "run.pt", "save_every": 8 * BATCH} if is_saved else {}
    trained = fit(trainer, model, use, views, **options)
    assert trained[0].schedule["scale"] == trained.config.schedule["scale"] == STEPS - start
    assert trained[0].table[0] == trained.config.table[0] == STEPS - start


@in_process
def test_what_a_pass_creates_refers_to_the_current_view(trainer):
    def use(model, batch):
        if not hasattr(model, "features"):
            model.features = features = {}
            model[0].register_forward_hook(lambda _, inputs, output: features.update(first=output))
            model[1].register_forward_hook(lambda _, inputs, output: setattr(model, "second", output))
            model.helper = SimpleNamespace(layer=model[2], rng=random.Random(0))
            model.weights = [model[0].weight] * 100
            model.total = torch.zeros(2)
            model.first_total = model.total[:1]
        model.total += 1
        value = loss(model, batch)
        assert model.features["first"].requires_grad
        assert model.second.requires_grad
        assert model.helper.layer is model[2]
        assert model.weights[-1] is model[0].weight
        assert model.first_total == model.total[0]
        return value

    trained = fit(trainer, with_attributes(), use)
    assert trained.helper.layer is trained[2]
    assert trained.weights[-1] is trained[0].weight


@one_or_several_views
def test_hooks_of_the_runtime_are_not_the_models_state(views):
    def constrain(model, batch):
        model[0].weight.data = model[0].weight.data.clamp(-1, 1)  # The runtime watches that with forward hooks.
        if not model[0]._forward_hooks:
            model[0].register_forward_hook(lambda *_: None)
        return loss(model, batch)

    trained = fit("virtual", with_attributes(), constrain, views)
    assert [len(module._forward_pre_hooks) for module in trained.modules()] == [0] * 6
    assert len(trained[0]._forward_hooks) == 1


# Cost


@in_process
def test_large_constants_are_neither_compared_nor_copied_for_each_batch(trainer, monkeypatch):
    sizes, values = [], []
    have_changed = snapshots.Items.have_changed

    def measure(items):
        sizes.append(len(items._items))
        return have_changed(items)

    def use(model, batch):
        model.steps += 1
        values.append((id(model.words), id(model.table)))
        return loss(model, batch)

    monkeypatch.setattr(snapshots.Items, "have_changed", measure)
    words = {f"word {index}" for index in range(LARGE)}
    trained = fit(trainer, with_attributes(steps=0, words=words, table=np.zeros(LARGE_BYTES)), use)
    assert (trained.steps, trained.words) == (STEPS, words)
    assert len(set(values[-STEPS:])) == 1
    assert max(sizes[-STEPS:]) < 1000


@in_process
@one_or_several_views
def test_log_of_arrays_is_not_copied(views, trainer):
    def use(model, batch):
        model.maps["attention"].append(np.ones(LARGE_BYTES // 2))
        return loss(model, batch)

    tracemalloc.start()
    try:
        trained = fit(trainer, with_attributes(maps={"attention": []}), use, views, evaluate_every=2 * BATCH)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert len(trained.maps["attention"]) == STEPS
    assert peak < 1.6 * sum(each.nbytes for each in trained.maps["attention"])


# Resuming


@pytest.mark.ci_cases("count-*", "*-virtual")
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("create", [itertools.count, lambda: iter(range(99))], ids=["count", "iterator"])
def test_iterator_that_a_checkpoint_cannot_hold_is_named(create, engine, tmp_path):
    def use(model, batch):
        next(model.steps)
        return loss(model, batch)

    task = make_task(lambda: with_attributes(steps=create(), unused=create()), use)
    with pytest.warns(UserWarning, match="the model's 'steps'"):
        train(task, engine=engine, save=tmp_path / "run.pt", save_every=8 * BATCH, evaluate_every=len(X))


def test_constant_opaque_objects_need_no_warning(tmp_path):
    values = {"counter": itertools.count(0.5, 2), "frozen": frozendict(mean=torch.ones(3)), "sentinel": object()}
    task = make_task(lambda: with_attributes(**values))
    train(task, lu.PDASGD(), save=tmp_path / "run.pt", save_every=8 * BATCH)
    assert repr(lu.resume(tmp_path / "run.pt", task=task).model.counter) == "count(0.5, 2)"


# Evaluation


class Recurrent(nn.Module):
    """An RNN that carries one hidden state per sample from batch to batch."""

    def __init__(self, accepts_fewer=True):
        super().__init__()
        self.cell = nn.RNNCell(6, 3)
        self.accepts_fewer = accepts_fewer
        self.hidden = None

    def forward(self, x):
        is_sliced = self.hidden is not None and self.accepts_fewer
        output = self.cell(x, self.hidden[: len(x)] if is_sliced else self.hidden)
        if self.training:
            self.hidden = output.detach()
        return output


@pytest.mark.parametrize("engine", ENGINES)
def test_model_with_state_is_scored_at_the_training_batch_size(engine, monkeypatch):
    monkeypatch.setattr("minilayup.trainer.validation.enlarge_eval_batch", lambda task, model, size: 64)
    test = X[:1].expand(19, -1), Y[:1].expand(19)  # Equal samples, so that their order does not matter.
    result = train(lu.Task(Recurrent, (X, Y), test, loss), engine=engine, evaluate_every=len(X))
    batches = list(zip(*(tensor.split(BATCH) for tensor in test)))
    expected = sum(len(batch[1]) * loss(result.model.eval(), batch).item() for batch in batches) / 19
    assert result.score == pytest.approx(expected)


def test_last_test_batch_is_left_out_only_if_a_model_with_state_rejects_it():
    test = X[:1].expand(19, -1), Y[:1].expand(19)
    with pytest.warns(UserWarning, match="leave out the last 3 test samples"):
        result = train(lu.Task(lambda: Recurrent(accepts_fewer=False), (X, Y), test, loss), evaluate_every=len(X))
    assert result.score == pytest.approx(loss(result.model.eval(), (test[0][:BATCH], test[1][:BATCH])).item())


@pytest.mark.parametrize("metric", [lambda y: y.std(0).sum(), lambda y: y.squeeze(0)[:, 0].sum()], ids=["NaN", "error"])
def test_model_with_state_is_scored_on_all_samples_if_it_needs_several_per_batch(metric):
    def use(model, batch):
        model.features = model(batch[0])
        sizes.append(len(batch[0]))
        return metric(model.features)

    sizes = []
    assert np.isfinite(train(lu.Task(mlp, (X, Y), (X[:17], Y[:17]), use), evaluate_every=len(X)).score)
    assert sizes[-2:] == [9, 8]


# Activation checkpointing


@reentrant_or_not
@pytest.mark.parametrize("method", [lu.LayUp(2), lu.PDASGD()], ids=str)
@pytest.mark.parametrize(
    "late", [{"calls": range(8, 99)}, {"rate": lambda call: 0.5 * (call >= 8)}], ids=["checkpointing", "dropout"]
)
def test_late_checkpointing_of_dropout_is_an_error_on_threads(late, method, use_reentrant):
    recorder = MaskRecorder(loss, use_reentrant, **late)
    with pytest.raises(RuntimeError, match=r"Activation checkpointing .* preserve_rng_state=False"):
        train(make_task(loss=recorder), method, engine="threads", evaluate_every=len(X))
    assert recorder.count_pairs()[1] == 0


@pytest.mark.parametrize(("method", "engine"), [(lu.LayUp(2), "virtual"), (lu.SGD(), "threads")], ids=str)
def test_late_checkpointing_is_right_if_threads_do_not_overlap(method, engine):
    recorder = MaskRecorder(loss, use_reentrant=False, calls=range(8, 99))
    train(make_task(loss=recorder), method, engine=engine, evaluate_every=len(X))
    right, wrong = recorder.count_pairs()
    assert (right > 0, wrong) == (True, 0)


@pytest.mark.slow
def test_late_checkpointing_needs_one_thread_per_process():
    def late_loss(model, batch):
        model.steps += 1
        return MaskRecorder(loss, use_reentrant=False, calls=range(model.steps > 3))(model, batch)

    task = make_task(lambda: with_attributes(steps=0), late_loss)
    assert train(task, lu.LayUp(2), engine="processes", evaluate_every=len(X)).samples == len(X)
    with pytest.raises(RuntimeError, match="Activation checkpointing"):
        train(task, lu.PDASGD(), engine="processes", evaluate_every=len(X))


def test_checkpointing_without_dropout_still_overlaps_with_a_random_dataset():
    class Augmented(torch.utils.data.Dataset):
        def __len__(self):
            return len(X)

        def __getitem__(self, index):
            return X[index] + 0 * torch.rand(()), Y[index]

    recorder = MaskRecorder(loss, use_reentrant=False, rate=lambda call: 0.0)
    result = train(lu.Task(mlp, Augmented(), (X, Y), recorder), lu.SyncSGD(2), engine="threads")
    assert_same(result.model, train(method=lu.SyncSGD(2)).model, atol=1e-6)
