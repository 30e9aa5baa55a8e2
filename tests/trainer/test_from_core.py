"""A function of the core means the same in `lu.FromCore` as in `core.train`, or fails with the replacement."""

import warnings
from functools import partial
from pathlib import Path

import pytest
import torch

import minilayup as lu
from minilayup import core
from minilayup.experiments.footprint import footprint
from tests.experiments.helpers import compare, toy_task
from tests.loops.common import assert_same_weights

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

RESTART = "local variables of its threads are reset"
OPTIONS = {"samples": 192, "batch_size": 8, "engine": "virtual", "progress": False, "shuffle": False}
TWINS = {
    "sync_sgd": (lu.FromCore(core.sync_sgd, 3), lu.SyncSGD(3)),
    "hogwild": (lu.FromCore(core.hogwild, 3), lu.Hogwild(3)),
    "pd_asgd": (lu.FromCore(partial(core.pd_asgd, forward=2, backward=3)), lu.PDASGD(2, 3)),
    "layup": (lu.FromCore(core.layup, 3), lu.LayUp(3, probability=1.0)),
}


def train(method, **options):
    return lu.train(toy_task(), method, **OPTIONS | {"evaluate_every": 64} | options)


def assert_same_run(name, **options):
    ours, theirs = (train(method, **options) for method in TWINS[name])
    assert_same_weights(ours.model, theirs.model)
    assert ours.points[1:] == theirs.points[1:]
    assert ours.trace.events() == theirs.trace.events()
    assert (ours.seconds, ours.updates, ours.bytes_put) == (theirs.seconds, theirs.updates, theirs.bytes_put)
    return ours


@pytest.mark.sampled
@pytest.mark.parametrize("name", TWINS)
@pytest.mark.parametrize(
    "options",
    [
        {"slow": {1: 4.0}, "optimizer": lu.rules.SGD(momentum=0.9)},
        {"optimizer": torch.optim.AdamW, "scheduler": torch.optim.lr_scheduler.CosineAnnealingLR},
        {"max_layer_grad_norm": 0.05, "autocast": "float16"},
    ],
)
def test_core_methods_equal_their_classes(name, options):
    assert assert_same_run(name, **options).samples == 192


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("sync_sgd", {"link": lu.Link(latency=0.1)}),
        ("sync_sgd", {"max_grad_norm": 0.05}),
        ("hogwild", {"max_grad_norm": 0.05}),
        ("pd_asgd", {"slow": {"backward": 3.0}}),
        ("layup", {"link": lu.Link(latency=0.1)}),
    ],
)
def test_options_take_effect(name, options):
    assert assert_same_run(name, **options).points[-1] != train(TWINS[name][0]).points[-1]


def each_batch(run, action, on_layer=None):
    replicas = [run.replica(i) for i in range(run.workers)]

    def worker(i):
        view = run.view(replicas[i], partial(on_layer, run) if on_layer else run.write)
        for batch in run.batches(i):
            action(run, view, batch)

    return [partial(worker, i) for i in range(run.workers)]


def step(run, view, batch):
    view.backward(view.forward(batch))


def sign_update(run, view, layer, grads):
    for tensor, grad in zip(layer.tensors, grads):
        tensor.add_(grad.sign(), alpha=-run.lr * run.momentum)


def two_passes(run, view, batch):
    inputs, labels = batch
    step(run, view, (inputs.flip(1).to(run.devices[0]), labels))
    step(run, view, batch)


def read_the_run(run, view, batch):
    step(run, view, batch)
    with torch.no_grad():
        change = run.loss(run.average(), batch) - run.loss(run.model, batch)
        view.layers[-1].tensors[0].mul_(1 + change / (run.started + run.seed))


def local_sgd(run):
    replicas = [run.replica(i) for i in range(run.workers)]
    _, head = replicas[0].layers  # Only the task's model has exactly two.

    def worker(i):
        view = run.view(replicas[i], run.write)
        for batch in run.rounds(i):
            step(run, view, batch)
            means = run.all_reduce(i, (layer.flat for layer in view.layers))
            view.layers[head.index].flat.copy_(means[head.index])

    return [partial(worker, i) for i in range(run.workers)]


def reduce_integers_and_none(run):
    replicas = [run.replica(i) for i in range(run.workers)]

    def worker(i):
        view = run.view(replicas[i], run.write)
        for batch in run.rounds(i):
            step(run, view, batch)
            ones = torch.ones(1, device=run.device(i))
            count, unused, half = run.all_reduce(i, [3 * ones.long(), None, ones] if i else [None] * 3)
            assert (count.item(), unused, half.item(), half.device) == (1.5, None, 0.5, ones.device)

    return [partial(worker, i) for i in range(run.workers)]


