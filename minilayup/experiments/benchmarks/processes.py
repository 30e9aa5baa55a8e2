"""The performance figures of runs with a process for each worker."""

from __future__ import annotations

import random
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from ... import rules
from ...clocks import RealClock
from ...gossip import PushSum, Puts
from ...memory import Memory, SharedMemory
from ...methods import DDP, Hogwild, LayUp, Method
from ...replica import Replica
from ...runtime.engines.spawning import context_of
from ...task import Task
from ...threads import Program
from ...train import train
from .timing import Figure, Timed, ratios, task

LR = 0.01
Pair = tuple[Timed, Timed]
SIZES = {"mlp": (64, 600), "cnn": (64, 160), "gpt": (8, 120)}  # rows and batches of one run
ALONE = {"mlp": 0.90, "cnn": 0.97, "gpt": 0.97}
AGAINST_DDP = {"mlp": 2.5, "cnn": 1.35, "gpt": 1.05}


def seconds(task: Task, model: str, method: Method, tiny: bool, slow: float = 1.0) -> float:
    """The run's own clock: from when all are ready to when the last has ended."""
    rows, batches = SIZES[model]
    samples = rows * (8 if tiny else batches)
    return train(
        task,
        method,
        samples=samples,
        batch_size=rows,
        rule=rules.SGD(lr=LR),
        engine="processes",
        slow={0: slow},
        trace=False,
        evaluate_every=10**9,
        progress=False,
    ).seconds


def alone(task: Task, model: str, tiny: bool) -> Pair:
    """Two that train alone, and two that gossip."""
    return partial(seconds, task, model, LayUp(2, probability=0.0), tiny), partial(seconds, task, model, LayUp(2), tiny)


def against_ddp(task: Task, model: str, tiny: bool, slow: float = 1.0) -> Pair:
    """torch's DistributedDataParallel, and LayUp; with worker 0 so many times slower."""
    return partial(seconds, task, model, DDP(2), tiny, slow), partial(seconds, task, model, LayUp(2), tiny, slow)


def against_itself(task: Task, model: str, tiny: bool, slow: float) -> Pair:
    """LayUp with equal workers, and with one so many times slower."""
    return partial(seconds, task, model, LayUp(2), tiny), partial(seconds, task, model, LayUp(2), tiny, slow)


# -- the Hogwild! that PyTorch documents -------------------------------------------------------------------------------
def recipe(task: Task, model: str, tiny: bool) -> Pair:
    """The documented recipe (a shared module, in each process an optimizer of its own:
    https://docs.pytorch.org/docs/stable/notes/multiprocessing.html, "Hogwild"), and ours."""
    rows, batches = SIZES[model]
    count = 8 if tiny else batches

    def theirs() -> float:
        context = context_of("forkserver")
        shared = task.model()
        shared.share_memory()
        ready, go = context.Barrier(3), context.Barrier(3)
        arguments = (shared, task, rows, count // 2, ready, go)
        workers = [context.Process(target=recipe_worker, args=(rank, *arguments)) for rank in range(2)]
        for worker in workers:
            worker.start()
        ready.wait()
        start = time.perf_counter()
        go.wait()
        for worker in workers:
            worker.join()
        return time.perf_counter() - start

    return theirs, partial(seconds, task, model, Hogwild(2), tiny)


def recipe_worker(rank: int, model: nn.Module, task: Task, rows: int, batches: int, ready: Any, go: Any) -> None:
    """One process of the documented recipe."""
    torch.set_num_threads(1)
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    order = torch.Generator().manual_seed(rank)
    ready.wait()
    go.wait()
    for _ in range(batches):
        index = torch.randint(len(task.train), (rows,), generator=order)
        optimizer.zero_grad()
        loss = task.loss(model, task.train.batch(index))
        loss.backward()
        optimizer.step()


# -- one put -----------------------------------------------------------------------------------------------------------
def put(tiny: bool) -> Pair:
    """A ``lerp_`` of a flat tensor, and a push-sum put of a layer of that size, in memory that processes share."""
    size, count = 256 * 784, 10 if tiny else 2000
    rule = PushSum()
    model = nn.Linear(784, 256, bias=False)
    private = Memory()
    for worker in range(2):
        Replica(model, worker, 3, memory=private)
    block = torch.zeros(private.sizes()["cpu"], dtype=torch.uint8).share_memory_()
    with tempfile.TemporaryDirectory() as folder:
        memory = SharedMemory({"cpu": block}, str(Path(folder) / "lock"), fresh=True)
    one, two = (Replica(nn.Linear(784, 256, bias=False), worker, 3, memory=memory) for worker in range(2))
    rule.begin(1, 2, Memory())
    transport, source = Puts(rule, 3, Memory()), random.Random(0)
    x, y = torch.zeros(2, size).share_memory_()

    def merges() -> float:
        return in_one_thread(clock_of(lambda: x.lerp_(y, 0.5), count))

    def puts() -> float:
        def both() -> None:  # there and back, so that no mass runs out
            transport.put(one, two, 0, 0, source)
            transport.put(two, one, 0, 1, source)

        return in_one_thread(clock_of(both, count // 2))

    return merges, puts


def clock_of(step: Any, count: int) -> Any:
    """Processor time of so many steps."""

    def timed() -> float:
        start = time.thread_time()
        for _ in range(count):
            step()
        return time.thread_time() - start

    return timed


def in_one_thread(timed: Any) -> float:
    """What is timed, in a program's thread, which computes with one thread."""
    found: list[float] = []
    RealClock().run([Program(0, lambda: found.append(timed()))])
    return found[0]


# -- the figures -------------------------------------------------------------------------------------------------------
def in_processes(model: str, other: str, pairs: int, tiny: bool = False, slow: float = 1.0) -> Figure:
    """LayUp with a process a worker, against two that train alone, against DDP, or against its own unslowed run."""
    made, pairs = task(model), min(pairs, 5)
    where = f"2 processes{f', one {slow:g} times slower' if slow > 1 else ''}"
    if other == "alone":
        found = ratios(*alone(made, model, tiny), pairs)
        return Figure.of(
            f"processes-{model}", f"samples/s, {where}: LayUp / without exchange", found, ALONE[model], ">="
        )
    if other == "ddp":
        found = ratios(*against_ddp(made, model, tiny, slow), pairs)
        bound = {1.0: AGAINST_DDP[model], 4.0: 2.5, 10.0: 5.5}[slow]
        name = f"ddp-{model}" if slow == 1 else f"ddp-slow-{slow:g}"
        return Figure.of(name, f"samples/s, {where}: LayUp / torch DDP on gloo", found, bound, ">=")
    found = ratios(*against_itself(made, model, tiny, slow), pairs)
    what = f"samples/s, {where}: LayUp / the same with equal workers"
    return Figure.of(f"slow-{slow:g}", what, found, 0.95 * (1 + 1 / slow) / 2, ">=")


def hogwild_recipe(pairs: int, tiny: bool = False) -> Figure:
    """The Hogwild! that PyTorch documents against ours."""
    found = ratios(*recipe(task("mlp"), "mlp", tiny), min(pairs, 5))
    return Figure.of("hogwild-recipe", "samples/s, 2 processes, MLP: Hogwild / PyTorch's recipe", found, 1.1, ">=")


def one_put(pairs: int, tiny: bool = False) -> Figure:
    """A put against a merge of the same bytes."""
    found = ratios(*put(tiny), pairs)
    return Figure.of("put", "bytes/s of processor time: push-sum put / lerp_ of a flat tensor", found, 0.8, ">=")
