"""The result, each evaluation and each checkpoint have the model state of the lowest surviving worker."""

import copy
import itertools
import multiprocessing
import os
import signal
import threading

import pytest
import torch
from common import slow_case
from recipes import BATCH, ENGINES, STEPS, X, assert_same, loss, make_task, train, train_plain
from stateful import FUNCTIONS, Quantizer, Stateful, attribute, create_model, describe, log, replay
from torch import nn

import minilayup as lu
from minilayup import core
from minilayup.runtime.model_state import tracking
from minilayup.trainer.checkpoint.file import read, write

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

BATCHES = X.split(BATCH)
every_function = pytest.mark.parametrize("function", FUNCTIONS, ids=lambda function: function.__name__)


def create_all():
    return create_model(*FUNCTIONS)


def remember_batch(self, mean):
    self.log.append(next(index for index, x in enumerate(BATCHES) if torch.equal(x.mean(0), mean.cpu())))
    return 0.0


def create_remembering():
    return create_model(remember_batch, *FUNCTIONS)


def assert_has_state_of_its_batches(model):
    assert describe(model) == replay([remember_batch, *FUNCTIONS], [BATCHES[index] for index in model[0].log])


@every_function
def test_one_worker_matches_plain_pytorch(function):
    result = train(make_task(lambda: create_model(function)), evaluate_every=len(X))
    expected = train_plain(lambda: create_model(function))
    assert describe(result.model) == describe(expected)
    assert_same(result.model, expected)
    assert torch.equal(result.model.eval()(X), expected.eval()(X))
    assert result.score == pytest.approx(loss(expected, make_task().test.batch(torch.arange(16))).item())


