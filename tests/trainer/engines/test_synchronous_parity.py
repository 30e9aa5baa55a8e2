"""Every engine trains the synchronous methods as plain PyTorch does: weights, buffers, scores and bytes.

The model has BatchNorm, the shards are non-IID and the learning rate decays, so that no two workers or steps are
interchangeable. The reference uses nothing from the library but the assignment of samples to shards.
"""

import copy
from functools import cache

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import minilayup as lu

WORKERS = 3  # With two, SGP would keep the replicas equal, and a ring all-reduce would send exactly one model.
BATCH = 4
STEPS = 12
LOCAL_STEPS = 2
EVALUATE_STEPS = 4
SAMPLES = STEPS * WORKERS * BATCH
LR = 0.1

METHODS = {
    "SyncSGD": lu.SyncSGD(WORKERS),
    "DDP": lu.DDP(WORKERS),
    "LocalSGD": lu.LocalSGD(WORKERS, LOCAL_STEPS),
    "SlowMo": lu.SlowMo(WORKERS, LOCAL_STEPS, beta=0.5),
    "DiLoCo": lu.DiLoCo(WORKERS, LOCAL_STEPS, outer_lr=0.7, outer_momentum=0.9),
    "StreamingDiLoCo": lu.StreamingDiLoCo(WORKERS, 2 * LOCAL_STEPS, delay=1, outer_lr=0.7, outer_momentum=0.9),
    "CO2": lu.CO2(WORKERS, LOCAL_STEPS, phi=None),
    "SGP": lu.SGP(WORKERS),
}
# Their workers may be at different steps. Only torchrun holds them at the same step for an evaluation.
OVERLAPPING = ("StreamingDiLoCo", "CO2", "SGP")

X = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = X[:, :3].argmax(1)


class Centered(nn.BatchNorm1d):
    """BatchNorm whose running mean also affects training, as the buffers of spectral normalization do."""

    def forward(self, x):
        center = self.running_mean.clone()
        return super().forward(x) - center


with torch.random.fork_rng(devices=[]):
    torch.manual_seed(0)
    MODEL = nn.Sequential(nn.Linear(4, 6), Centered(6), nn.Tanh(), nn.Linear(6, 3)).double()
LAYERS = (0, 1, 3)


def loss(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def schedule(samples):
    return 1 - samples / SAMPLES


TASK = lu.Task(MODEL, (X, Y), (X[:BATCH], Y[:BATCH]), loss, skew=1.0)


def load_batch(worker, step):
    indices = TASK.shards(WORKERS, seed=0)[worker].split(BATCH)[step]
    return X[indices], Y[indices]


def make_optimizer(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.5)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / STEPS)


# -- the reference -----------------------------------------------------------------------------------------------------
def get_weights(module):
    return parameters_to_vector(module.parameters()).detach()


def set_weights(module, weights):
    vector_to_parameters(weights.clone(), module.parameters())


def mean(tensors):
    return torch.stack(list(tensors)).mean(0)


def count_bytes(modules, is_padded=True):
    """Return the size of parameters. Weights travel as whole layers, in which each takes a multiple of 64 bytes."""
    sizes = [parameter.nbytes for module in modules for parameter in module.parameters()]
    return sum(size + -size % 64 * is_padded for size in sizes)


