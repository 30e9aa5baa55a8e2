"""Runs with ``cuda_graphs=True`` train what eager runs train, on every engine."""

import gc
from contextlib import nullcontext
from functools import partial
from importlib import import_module

import pytest
import torch
from gpus import (
    IS_SIMULATED,
    LEARNING,
    METHODS,
    MULTIPROCESS_METHODS,
    ONE_GPU,
    OPTIONS,
    flatten_state,
    gpu,
    limit_devices,
    placements,
    simulated_only,
    skip_unsupported_ddp,
    small_task,
)
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset, default_collate

import minilayup as lu
from minilayup.runtime.gpu.graphs import CapturedPasses
from minilayup.trainer.config.devices import select_devices

pytestmark = pytest.mark.usefixtures("no_tf32")
SUPPORTED = [method for method in METHODS if not isinstance(method, (lu.LPPSGD, lu.FeedbackAlignment))]
SHORT = {**OPTIONS, "samples": 192, "devices": ONE_GPU, "evaluate_every": 10**6}
FAST = {"layers": "block", "trace": False}


def train_both(task, method, **options):
    """Return an eager run and one with graphs."""
    return [lu.train(task, method, cuda_graphs=value, **SHORT | options) for value in (False, True)]


def assert_same(eager, replayed):
    tolerance = 0 if IS_SIMULATED else 1e-4
    torch.testing.assert_close(flatten_state(replayed), flatten_state(eager), rtol=tolerance, atol=tolerance)
    assert replayed.points[-1].loss == pytest.approx(eager.points[-1].loss, rel=tolerance, abs=0)


@pytest.fixture
def captured(monkeypatch):
    """The numbers of forward and backward graphs in each capture of this process. The first one is the check's."""
    counts = []

    def capture(passes, example, original=CapturedPasses.capture):
        original(passes, example)
        counts.append((len(passes.forward_graphs.segments), len(passes.backward_graphs.segments)))

    monkeypatch.setattr(CapturedPasses, "capture", capture)
    return counts


@pytest.mark.ci_cases("*-two GPUs")
@simulated_only
@placements
@pytest.mark.parametrize("method", [*SUPPORTED, lu.Hogwild(3, "layer", "stashed"), lu.DDP(2)], ids=str)
def test_method_equals_its_eager_run_on_the_virtual_clock(monkeypatch, method, devices):
    """The clock switches threads at each layer, so this needs the same cuts as well as the same kernels."""
    train_module = import_module("minilayup.trainer.train")
    monkeypatch.setattr(
        train_module, "select_devices", lambda names, method, _: select_devices(names, method, "threads")
    )
    monkeypatch.setattr(train_module, "RNG_LOCK", nullcontext())  # The threads take it to capture.
    options = {"engine": "virtual", "rule": lu.rules.SGD(0.05, 0.9), "samples": 640}
    eager, replayed = train_both(small_task(), method, devices=limit_devices(method, devices), **options)
    assert_same(eager, replayed)
    assert replayed.trace.events() == eager.trace.events()


@pytest.mark.ci_cases("LayUp*-two GPUs-fast", "SyncSGD*", "PDASGD*-one GPU*", "Hogwild*-one GPU-fast")
@pytest.mark.parametrize("options", [{}, FAST], ids=["defaults", "fast"])
@placements
@pytest.mark.parametrize("method", SUPPORTED, ids=str)
def test_threads_learn_and_race_only_on_weights(request, method, devices, options):
    races = request.getfixturevalue("races") if IS_SIMULATED else dict
    devices = limit_devices(method, devices)
    result = lu.train(small_task(), method, devices=devices, cuda_graphs=True, **LEARNING | options)
    assert result.score > 0.4
    assert {race: count for race, count in races().items() if not race.startswith("weights")} == {}


def image_task():
    generator = torch.Generator().manual_seed(0)
    data = torch.randn(64, 3, 6, 6, generator=generator), torch.arange(64) % 3

    def make_model():
        block = nn.Sequential(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.ReLU())
        return nn.Sequential(block, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(8, 3))

    return lu.Task(make_model, data, data, lu.tasks.classification_loss)


