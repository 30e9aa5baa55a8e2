"""Runs with callbacks and recipes, which `lu.launch` starts on each rank and tests repeat on the virtual clock."""

import os
import time
from collections import Counter
from functools import partial

import fault_task
import torch
from torch import nn
from torch.optim.lr_scheduler import LinearLR
from torch.utils.checkpoint import checkpoint

import minilayup as lu

ENGINE = lu.Torchrun(silence=60)  # On a loaded machine, lazy imports can hold the GIL for seconds.
train = partial(lu.train, batch_size=8, progress=False, engine=ENGINE)


class Adapter(nn.Module):
    """A frozen base with a checkpointed head, a tensor hook and an embedding."""

    def __init__(self, sparse, dropout):
        super().__init__()
        self.embedding = nn.EmbeddingBag(20, 16, sparse=sparse)
        self.base = nn.Linear(16, 16).requires_grad_(False)
        self.head = nn.Sequential(nn.Linear(16, 16), nn.Dropout(dropout), nn.Tanh(), nn.Linear(16, 5))
        self.head[0].bias.register_hook(torch.zeros_like)

    def forward(self, x):
        return checkpoint(self.head, 30 * self.base(self.embedding(x)), use_reentrant=False)


def make_task(sparse=False, dropout=0.0):
    torch.manual_seed(0)
    x = torch.randint(20, (256, 3))
    data = (x, x[:, 0] % 5)
    return lu.Task(Adapter(sparse, dropout), data, data, fault_task.loss)


def summarize(result):
    return {
        "samples": result.samples,
        "evaluated": [point.samples for point in result.points],
        "losses": [point.loss for point in result.points[1:]],
        "weights": result.model.state_dict(),
        "overflows": result.overflows,
    }


def stop_at_third_point(methods):
    reports = []
    for method in methods:
        seen = []

        def on_evaluation(point, model, seen=seen):
            seen.append(point.samples)
            return len(seen) == 3

        result = train(fault_task.task(), method, samples=10**7, evaluate_every=48, on_evaluation=on_evaluation)
        reports.append({**summarize(result), "seen": seen})
    return reports


def hold_target_with_moving_straggler(methods):
    """Train until a target that every evaluation meets has held three times, with worker 0 as the first straggler."""
    options = {"target": 1e9, "hold": 3, "score_worker0": False, "slow": lu.MovingStraggler(2, seconds=1e9)}
    reports = []
    for method in methods:
        result = train(make_task(), method, samples=10**7, evaluate_every=48, **options)
        slowed = sorted({event.worker for event in result.trace.events("slowed")})
        reports.append({**summarize(result), "slowed": slowed, "worker0": result.points[1].score_worker0})
    return reports


def use_recipes(cases, stem, engine=ENGINE):
    """Train each method for 320 samples with checkpoints, and resume it for as many."""
    reports = []
    for method, task_options, options in cases:
        path = stem.with_suffix(f".{method.name}.pt")
        task = make_task(**task_options)
        recipes = {"optimizer": partial(torch.optim.Adagrad, eps=1e-3), "scheduler": partial(LinearLR, total_iters=30)}
        saving = {"save": path, "save_every": 100, "evaluate_every": 80}
        first = train(task, method, samples=320, engine=engine, scheduler_every="step", **saving, **recipes, **options)
        resumed = lu.resume(path, task=task, samples=first.samples + 320, progress=False, **recipes)
        writes = Counter(event.batch for event in first.trace.events("write") if event.layer == 0)
        is_shared = torch._C._is_cow_tensor(first.model.base.weight)
        reports.append((summarize(resumed), list(writes.values()) == [1] * (first.samples // 8), is_shared))
    return reports


def evaluate_slowly(method, patience):
    """Return the training time of a run in which one evaluation outlasts all timeouts that ``patience`` sets."""
    delays = iter([0, 3.5 * patience])
    result = train(
        fault_task.task(),
        method,
        samples=800,
        evaluate_every=80,
        engine=lu.Torchrun(patience=patience),
        on_evaluation=lambda point, model: time.sleep(next(delays, 0)),
    )
    assert not result.lost_workers
    return result.seconds


def start_with_different_options():
    """Pass each option on rank 1 only, and return the error messages."""
    options = {
        "optimizer": torch.optim.Adam,
        "scheduler": lambda optimizer, steps: LinearLR(optimizer, total_iters=steps),
        "max_grad_norm": 1.0,
        "max_layer_grad_norm": 1.0,
        "autocast": "float16",
    }
    messages = {}
    for name, value in options.items():
        try:
            train(make_task(), lu.SyncSGD(2), samples=16, **({name: value} if os.environ["RANK"] == "1" else {}))
        except lu.ArgumentError as error:
            messages[name] = str(error)
    return messages
