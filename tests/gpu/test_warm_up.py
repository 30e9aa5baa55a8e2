"""Every GPU thread computes a batch before the clock starts, and that batch leaves no trace."""

import copy
import threading
import time

import pytest
import torch
from gpus import ONE_GPU, TWO_GPUS, flatten_state, limit_devices, simulated_only, small_task, two_gpus
from torch import nn

import minilayup as lu
from minilayup.data.samples import Rows
from minilayup.runtime.scheduling import clocks

OPTIONS = {"samples": 64, "batch_size": 8, "evaluate_every": 64, "progress": False}
DAY = 86_400.0


class FirstUseCosts:
    """A replacement for the clock's `time` module in which each first use takes a day."""

    def __init__(self):
        self.used = set()

    def perf_counter(self):
        return time.perf_counter() + DAY * len(self.used)

    def charge_thread(self, name):
        self.used.add((name, threading.current_thread()))


def train_with_first_use_costs(method, engine="threads"):
    costs = FirstUseCosts()
    copy_data = Rows.to

    def charge_for_passes(module, inputs, output):
        costs.charge_thread("forward")
        if output.requires_grad:
            output.register_hook(lambda grad: costs.charge_thread("backward"))

    def charge_for_copy(self, device):
        costs.used.add(device)
        return copy_data(self, device)

    with pytest.MonkeyPatch.context() as patch, nn.modules.module.register_module_forward_hook(charge_for_passes):
        patch.setattr(clocks, "time", costs)
        patch.setattr(Rows, "to", charge_for_copy)
        result = lu.train(small_task(), method, engine=engine, devices=limit_devices(method, TWO_GPUS), **OPTIONS)
    return result.seconds, len(costs.used)


@two_gpus
@pytest.mark.parametrize("method", [lu.SGD(), lu.LayUp(3), lu.SyncSGD(2), lu.PDASGD()], ids=repr)
def test_first_use_costs_are_not_timed(method):
    seconds, first_uses = train_with_first_use_costs(method)
    assert first_uses > 2 * method.threads
    assert seconds < DAY


class Stateful(nn.Sequential):
    """A model whose forward pass changes a weight, a buffer and the RNG state."""

    def __init__(self):
        super().__init__(nn.Linear(16, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))

    def forward(self, x):
        self[0].weight.data.mul_(0.9)
        return super().forward(x + torch.rand(x.shape).to(x.device))


@simulated_only
def test_warm_up_changes_no_state_and_calls_no_gradient_hook():
    calls = []

    def make_model():
        model = Stateful()
        model[0].bias.register_hook(lambda grad: calls.append(None))
        return model

    data = small_task().train
    task = lu.Task(make_model, data, data, lu.tasks.classification_loss)
    on_gpu = lu.train(task, lu.SGD(), devices=ONE_GPU, **OPTIONS)
    assert len(calls) == 8
    torch.testing.assert_close(
        flatten_state(on_gpu), flatten_state(lu.train(task, lu.SGD(), **OPTIONS)), rtol=0, atol=1e-6
    )


class Scaled(nn.Parameter):
    def dequantize(self):
        return self.data / 2


class Distilled(nn.Module):
    """A student with a teacher that starts equal to it, and a frozen parameter of a custom class."""

    def __init__(self):
        super().__init__()
        self.student = nn.Linear(16, 3)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)
        self.scale = Scaled(torch.ones(3), False)

    def _apply(self, function):
        scale = Scaled(function(self.scale.data), False)
        super()._apply(function)
        self.scale = scale
        return self

    def forward(self, x):
        if self.training:
            self.teacher.weight.data.lerp_(self.student.weight.data, 0.1)
        return self.student(x) + self.teacher(x) * self.scale.dequantize()


@pytest.mark.parametrize("has_state", [False, True])
def test_warm_up_after_a_checkpoint_does_not_change_the_run(has_state, tmp_path):
    def train(device):
        center = torch.zeros(3, device=device)

        def loss(model, batch):
            logits = model(batch[0]) - center
            if has_state and model.training:
                center.lerp_(logits.detach().mean(0), 0.5)
            return nn.functional.cross_entropy(logits, batch[1])

        task = lu.Task(Distilled, small_task().train, small_task().test, loss)
        path = tmp_path / f"{device}.pt"
        return lu.train(task, lu.SGD(), lr=0.5, devices=[device], save=path, save_every=16, **OPTIONS)

    torch.testing.assert_close(flatten_state(train(ONE_GPU[0])), flatten_state(train("cpu")), rtol=0, atol=1e-5)


def test_error_during_warm_up_ends_the_run():
    def loss(model, batch):
        if threading.current_thread().name.endswith("worker-1"):
            raise torch.OutOfMemoryError("no space")
        return lu.tasks.classification_loss(model, batch)

    task = small_task()
    task.loss = loss
    with pytest.raises(lu.ProgramError, match=r"worker 1.*warm-up.*no space"):
        lu.train(task, lu.SyncSGD(3), devices=ONE_GPU, **OPTIONS)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("minilayup-")]