def with_loader_thread(run):
    view = run.view(run.replica(), run.write)
    queue = run.queue()

    def load():
        for batch in run.batches(0):
            queue.put(batch)
        queue.close()

    return [lambda: [step(run, view, batch) for batch in queue], load]


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["virtual", "threads", "processes"])
@pytest.mark.parametrize(
    ("function", "workers"),
    [
        (partial(each_batch, action=step, on_layer=sign_update), 1),
        (partial(each_batch, action=two_passes), 1),
        (partial(each_batch, action=read_the_run), 1),
        (with_loader_thread, 1),
        (local_sgd, 2),
        (reduce_integers_and_none, 2),
        (lambda run: core.sync_sgd(run), 2),
    ],
)
def test_function_trains_as_in_the_core(function, workers, engine):
    task = toy_task()
    model = train(lu.SGD(), samples=8, lr=0).model
    batches = [task.train.batch(indices) for indices in torch.arange(64).split(8)]
    expected = core.train(model, task.loss, batches, function, workers=workers, lr=0.1, momentum=0.5)
    result = train(lu.FromCore(function, workers), samples=64, optimizer=lu.rules.SGD(0.1, 0.5), engine=engine)
    assert_same_weights(result.model, expected, atol=1e-7)
    assert result.samples == 64


def test_every_attribute_of_the_core_exists_or_names_a_replacement():
    names = [name for name in dir(core.Run(torch.nn.PReLU(), print, [], 1, [], 0, 0, 0, None)) if name[0] != "_"]
    messages = {}

    def read(run, view, batch):
        for name in names:
            try:
                getattr(run, name)
            except lu.ArgumentError as error:
                messages[name] = str(error)
        step(run, view, batch)

    train(lu.FromCore(partial(each_batch, action=read)), samples=8, optimizer=torch.optim.Adam)
    expected = {"data": "run.batches", "on_batch": "on_evaluation=", "threads": "run.queue", "momentum": "rules.SGD"}
    assert messages.keys() == expected.keys()
    assert all(expected[name] in message for name, message in messages.items())


@pytest.mark.parametrize(
    ("action", "message"),
    [
        (lambda run, view, batch: setattr(run, "lr", 0.01), "run.lr .*schedule="),
        (lambda run, view, batch: run.write(None, view.layers[0], []), "view that computed"),
        (lambda run, view, batch: run.step(view, {}), "view that computed"),
        (lambda run, view, batch: run.draw_peer(0, 2), "probability=2"),
        (lambda run, view, batch: run.view(view.replica, run.write, weights="old"), "weights='old'"),
    ],
)
def test_unsupported_use_is_explained(action, message):
    with pytest.raises((lu.ArgumentError, lu.ProgramError), match=message):
        train(lu.FromCore(partial(each_batch, action=action)))


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["virtual", "processes"])
def test_unused_optimizer_gets_a_warning(engine):
    options = {"optimizer": lu.rules.SGD(momentum=0.5, weight_decay=0.1), "engine": engine}
    train(lu.FromCore(core.layup, 2), **options)
    with pytest.warns(UserWarning, match="optimizer= was not applied"):
        train(lu.FromCore(partial(each_batch, action=step, on_layer=sign_update), 2), **options)


def plain_update(run, view, layer, grads):
    for tensor, grad in zip(layer.tensors, grads):
        tensor.add_(grad, alpha=-run.lr)


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["virtual", "processes"])
@pytest.mark.parametrize(
    "options",
    [
        {"rule": lu.rules.SGD(momentum=0.5)},
        {"scheduler": lambda optimizer, steps: torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, steps)},
    ],
)
def test_unused_momentum_gets_a_warning(options, engine):
    method = lu.FromCore(partial(each_batch, action=step, on_layer=plain_update), 2)
    train(method, lr=0.1)
    with pytest.warns(UserWarning, match="optimizer= was not applied.*run.momentum"):
        train(method, engine=engine, **options)


def test_setup_has_the_loss_and_names_replacements():
    losses = set()
    batch = toy_task().train.batch(torch.arange(8))
    train(lu.FromCore(lambda run: losses.add(run.loss(run.model, batch).item()) or core.hogwild(run)))
    assert len(losses) == 1
    with pytest.raises(AttributeError, match=r"run\.batches"):
        train(lu.FromCore(lambda run: 1 / len(run.data)))
    with pytest.raises(AttributeError, match="inside a thread"):
        train(lu.FromCore(lambda run: run.memory))


def test_example_of_the_manual_averages_across_checkpoints(tmp_path):
    page = (Path(__file__).parents[2] / "docs/writing-a-method.md").read_text("utf-8")
    namespace = {}
    exec(page.partition("```python")[2].partition("task = ")[0], namespace)
    method = lu.FromCore(namespace["local_sgd"], 2)
    with pytest.warns(UserWarning, match=RESTART):
        assert train(method, save=tmp_path / "run.pt", save_every=48).bytes_put == train(method).bytes_put > 0


def test_learning_rate_follows_the_schedule():
    rates = []
    function = partial(each_batch, action=lambda run, *rest: (step(run, *rest), rates.append(run.lr)))
    train(lu.FromCore(function), samples=24, lr=1.0, schedule=lambda samples: 8 / (8 + samples))
    assert rates == [1, 1 / 2, 1 / 3]


