"""Optimizers on GPUs: results, stream safety and the number of operations per step."""

from contextlib import contextmanager
from functools import partial

import pytest
import torch
from gpus import ONE_GPU, OPTIONS, TWO_GPUS, flatten_state, limit_devices, simulated_only, small_task, two_gpus
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import minilayup as lu
from minilayup.runtime.scheduling.threads import Clock
from tests.optimizers.copying_optimizers import MasterSGD

SHORT = {**OPTIONS, "samples": 160}


@pytest.fixture
def short_step_tables(monkeypatch):
    monkeypatch.setattr(lu.rules, "STEP_TABLE_SIZE", 2)


@pytest.mark.parametrize(("name", "options"), [("SGD", {"momentum": 0.9, "weight_decay": 0.1}), ("AdamW", {})])
def test_default_equals_fused_torch_optimizer(name, options, short_step_tables):
    train = partial(lu.train, small_task(), lu.SGD("layer"), lr=0.01, devices=ONE_GPU, **SHORT)
    actual = train(rule=getattr(lu.rules, name)(**options))
    expected = train(optimizer=partial(getattr(torch.optim, name), fused=True, **options))
    assert torch.equal(flatten_state(actual), flatten_state(expected))


@pytest.mark.parametrize(
    "optimizer",
    [lu.rules.AdamW(), torch.optim.ASGD, torch.optim.Adagrad, partial(torch.optim.SGD, momentum=0.9, nesterov=True)],
)
def test_checkpoint_from_a_gpu_resumes_on_the_cpu(optimizer, tmp_path):
    task = small_task(batch_norm=False)
    path = tmp_path / "run.pt"
    lu.train(task, lu.SyncSGD(2), optimizer=optimizer, devices=ONE_GPU, save=path, **{**SHORT, "samples": 96})
    actual = lu.resume(path, task=task, optimizer=optimizer, devices=["cpu"], samples=160, progress=False)
    expected = lu.train(task, lu.SyncSGD(2), optimizer=optimizer, **SHORT)
    torch.testing.assert_close(flatten_state(actual), flatten_state(expected), rtol=0, atol=1e-5)


@simulated_only
@pytest.mark.parametrize("optimizer", [lu.rules.AdamW(), partial(torch.optim.AdamW, fused=True)])
def test_threads_race_only_on_weights_and_state(optimizer, races, short_step_tables):
    lu.train(small_task(), lu.Hogwild(3, update="layer"), optimizer=optimizer, devices=ONE_GPU, **SHORT)
    assert [label for label in races() if not label.startswith("weights")] == []


class RecordOperations(TorchDispatchMode):
    """A mode that lists the operations on GPU tensors, without views and allocations. A foreach call counts once."""

    def __init__(self, names):
        super().__init__()
        self.names = names

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        output = op(*args, **(kwargs or {}))
        is_on_gpu = any(torch.is_tensor(leaf) and not leaf.is_cpu for leaf in tree_leaves((args, output)))
        if is_on_gpu and not op.is_view and "empty" not in op.__name__:
            self.names.append(op.__name__)
        return output


@pytest.mark.ci_cases("LayUp*")
@simulated_only
@two_gpus
@pytest.mark.parametrize(
    ("method", "limit"), [(lu.SGD(), 260), (lu.SyncSGD(2), 260), (lu.LayUp(2, probability=1.0), 534)], ids=str
)
def test_operations_per_resnet18_step(method, limit, monkeypatch, note):
    names = []

    @contextmanager
    def recording():
        with RecordOperations(names), torch.autograd.set_multithreading_enabled(False):
            yield

    monkeypatch.setattr(Clock, "_run_program", recording()(Clock._run_program))
    monkeypatch.setattr(torch.Tensor, "record_stream", lambda self, stream: None)  # It launches nothing.
    data = torch.randn(4, 1, 8, 8, generator=torch.Generator().manual_seed(0)), torch.arange(4)
    task = lu.Task(lu.models.resnet18(), data, data, lu.tasks.classification_loss)
    devices = limit_devices(method, TWO_GPUS)
    for device in devices:
        task.train.on(torch.device(device))

    def count(steps):
        names.clear()
        options = {**OPTIONS, "samples": 2 * steps, "batch_size": 2}
        lu.train(task, method, rule=lu.rules.AdamW(1e-5), devices=devices, **options)
        return len(names)

    per_step = (count(6) - count(4)) / 2  # The difference excludes what happens once per run.
    note(f"operations per ResNet-18 AdamW step, {method.name}", per_step)
    assert 100 < per_step <= limit


@two_gpus
@pytest.mark.parametrize("engine", ["threads", "processes"])
def test_master_weights_follow_merges_between_gpus(engine):
    train = partial(lu.train, small_task(), lu.LocalSGD(2, 2), lr=0.1, engine=engine, devices=TWO_GPUS, **SHORT)
    actual, expected = (flatten_state(train(optimizer=cls)) for cls in (MasterSGD, torch.optim.SGD))
    torch.testing.assert_close(actual, expected)