@pytest.mark.parametrize("engine", ENGINES)
def test_checkpoints_change_nothing(engine, tmp_path):
    task, path = make_task(create_all), tmp_path / "run.pt"
    expected = train_plain(create_all)
    train(task, samples=7 * BATCH, engine=engine, save=path, save_every=4 * BATCH, evaluate_every=len(X))
    assert describe(lu.resume(path, task=task).model) == replay(FUNCTIONS, BATCHES[:7])
    result = lu.resume(path, task=task, samples=len(X), progress=False)
    assert describe(result.model) == describe(expected)
    assert_same(result.model, expected)

    assert describe(lu.resume(result.save(path), task=task).model) == describe(expected)
    torch.testing.assert_close(lu.load_state_dict(path), expected.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("engine", ENGINES)
def test_each_evaluation_has_the_current_state(engine):
    models = {}
    options = {"engine": engine, "evaluate_every": 3 * BATCH}
    train(make_task(create_all), on_evaluation=lambda point, model: models.update({point.updates: model}), **options)
    assert list(models) == [0, 3, 6, 9, 12]
    for steps, model in models.items():
        if steps:
            assert describe(model) == replay(FUNCTIONS, BATCHES[:steps])


@pytest.mark.parametrize("engine", ENGINES)
def test_synchronous_workers_leave_the_state_of_worker_0(engine, tmp_path):
    options = {"engine": engine, "save": tmp_path / "run.pt", "save_every": 4 * BATCH, "evaluate_every": len(X)}
    result = train(make_task(create_all), lu.SyncSGD(2), **options)
    assert describe(result.model) == replay(FUNCTIONS, BATCHES[::2])


@pytest.mark.parametrize("engine", ENGINES)
def test_asynchronous_workers_leave_the_state_of_one_worker(engine):
    models = []
    options = {"engine": engine, "evaluate_every": 4 * BATCH, "on_evaluation": lambda _, model: models.append(model)}
    result = train(make_task(create_remembering), lu.LayUp(2), **options)
    assert_has_state_of_its_batches(result.model)
    # A pass in flight has changed the replica's buffers, but must not show in the attributes.
    assert [{layer.steps for layer in model[:-3]} for model in models] == [{len(model[0].log)} for model in models]
    if engine == "virtual":
        assert result.model[0].log[0] == 0
        assert 0 < len(result.model[0].log) < STEPS


def test_hogwild_has_the_attributes_of_worker_0():
    result = train(make_task(lambda: create_model(remember_batch, attribute)), lu.Hogwild(3), slow={0: 3.0})
    own = sorted({event.batch for event in result.trace.events() if event.worker == 0})
    assert result.model[0].log == own
    assert describe(result.model) == replay([remember_batch, attribute], [BATCHES[index] for index in own])


@pytest.mark.ci_cases("live-*", "stashed-virtual")
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("method", [lu.PDASGD(), lu.PDASGD(weights="stashed")], ids=["live", "stashed"])
def test_forward_thread_takes_its_state_from_view_to_view(method, engine, tmp_path):
    options = {"engine": engine, "save": tmp_path / "run.pt", "save_every": 7 * BATCH, "evaluate_every": 5 * BATCH}
    assert describe(train(make_task(create_all), method, **options).model) == replay(FUNCTIONS, BATCHES)


@pytest.mark.parametrize("engine", ["virtual", "threads"])
def test_each_of_several_forward_threads_has_its_own_state(engine):
    result = train(make_task(lambda: create_model(remember_batch, attribute, log)), lu.PDASGD(2, 2), engine=engine)
    inputs = [BATCHES[index] for index in result.model[0].log]
    assert describe(result.model) == replay([remember_batch, attribute, log], inputs)


@pytest.mark.parametrize("method", [lu.Pipeline(2), lu.BLL(2)], ids=str)
def test_each_block_contributes_its_state(method):
    def create():
        return nn.Sequential(nn.Linear(6, 6), Stateful(log), nn.Linear(6, 6), Stateful(log), nn.Linear(6, 3))

    model = train(make_task(create), method).model
    assert [(layer.steps, len(layer.log)) for layer in (model[1], model[3])] == [(STEPS, 20 * STEPS)] * 2


def test_function_of_the_core_averages_with_the_state():
    steps = []

    def method(run):
        (worker,) = core.layup(run)
        return [lambda: (worker(), steps.append(run.average()[0].steps))]

    train(make_task(lambda: create_model(attribute)), lu.FromCore(method))
    assert steps == [STEPS]


@pytest.mark.parametrize(("method", "is_exact"), [(lu.SGD(), True), (lu.PDASGD(), False)], ids=str)
def test_state_that_the_backward_pass_changes_is_kept(method, is_exact):
    def count_backward(model, batch):
        value = loss(model, batch)
        if value.requires_grad:
            value.register_hook(lambda _: setattr(model, "count", getattr(model, "count", 0) + 1))
        return value

    count = train(make_task(lambda: create_model(attribute), count_backward), method).model.count
    assert count == (STEPS if is_exact else STEPS // 4)  # Each of PD-ASGD's four views counts its own passes.


# What an evaluation must not see or change


class Toggled(nn.Sequential):
    """A model that its loss switches to another mode for a moment, and that collects terms for that loss."""

    def __init__(self):
        super().__init__(nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, 3))
        self.is_teacher, self.terms = False, []

    def forward(self, x):
        for layer in self:
            self.terms.append(x.square().mean())
            x = layer(x)
        return x


def toggle(model, batch, wait=lambda: None):
    model.is_teacher = True
    value = loss(model, batch)
    wait()
    value = value + sum(model.terms)
    model.is_teacher, model.terms = False, []
    return value


def observe_in(seen):
    """Return a metric that records the state of the model that it receives."""
    return lambda model, batch: seen.append((model.is_teacher, len(model.terms))) or 0.5


@pytest.mark.parametrize("method", [lu.LayUp(3), lu.Hogwild(3), lu.PDASGD()], ids=str)
def test_evaluation_does_not_see_a_forward_pass_in_flight(method):
    seen = []
    train(make_task(Toggled, toggle, accuracy=observe_in(seen)), method, evaluate_every=BATCH)
    assert len(seen) > 8
    assert set(seen) == {(False, 0)}


def test_evaluation_waits_for_a_forward_pass_on_the_real_clock(monkeypatch):
    is_read, is_inside = threading.Event(), threading.Event()
    read_state = tracking.ResumableThreadState.read
    passes = itertools.count()

    def observe(state):
        if is_inside.is_set():
            is_read.set()
        return read_state(state)

    def wait():
        if threading.current_thread().name.endswith("-0"):
            if next(passes) == 1:  # Only the first pass leaves the state in `saved` as well.
                is_inside.set()
                assert is_read.wait(60)
        elif threading.current_thread() is not threading.main_thread():
            assert is_inside.wait(60)

    monkeypatch.setattr(tracking.ResumableThreadState, "read", observe)
    seen = []
    task = make_task(Toggled, lambda model, batch: toggle(model, batch, wait), accuracy=observe_in(seen))
    train(task, lu.LayUp(2), engine="threads", evaluate_every=3 * BATCH)
    assert set(seen) == {(False, 0)}


@pytest.mark.parametrize("engine", ENGINES)
def test_evaluations_and_callbacks_do_not_change_the_state(engine):
    def spoil(point, model):
        model.train()(X)

    result = train(make_task(create_all), engine=engine, evaluate_every=3 * BATCH, on_evaluation=spoil)
    assert describe(result.model) == replay(FUNCTIONS, BATCHES)


def test_stored_activations_and_other_leftovers_do_not_cost_the_model(tmp_path):
    def leave_things(model, batch):
        model.attention = [model[0](batch[0]).softmax(-1)]
        model.posterior = torch.distributions.Normal(model.attention[0], 1)
        model.sparse = torch.eye(3).to_sparse()
        torch.vmap(lambda row: setattr(model, "row", row) or row)(batch[0])
        if not hasattr(model, "file"):
            model.file = files.pop()
        return loss(model, batch)

    with open(tmp_path / "log", "w") as file:
        files = [file] * 100
        result = train(make_task(loss=leave_things), save=tmp_path / "run.pt", save_every=7 * BATCH)
    assert_same(result.model, train_plain())
    assert torch.equal(result.model.posterior.loc, copy.deepcopy(result.model.attention)[0])


def test_cached_view_of_the_weights_keeps_following_them(tmp_path):
    def use_view(model, batch):
        if getattr(model, "transposed", None) is None:
            model.transposed = model[0].weight.detach().T
        return loss(model, (batch[0] + model.transposed.sum(1), batch[1]))

    result = train(make_task(loss=use_view), save=tmp_path / "run.pt", save_every=4 * BATCH)
    assert_same(result.model, train_plain(loss=use_view))


def test_large_tensor_that_starts_to_change_late_follows_the_forward_thread():
    def create():
        model = create_model(attribute)
        model.table = torch.zeros(10_000)
        return model

    def count_late(model, batch):
        if model.training and model[0].steps >= 9:
            model.table += 1
        return loss(model, batch)

    assert train(make_task(create, count_late), lu.PDASGD(), evaluate_every=len(X)).model.table[0] == STEPS - 9


# Buffers


@pytest.mark.parametrize("engine", ENGINES)
def test_only_the_statistics_of_normalization_layers_are_averaged(engine):
    model = train(make_task(Quantizer), lu.SyncSGD(2), engine=engine).model
    assert torch.equal(model.running_mean, BATCHES[0])
    torch.testing.assert_close(model.norm.running_mean, X[-2 * BATCH :].mean(0))


# Size


def test_unchanged_state_is_not_stored_and_may_be_set_anew(tmp_path):
    def create(setting):
        model = create_model(attribute)
        model.setting = setting
        model.cache = {"data": torch.full((100_000,), torch.nan), "rows": list(X), "hits": 0}
        return model

    def count_hits(model, batch):
        model.cache["hits"] += model.training
        return loss(model, batch)

    path = tmp_path / "run.pt"
    train(make_task(lambda: create("old"), count_hits), save=path)
    assert [list(stack.shape) for stack in read(path)["model_states"][0]["0 0"]["tensors"]] == [[1, 6]]
    model = lu.resume(path, task=make_task(lambda: create("new"), count_hits)).model
    assert (model.setting, model.cache["hits"]) == ("new", STEPS)


@pytest.mark.parametrize("engine", ["virtual", "threads"])
def test_evaluations_share_the_items_of_a_log(engine):
    logs = []
    options = {"engine": engine, "evaluate_every": 4 * BATCH, "on_evaluation": lambda _, m: logs.append(m[0].log)}
    train(make_task(lambda: create_model(log)), **options)
    assert list(map(len, logs)) == [0, 80, 160, 240]
    assert all(first is second for first, second in zip(logs[2][80:], logs[3][80:]))


@pytest.mark.slow
def test_worker_process_sends_each_item_of_a_log_once_for_the_evaluations(monkeypatch):
    sizes = []
    apply_record = tracking.apply_record

    def measure(record, *arguments):
        sizes.append(sum(len(stack) for stack in record["tensors"] if stack.dim() == 1))
        apply_record(record, *arguments)

    monkeypatch.setattr(tracking, "apply_record", measure)
    train(make_task(lambda: create_model(log)), engine="processes", evaluate_every=4 * BATCH)
    assert sizes == [80, 80, 80, 240]


@pytest.mark.ci_cases("12000")
@pytest.mark.parametrize("count", [12_000, slow_case(1_200_000)])
def test_long_log_trains_and_saves(count, tmp_path):
    def log_many(self, mean):
        self.log += torch.arange(len(self.log), len(self.log) + count // STEPS).unbind()
        return 0.0

    task = make_task(lambda: create_model(log_many))
    train(task, save=tmp_path / "run.pt")
    assert torch.equal(torch.stack(lu.resume(tmp_path / "run.pt", task=task).model[0].log), torch.arange(count))


def test_change_that_a_checkpoint_cannot_hold_is_named(tmp_path):
    def create_late(self, mean):
        if self.steps == 3:
            self.lock = threading.Lock()
        return 0.0

    task = make_task(lambda: create_model(create_late))
    assert not train(task, save=tmp_path / "run.pt").model[0].lock.locked()
    with pytest.warns(UserWarning, match="'0.lock'"):
        assert lu.resume(tmp_path / "run.pt", task=task).model[0].steps == STEPS


# Several processes


def exit_worker_0(self, mean):
    name = multiprocessing.current_process().name
    self.rank = os.environ.get("RANK") or name[-1]
    if os.environ.get("DIES") and self.rank == "0" and threading.current_thread() is not threading.main_thread():
        if self.steps == 2:
            os.kill(os.getpid(), signal.SIGKILL)
    return 0.0


@pytest.mark.slow
def test_lost_worker_leaves_the_state_to_the_next_and_resumes_from_it(tmp_path, monkeypatch):
    task, path = make_task(lambda: create_model(exit_worker_0)), tmp_path / "run.pt"
    monkeypatch.setenv("DIES", "1")
    result = train(task, lu.LayUp(2, probability=0.0), samples=2000 * BATCH, engine="processes", save=path)
    assert list(result.lost_workers) == [0]
    assert result.model[0].rank == "1"
    assert result.model[0].steps == result.updates - 1

    monkeypatch.delenv("DIES")
    resumed = lu.resume(path, task=task, samples=2010 * BATCH, progress=False)
    assert resumed.model[0].steps >= result.model[0].steps


def train_rank(method, path):
    task = make_task(create_remembering)
    options = {"engine": "torchrun", "save": path, "save_every": 4 * BATCH, "evaluate_every": 4 * BATCH}
    model = train(task, method, **options).model
    assert_has_state_of_its_batches(model)
    return model[0].log


@pytest.mark.slow
@pytest.mark.ci_cases("LayUp*")
@pytest.mark.parametrize("method", [lu.SyncSGD(2), lu.LayUp(2)], ids=str)
def test_all_ranks_return_the_state_of_rank_0(method, tmp_path):
    first, second = lu.launch(train_rank, 2, method, tmp_path / "run.pt")
    assert first == second == lu.resume(tmp_path / "run.pt", task=make_task(create_remembering)).model[0].log
    assert set(first) <= set(range(0, STEPS, 2))


def count_steps_on_rank(path, samples):
    task = make_task(lambda: create_model(attribute))
    result = train(task, lu.LayUp(2, probability=0.0), samples=samples, engine="torchrun", save=path, resume=True)
    return result.model[0].steps


@pytest.mark.slow
def test_rejoining_rank_0_starts_from_the_state_of_the_survivor(tmp_path):
    path = tmp_path / "run.pt"
    lu.launch(count_steps_on_rank, 2, path, 40 * BATCH)
    state = read(path)
    survivor = state["ranks"]["1"]
    survivor["model_states"] = {1: {"0 0": {"changes": '[["set", ["0", "steps"], 1001]]', "tensors": [], "flags": []}}}
    write(path, {**state, **survivor, "ranks": {"1": survivor}, "lost": {0: "failed"}})
    assert all(steps > 1000 for steps in lu.launch(count_steps_on_rank, 2, path, 60 * BATCH))