def elastic(run, make_counter=torch.tensor):
    replicas = [run.replica(i) for i in range(run.workers)]
    run.center = [layer.flat.clone() for layer in replicas[0].layers]
    counts = make_counter([0] * run.workers)

    def worker(i):
        view = run.view(replicas[i], run.write)
        for batch in run.batches(i):
            step(run, view, batch)
            counts[i] += 1
            for layer, center in zip(view.layers, run.center):
                layer.flat.copy_(center.lerp_(layer.flat, 1 / int(counts[i])))

    return [partial(worker, i) for i in range(run.workers)]


def test_tensors_survive_a_checkpoint(tmp_path):
    path = tmp_path / "run.pt"
    train(lu.FromCore(elastic), samples=96, save=path)
    with pytest.warns(UserWarning, match=RESTART):
        resumed = lu.resume(path, task=toy_task(), method=lu.FromCore(elastic), samples=192, progress=False)
        continued = train(lu.FromCore(elastic), save=path, resume=True)
    assert_same_weights(resumed.model, train(lu.FromCore(elastic)).model)
    assert_same_weights(resumed.model, continued.model)


def warm_up_by_counting(run):
    view = run.view(run.replica(), lambda view, layer, grads: None)

    def worker():
        for count, batch in enumerate(run.batches(0), start=1):
            step(run, view, batch)
            view.layers[0].flat.add_(1 / count)

    return [worker]


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["virtual", "threads", "processes"])
def test_first_restart_of_a_users_function_gets_one_warning(engine, tmp_path):
    method = lu.FromCore(warm_up_by_counting)
    with pytest.warns(UserWarning, match=RESTART) as caught:
        warnings.simplefilter("always", UserWarning)
        restarted = train(method, engine=engine, save=tmp_path / "run.pt", save_every=64)
    assert [warning.filename for warning in caught] == [__file__]
    uninterrupted = train(method, save=tmp_path / "uninterrupted.pt", save_every=192)
    assert not torch.equal(restarted.model[1].bias, uninterrupted.model[1].bias)


def test_resuming_restarts_the_threads_but_reading_does_not(tmp_path):
    method = lu.FromCore(warm_up_by_counting)
    train(method, save=tmp_path / "run.pt")
    resume = partial(lu.resume, tmp_path / "run.pt", task=toy_task(), method=method, progress=False)
    assert resume().samples == 192
    with pytest.warns(UserWarning, match=RESTART):
        resume(samples=200)


@pytest.mark.sampled
@pytest.mark.parametrize("name", TWINS)
def test_core_methods_restart_without_a_warning(name, tmp_path):
    with pytest.warns(UserWarning, match="does not continue"):  # Both twins save to this path.
        assert_same_run(name, save=tmp_path / "run.pt", save_every=48)


@pytest.mark.sampled
@pytest.mark.parametrize("options", [{"engine": "processes"}, {"save_every": 96}])
def test_python_counters_get_a_warning_where_they_are_lost(options, tmp_path):
    warnings.filterwarnings("ignore", f".*{RESTART}")
    method = lu.FromCore(partial(elastic, make_counter=list), 2)
    train(method)
    for quiet in (lu.FromCore(elastic, 2), lu.FromCore(core.pd_asgd), lu.FromCore(core.layup, 2)):
        train(quiet, save=tmp_path / f"{quiet.name}.pt", **options)
    with pytest.warns(UserWarning, match="Python number"):
        train(method, save=tmp_path / "run.pt", **options)


def test_direct_access_gets_a_warning_about_the_link():
    with pytest.warns(UserWarning, match="link= had no effect.*run.transfer"):
        train(lu.FromCore(elastic, 2), link=lu.Link(latency=1.0))


@pytest.mark.slow
def test_experiments_accept_the_wrapper():
    methods = [lu.DDP(2), lu.FromCore(local_sgd, 2), lu.FromCore(partial(core.layup, probability=0.5), 2)]
    results = compare(methods, slow={1: 4.0}, samples=320).results
    assert list(results) == ["DDP()", "local_sgd(workers=2)", "layup(workers=2, probability=0.5)"]
    ddp, local, layup = (runs[0].seconds for runs in results.values())
    assert 2 * layup < min(ddp, local)
    assert footprint(toy_task(), methods[1], batch_size=8, samples=32).gradients > 0


@pytest.mark.parametrize("call", [train, compare, lambda function: compare([function])])
def test_bare_function_names_the_wrapper(call):
    with pytest.raises(lu.ArgumentError, match="FromCore"):
        call(partial(core.layup, probability=0.5))


@pytest.mark.parametrize("function", [lu.LayUp, lu.LayUp(), lambda run: None, lambda run: [print]])
def test_invalid_function_is_rejected(function):
    with pytest.raises(lu.ArgumentError, match="function"):
        train(lu.FromCore(function))