class Reference:
    """One method in plain PyTorch, from the equations in its docstring."""

    def __init__(self, name):
        self.name = name
        self.models = [copy.deepcopy(MODEL) for _ in range(WORKERS)]
        self.bytes = 0
        self.outer = copy.deepcopy(MODEL)  # The weights at the start of the round.
        self.outer_optimizer = torch.optim.SGD(self.outer.parameters(), lr=0.7, momentum=0.9, nesterov=True)
        self.delta = 0  # SlowMo's momentum, or the update that CO2 applies one round late.

    def train(self):
        optimizers = [make_optimizer(model) for model in self.models]
        scores = [self.score()]
        for step in range(STEPS):
            self.compute_gradients(step)
            for optimizer, scheduler in optimizers:
                optimizer.step()
                scheduler.step()
            if step + 1 in range(0, STEPS, EVALUATE_STEPS):
                scores.append(self.score())
            self.communicate(step)
        if self.name == "CO2":
            self.set_all(get_weights(self.outer) - self.delta)
        scores.append(self.score())
        return {"state": self.average().state_dict(), "scores": scores, "bytes": self.bytes}

    def compute_gradients(self, step):
        if self.name == "DDP":
            for model in self.models[1:]:
                model.load_state_dict(self.models[0].state_dict())
        for worker, model in enumerate(self.models):
            model.zero_grad()
            loss(model, load_batch(worker, step)).backward()
        if self.name in ("SyncSGD", "DDP"):
            self.count_all_reduce(count_bytes([MODEL], is_padded=False))
            for parameters in zip(*(model.parameters() for model in self.models)):
                grad = mean(parameter.grad for parameter in parameters)
                for parameter in parameters:
                    parameter.grad = grad.clone()

    def communicate(self, step):
        weights = [get_weights(model) for model in self.models]
        start = get_weights(self.outer)
        is_round_over = (step + 1) % LOCAL_STEPS == 0
        if self.name == "SGP":
            for worker, model in enumerate(self.models):
                set_weights(model, (weights[worker] + weights[worker - 2 ** (step % 2)]) / 2)
                self.bytes += count_bytes([MODEL]) + 8 * len(LAYERS)  # With a push-sum weight per layer.
        elif self.name == "StreamingDiLoCo":
            fragment = LAYERS[step // LOCAL_STEPS % 2 :: 2]
            self.apply_outer_step(fragment) if is_round_over else self.compute_outer_gradients(fragment)
        elif self.name == "DiLoCo" and is_round_over:
            self.compute_outer_gradients(LAYERS)
            self.apply_outer_step(LAYERS)
        elif self.name in ("LocalSGD", "SlowMo", "CO2") and is_round_over:
            self.count_all_reduce(count_bytes([MODEL]))
            if self.name == "LocalSGD":
                self.set_all(mean(weights))
            elif self.name == "SlowMo":
                lr = LR * (1 - step / STEPS)
                self.delta = 0.5 * self.delta + (start - mean(weights)) / lr
                self.set_all(start - lr * self.delta)
            else:
                self.set_all(start - self.delta)
                self.delta = start - mean(weights)

    def compute_outer_gradients(self, layers):
        self.count_all_reduce(count_bytes(MODEL[index] for index in layers))
        self.outer.zero_grad()
        for index in layers:
            for outer, *inner in zip(*(model[index].parameters() for model in [self.outer, *self.models])):
                outer.grad = (outer - mean(inner)).detach()

    def apply_outer_step(self, layers):
        self.outer_optimizer.step()
        for index in layers:
            for model in self.models:
                set_weights(model[index], get_weights(self.outer[index]))

    def set_all(self, weights):
        for model in [self.outer, *self.models]:
            set_weights(model, weights)

    def count_all_reduce(self, size):
        self.bytes += WORKERS * int(2 * (WORKERS - 1) * size / WORKERS)  # Each worker's traffic in a ring.

    def average(self):
        averaged = copy.deepcopy(self.models[0])
        if self.name != "DDP":  # A DDP script saves the model of rank 0.
            for name, tensor in averaged.state_dict().items():
                tensor.copy_(mean(model.state_dict()[name].double() for model in self.models))
        return averaged

    def score(self):
        return loss(self.average().eval(), (X[:BATCH], Y[:BATCH])).item()


@cache
def compute_expected(name):
    return Reference(name).train()


def train_with_torch_ddp():
    torch.distributed.init_process_group("gloo")
    model = DistributedDataParallel(copy.deepcopy(MODEL))
    optimizer, scheduler = make_optimizer(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss(model, load_batch(torch.distributed.get_rank(), step)).backward()
        optimizer.step()
        scheduler.step()
    torch.distributed.destroy_process_group()
    return model.module.state_dict()


# -- the library -------------------------------------------------------------------------------------------------------
def summarize(result):
    scores = [point.score for point in result.points]
    return {"state": result.model.state_dict(), "scores": scores, "bytes": result.bytes_put}


def train(name, engine, folder):
    options = {"samples": SAMPLES, "batch_size": BATCH, "evaluate_every": EVALUATE_STEPS * WORKERS * BATCH}
    options |= {"rule": lu.rules.SGD(LR, momentum=0.5), "schedule": schedule, "shuffle": False, "progress": False}
    return summarize(lu.train(TASK, METHODS[name], engine=engine, save=folder / f"{name}.pt", **options))


def read(name, folder):
    return summarize(lu.resume(folder / f"{name}.pt", task=TASK, schedule=schedule))


def train_on_rank(folder):
    results = {name: train(name, "torchrun", folder) for name in METHODS}
    return results, train_with_torch_ddp()


def check(name, engine, actual):
    expected = copy.deepcopy(compute_expected(name))
    if name in OVERLAPPING and engine != "torchrun":
        del actual["scores"][1:-1], expected["scores"][1:-1]
    torch.testing.assert_close(actual, expected, rtol=1e-9, atol=1e-9, msg=lambda text: f"{name}: {text}")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "engine"),
    [
        pytest.param(name, engine, marks=[pytest.mark.slow] * (engine == "processes"))
        for engine in ("virtual", "threads", "processes")
        for name in METHODS
        if (name, engine) != ("DDP", "threads")
    ],
)
def test_engine_matches_plain_pytorch(name, engine, tmp_path):
    check(name, engine, train(name, engine, tmp_path))
    check(name, engine, read(name, tmp_path))


@pytest.mark.slow
def test_every_torchrun_rank_matches_plain_pytorch(tmp_path):
    reports = lu.launch(train_on_rank, WORKERS, tmp_path)
    torch.testing.assert_close(reports[0][1], compute_expected("DDP")["state"], rtol=1e-9, atol=1e-9)
    for results, _ in reports:
        for name, actual in results.items():
            check(name, "torchrun", actual)
    for name in METHODS:
        check(name, "torchrun", read(name, tmp_path))


def test_every_synchronous_method_with_one_replica_per_thread_is_covered():
    methods = [method_class() for method_class in lu.methods.METHODS if method_class.synchronous]
    assert {method.name for method in methods if method.threads == method.replicas} == set(METHODS)
