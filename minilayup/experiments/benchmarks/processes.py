"""Throughput benchmarks with one process per worker."""

import random
import tempfile
import time
from collections.abc import Callable
from functools import partial
from multiprocessing.synchronize import Barrier
from pathlib import Path

import torch
from torch import nn

from ... import rules
from ...gossip import PushSum
from ...host.spawning import get_context
from ...methods import DDP, Hogwild, LayUp, Method
from ...runtime.comm.transport import Transport
from ...task import Task
from ...weights.memory import Memory, SharedMemory
from ...weights.replica import Replica
from .timing import (
    BATCH_SIZES,
    LR,
    BenchmarkResult,
    describe_workers,
    make_task,
    ratios,
    run_in_thread,
    take_plain_step,
    time_steps,
    train_steps,
)

BATCHES = {"mlp": 600, "cnn": 160, "gpt": 120}  # Per run.
SENDS = 2000  # Per timing.
MAX_PAIRS = 5

# Lower bounds on LayUp's relative throughput, by model or by the straggler's slowdown factor.
NO_EXCHANGE_BOUNDS = {"mlp": 0.90, "cnn": 0.97, "gpt": 0.97}
DDP_BOUNDS = {"mlp": 2.5, "cnn": 1.35, "gpt": 1.05}
DDP_STRAGGLER_BOUNDS = {4.0: 2.5, 10.0: 5.5}


def time_training(task: Task, model: str, method: Method, slow: float = 1.0) -> float:
    """Train and return the seconds from when all workers are ready until the last one finishes."""
    result = train_steps(
        task,
        method,
        BATCHES[model],
        BATCH_SIZES[model],
        rule=rules.SGD(lr=LR),
        engine="processes",
        slow={0: slow},
        trace=False,
    )
    return result.seconds


def time_hogwild_recipe(task: Task) -> float:
    """Time two processes that train the MLP with PyTorch's Hogwild recipe, as `time_training` does.

    The recipe shares one module and gives each process an optimizer. See "Hogwild" in
    https://docs.pytorch.org/docs/stable/notes/multiprocessing.html.
    """
    context = get_context("forkserver")
    barrier = context.Barrier(3)
    target = partial(run_recipe_worker, task.model().share_memory(), task, BATCHES["mlp"] // 2, barrier)
    workers = [context.Process(target=target, args=(rank,)) for rank in range(2)]
    for worker in workers:
        worker.start()

    barrier.wait()
    start = time.perf_counter()
    barrier.wait()
    for worker in workers:
        worker.join()
    return time.perf_counter() - start


def run_recipe_worker(model: nn.Module, task: Task, batches: int, barrier: Barrier, rank: int) -> None:
    """Train a shared model in one process of PyTorch's Hogwild recipe."""
    torch.set_num_threads(1)
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    generator = torch.Generator().manual_seed(rank)
    barrier.wait()  # All processes are ready.
    barrier.wait()  # The timer has started.

    for _ in range(batches):
        indices = torch.randint(len(task.train), (BATCH_SIZES["mlp"],), generator=generator)
        take_plain_step(task, model, optimizer, task.train.batch(indices))


def measure_send(pairs: int) -> BenchmarkResult:
    """Measure the throughput of a push-sum send relative to a bare ``lerp_`` of the same size, in shared memory."""
    model = nn.Linear(784, 256, bias=False)

    # Build the replicas in private memory first to find the size of the shared block.
    private = Memory()
    for worker in range(2):
        Replica(model, worker, 3, memory=private)
    block = torch.zeros(private.sizes()["cpu"], dtype=torch.uint8).share_memory_()
    with tempfile.TemporaryDirectory() as folder:
        memory = SharedMemory({"cpu": block}, str(Path(folder) / "lock"), fresh=True)
    first, second = (Replica(nn.Linear(784, 256, bias=False), worker, 3, memory=memory) for worker in range(2))

    exchange = PushSum()
    exchange.begin(1, 2, Memory())
    transport = Transport(exchange, writers=3, memory=Memory())
    rng = random.Random(0)
    x, y = torch.zeros(2, model.weight.numel()).share_memory_()

    def send_both_ways() -> None:
        # Sending in only one direction would exhaust the sender's push-sum weight.
        transport.put(first, second, 0, 0, rng)
        transport.put(second, first, 0, 1, rng)

    merges = partial(time_single_threaded, lambda: x.lerp_(y, 0.5), SENDS)
    values = ratios(merges, partial(time_single_threaded, send_both_ways, SENDS // 2), pairs)
    return BenchmarkResult.of("bytes per CPU second: push-sum send / lerp_ of a flat tensor", values, 0.8, ">=")


def time_single_threaded(step: Callable[[], object], count: int) -> float:
    """Call ``step`` ``count`` times with one intra-op thread, and return that thread's CPU seconds."""
    return run_in_thread(lambda clock: time_steps(lambda _: step(), range(count)))


def measure_throughput(model: str, other: str, pairs: int, slow: float = 1.0) -> BenchmarkResult:
    """Measure the throughput of two LayUp processes relative to a baseline.

    Args:
        model: "mlp", "cnn" or "gpt".
        other: The baseline: "alone" (LayUp without gossip), "ddp", or "itself" (LayUp without the straggler).
        pairs: Number of paired timings, capped at `MAX_PAIRS`.
        slow: Slowdown factor of worker 0.
    """
    time_method = partial(time_training, make_task(model), model, slow=slow)
    if other == "alone":
        baseline = "LayUp without gossip"
        time_baseline = partial(time_method, LayUp(2, probability=0.0))
        bound = NO_EXCHANGE_BOUNDS[model]
    elif other == "ddp":
        baseline = "torch DDP on gloo"
        time_baseline = partial(time_method, DDP(2))
        bound = DDP_BOUNDS[model] if slow == 1 else DDP_STRAGGLER_BOUNDS[slow]
    else:
        baseline = "LayUp without a straggler"
        time_baseline = partial(time_method, LayUp(2), slow=1.0)
        bound = 0.95 * (1 + 1 / slow) / 2  # 95% of the throughput of two workers that never wait.

    values = ratios(time_baseline, partial(time_method, LayUp(2)), min(pairs, MAX_PAIRS))
    return BenchmarkResult.of(f"samples/s, {describe_workers(slow)}: LayUp / {baseline}", values, bound, ">=")


def measure_hogwild(pairs: int) -> BenchmarkResult:
    """Measure the throughput of `Hogwild` relative to the recipe in PyTorch's documentation."""
    task = make_task("mlp")
    ours = partial(time_training, task, "mlp", Hogwild(2))
    values = ratios(partial(time_hogwild_recipe, task), ours, min(pairs, MAX_PAIRS))
    description = "samples/s, 2 processes, MLP: Hogwild / PyTorch's recipe"
    return BenchmarkResult.of(description, values, 1.1, ">=")