CASES = {
    "fast": FAST,
    "parameters": {"layers": "parameter"},
    "schedule": {"rule": lu.rules.AdamW(0.01), "schedule": lu.rules.Cosine(192)},
    "torch.optim": {
        "optimizer": torch.optim.Adam,
        "scheduler": partial(torch.optim.lr_scheduler.StepLR, step_size=2),
        "scheduler_every": "step",
    },
    "layer clipping": {"max_layer_grad_norm": 0.05},
    "clipping": {"max_grad_norm": 0.05, **FAST},
    "formats": {"autocast": "bfloat16", "channels_last": True},
    "straggler": {"slow": {0: 2.0}},
    "link": {"link": lu.Link(latency=1e-4), "trace": False},
}


@pytest.mark.parametrize("name", CASES)
def test_option_keeps_its_meaning(name):
    assert_same(*train_both(image_task(), lu.SyncSGD(2), **CASES[name]))


class Unusual(nn.Module):
    """A model with tied, frozen, unused and repeated layers, a gradient hook, and an in-place change to a weight."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(7, 8)
        self.frozen = nn.Linear(8, 8).requires_grad_(False)
        self.repeated = nn.Linear(8, 8)
        self.unused = nn.Linear(8, 8)
        self.half_used = nn.Linear(8, 8)
        self.recurrent = nn.LSTM(8, 8, batch_first=True)
        self.head = nn.Linear(8, 7, bias=False)
        self.head.weight = self.embedding.weight
        self.repeated.bias.register_hook(lambda grad: 3 * grad)

    def forward(self, tokens):
        self.repeated.weight.data.mul_(0.99)
        x = self.repeated(self.repeated(self.frozen(self.embedding(tokens))).tanh())
        return self.head(self.recurrent(F.linear(x, self.half_used.weight))[0][:, -1])


def pop_labels(model, batch):
    labels = batch.pop("labels")
    return F.cross_entropy(model(**batch), labels)


@pytest.mark.filterwarnings("ignore:RNN module weights")
@pytest.mark.parametrize("method", [lu.SGD(), lu.SGD("layer")], ids=str)
@pytest.mark.parametrize("options", [{}, FAST], ids=["defaults", "fast"])
def test_unusual_model_equals_its_eager_run(method, options):
    tokens = torch.randint(7, (64, 3), generator=torch.Generator().manual_seed(0))
    data = {"tokens": tokens, "labels": tokens[:, 0]}
    assert_same(*train_both(lu.Task(Unusual, data, data, pop_labels), method, **options))


@pytest.mark.parametrize(
    ("method", "options", "expected"),
    [
        (lu.Hogwild(2), {"trace": False}, (1, 1)),
        (lu.SyncSGD(2), {"trace": False}, (1, 1)),
        (lu.LayUp(2), {"trace": False}, (1, 4)),
        (lu.Hogwild(2), {}, (4, 4)),
        (lu.SyncSGD(2), {"trace": False, "link": lu.Link(latency=1e-4)}, (4, 4)),
    ],
    ids=str,
)
def test_passes_are_cut_only_for_updates_and_measurements(captured, method, options, expected):
    lu.train(small_task(), method, cuda_graphs=True, **SHORT | options)
    assert captured == [expected] * 3


def test_loss_function_runs_only_before_the_clock_starts():
    calls = []

    def loss(model, batch):
        calls.append(model.training)
        return lu.tasks.classification_loss(model, batch)

    def count_calls(samples):
        calls.clear()
        task = small_task()
        task = lu.Task(task.model, task.train, task.test, loss, task.accuracy)
        lu.train(task, lu.PDASGD(1, 2), cuda_graphs=True, **SHORT | {"samples": samples})
        return len(calls)

    assert count_calls(16) == count_calls(640)


def drop_samples(items):
    """Collate a batch, but make it shorter if it has the last sample."""
    return default_collate([item[:2] for item in items][: 1 if any(item[2] == 63 for item in items) else None])


def tag_batch(items):
    """Collate a batch with a Python number that is different if the batch has the last sample."""
    x, y, indices = default_collate(items)
    return x, y, 5.0 if 63 in indices else 1.0


def scale_loss(model, batch):
    return lu.tasks.classification_loss(model, batch[:2]) * (batch[2] if len(batch) == 3 else 1)


def collated_task(collate):
    x = torch.randn(64, 16, generator=torch.Generator().manual_seed(0))
    data = TensorDataset(x, x[:, :3].argmax(1), torch.arange(64))
    return lu.Task(small_task(batch_norm=False).model, data, data, scale_loss, collate_fn=collate)


@pytest.mark.parametrize("method", [lu.SGD("layer"), lu.Hogwild(1, weights="stashed")], ids=str)
@pytest.mark.parametrize("collate", [drop_samples, tag_batch])
def test_shorter_last_batch_or_other_python_value_runs_eagerly(collate, method):
    """A batch of one sample would be broadcast to the captured shape without an error."""
    assert_same(*train_both(collated_task(collate), method, shuffle=False))


def test_run_that_can_hardly_replay_says_so():
    def collate(items):
        x, y, indices = default_collate(items)
        return x, y, 1 + int(indices[0]) / 64

    with pytest.warns(UserWarning, match="Most batches ran without CUDA graphs"):
        assert_same(*train_both(collated_task(collate), lu.SGD()))


class Masks(nn.Module):
    """A model whose weights count how often dropout has kept each element, at a learning rate of 1."""

    def __init__(self):
        super().__init__()
        self.counts = nn.Parameter(torch.zeros(512))

    def forward(self, x):
        return -(F.dropout(torch.ones_like(self.counts), 0.5) / 2 * self.counts).sum()


def mask_task():
    return lu.Task(Masks, torch.zeros(16, 1), torch.zeros(16, 1), nn.Module.__call__)


def count_masks(method, batches, **options):
    options = SHORT | {"samples": 16 * batches, "lr": 1.0, "cuda_graphs": True} | options
    return lu.train(mask_task(), method, **options).model.counts.detach().cpu()


@placements
def test_workers_and_batches_draw_different_masks_that_follow_from_the_seed(devices):
    counts = 2 * count_masks(lu.SyncSGD(2), 16, devices=devices)
    assert counts.mean().item() == pytest.approx(8, abs=0.5)
    assert counts.var().item() == pytest.approx(
        4, rel=0.25
    )  # 8 if two workers shared their masks, and 32 if batches did.
    assert torch.equal(2 * count_masks(lu.SyncSGD(2), 16, devices=devices), counts)
    assert not torch.equal(2 * count_masks(lu.SyncSGD(2), 16, devices=devices, seed=1), counts)


@pytest.mark.parametrize("engine", ["threads", "processes"])
def test_masks_continue_after_a_checkpoint_and_a_resume(engine, tmp_path):
    expected = count_masks(lu.SyncSGD(2), 12)
    count_masks(lu.SyncSGD(2), 8, engine=engine, save=tmp_path / "run.pt", save_every=64)
    resumed = lu.resume(tmp_path / "run.pt", samples=16 * 12, task=mask_task(), progress=False)
    assert resumed.settings["cuda_graphs"] is True
    assert torch.equal(resumed.model.counts.detach().cpu(), expected)


def test_resumed_run_equals_the_eager_one_whatever_the_setting(tmp_path):
    path = tmp_path / "run.pt"
    options = SHORT | {"rule": lu.rules.SGD(0.05, 0.9)}
    eager = lu.train(small_task(), lu.SyncSGD(2), **options | {"samples": 384})
    lu.train(small_task(), lu.SyncSGD(2), cuda_graphs=True, save=path, **options)
    resume = partial(lu.resume, path, samples=384, task=small_task(), progress=False)

    results = resume(), resume(cuda_graphs=False), resume(devices=["cpu"])
    assert [result.settings.get("cuda_graphs", False) for result in results] == [True, False, False]
    for result in results:
        torch.testing.assert_close(flatten_state(result), flatten_state(eager), rtol=1e-4, atol=1e-4)
    assert resume(samples=0).settings["cuda_graphs"] is True  # Reading a result reports how it was trained.


@pytest.mark.parametrize("was_replayed", [False, True])
def test_restart_of_a_finished_run_reports_how_it_was_trained(was_replayed, tmp_path):
    train = partial(lu.train, small_task(), lu.SGD(), save=tmp_path / "run.pt", resume=True, **SHORT)
    train(cuda_graphs=was_replayed)
    with pytest.warns(UserWarning, match="finished run"):
        assert train(cuda_graphs=not was_replayed).settings.get("cuda_graphs", False) == was_replayed


def test_capturing_changes_no_rng_state():
    """The tests above compare the weights and buffers with those of eager runs."""

    def get_states(task):
        result = lu.train(task, lu.SyncSGD(2), cuda_graphs=True, **SHORT)
        streams = result.state()["streams"]
        return streams["process"].tolist(), streams["devices"]

    task = small_task()
    with_dropout = lu.Task(lambda: nn.Sequential(nn.Dropout(), nn.Linear(16, 3)), task.train, task.test, task.loss)
    assert get_states(with_dropout) == get_states(task)


def test_graphs_are_freed_at_each_checkpoint(tmp_path):
    allocated = []

    def on_evaluation(point, model):
        gc.collect()
        allocated.append(gpu.memory_allocated(0))

    options = {"evaluate_every": 64, "save_every": 64, "save": tmp_path / "run.pt", "samples": 384}
    lu.train(small_task(), lu.SGD(), cuda_graphs=True, on_evaluation=on_evaluation, **SHORT | options)
    assert allocated[5] <= allocated[2]


def train_on_engine(name, engine, devices, cuda_graphs):
    options = SHORT | {"devices": devices, "rule": lu.rules.SGD(0.05, 0.9)}
    result = lu.train(small_task(), MULTIPROCESS_METHODS[name], engine=engine, cuda_graphs=cuda_graphs, **options)
    assert result.settings.get("cuda_graphs", False) == cuda_graphs
    return flatten_state(result)


def train_both_on_engine(*arguments):
    return [train_on_engine(*arguments, cuda_graphs) for cuda_graphs in (False, True)]


@pytest.mark.ci_cases("DDP-*-two GPUs", "SyncSGD-processes-one GPU")
@placements
@pytest.mark.parametrize("engine", ["processes", "torchrun"])
@pytest.mark.parametrize("name", ["SyncSGD", "DDP", "DiLoCo"])
def test_synchronous_processes_equal_their_eager_run(name, engine, devices):
    skip_unsupported_ddp(name, devices)
    arguments = name, engine, devices
    states = lu.launch(train_both_on_engine, 2, *arguments)[0] if engine == "torchrun" else None
    eager, replayed = states or train_both_on_engine(*arguments)
    torch.testing.assert_close(replayed, eager, rtol=1e-5, atol=1e-5)


def learn(method, engine):
    result = lu.train(small_task(), method, engine=engine, devices=ONE_GPU, cuda_graphs=True, **LEARNING)
    return result.score, result.model[1].num_batches_tracked.item()


@pytest.mark.ci_cases("Hogwild*")
@pytest.mark.parametrize(
    ("method", "engine"),
    [(lu.Hogwild(2), "processes"), (lu.PDASGD(), "processes"), (lu.LayUp(2), "processes"), (lu.LayUp(2), "torchrun")],
    ids=str,
)
def test_asynchronous_processes_learn(method, engine):
    score, batches = lu.launch(learn, 2, method, engine)[0] if engine == "torchrun" else learn(method, engine)
    assert score > 0.4
    assert batches <= 62  # No batch of a capture is counted. Ranks can overshoot by a batch each.
