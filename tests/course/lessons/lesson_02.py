"""Test data for lesson 02: the wrong answers that its checks must recognize."""

import torch
import torch.distributed as dist
import torch.nn.functional as F


def worker(weigh, barriers=2, local_only=False, skips=False):
    """Return a buggy worker for exercise 02.2. ``weigh`` maps the batch sizes to the weights of the gradients."""

    def body(i, model, batches, board, meet, lr):
        parameters = list(model.parameters())
        for x, y in batches:
            model.zero_grad()
            F.cross_entropy(model(x), y).backward()
            board[i] = len(y), [p.grad for p in parameters]
            if not (skips and i == 2):
                meet()
            sizes = [entry[0] for entry in board if entry is not None]
            weights = [float(j == i) for j in range(len(sizes))] if local_only else weigh(sizes)
            with torch.no_grad():
                for k, p in enumerate(parameters):
                    for j, weight in enumerate(weights):
                        p -= lr * weight * board[j][1][k]
            if barriers == 2:
                meet()

    return body


def summed(sizes):
    return [1.0] * len(sizes)


def unweighted(sizes):
    return [1 / len(sizes)] * len(sizes)


def by_batch_size(sizes):
    return [size / sum(sizes) for size in sizes]


def first_sizes_only(i, model, batches, board, meet, lr):
    """Exchange the batch sizes only in the first step."""
    seen = []

    def weigh(sizes):
        seen.append(sizes)
        return by_batch_size(seen[0])

    worker(weigh)(i, model, batches, board, meet, lr)


def reads_too_early(i, model, batches, board, meet, lr):
    for x, y in batches:
        F.cross_entropy(model(x), y).backward()
        board[i] = [p.grad for p in model.parameters()]
        first = board[0][0] + board[1][0] + board[2][0]
        meet()
        assert first is not None


def training_loop(source=0, divisor=2, clears=True, combine=dist.all_reduce):
    """Return an answer to exercise 02.4 with the selected bugs. It is pickled by value, so the ranks import nothing."""

    def train(model, batches, lr):
        for p in model.parameters():
            if source is not None:
                dist.broadcast(p.data, src=source)
        for x, y in batches:
            if clears:
                model.zero_grad()
            F.cross_entropy(model(x), y).backward()
            for p in model.parameters():
                combine(p.grad)
                p.grad /= divisor
                p.data -= lr * p.grad

    return train


MUTANTS = {
    "02.1": {
        "N workers make N times the updates": ({"updates": 72, "barrier": 25.6, "free": 54.04}, "times the updates"),
        "all at the mean pace": ({"updates": 22.5, "barrier": 48, "free": 54.04}, "mean"),
        "delays multiply": ({"updates": 8, "barrier": 25.6, "free": 54.04}, "at the same time"),
        "an update is one batch": ({"updates": 12, "barrier": 32 * 12 / 90, "free": 54.04}, "one batch per step"),
        "the straggler also limits asynchronous workers": (
            {"updates": 12, "barrier": 25.6, "free": 25.6},
            "no worker waits",
        ),
        "a straggler contributes nothing": ({"updates": 12, "barrier": 25.6, "free": 42.67}, "not gone"),
        "the mean of the times": ({"updates": 12, "barrier": 25.6, "free": 48}, "mean of the times"),
    },
    "02.2": {
        "the sum": (worker(summed), "summed, not averaged"),
        "a plain mean, with unequal batches": (worker(unweighted), "unweighted"),
        "weighted by batch size, but not normalized": (worker(lambda sizes: [float(s) for s in sizes]), "add up to 1"),
        "one barrier only": (worker(by_batch_size, barriers=1), "next step"),
        "each worker applies only its local gradient": (
            worker(by_batch_size, local_only=True),
            "differ from each other",
        ),
        "one rank skips the barrier": (worker(by_batch_size, skips=True), "unequally often"),
        "reads before the barrier": (reads_too_early, "first = board[0][0]"),
        "the sizes of the first step": (first_sizes_only, "change from step to step"),
        "exactly three workers": (worker(lambda sizes: by_batch_size(sizes[:3])), "four workers"),
        "shares rounded to percent": (worker(lambda sizes: [round(s, 2) for s in by_batch_size(sizes)]), "are equal"),
        "nothing is written": (worker(lambda sizes: [0.0] * len(sizes)), "do not change"),
        "a string": ("answer", "not a function"),
    },
    "02.3": {
        "equal batches": ([60, 60, 60, 60], "equal batches"),
        "in proportion to the speeds": ([87, 87, 44, 22], "fixed cost"),
        "stragglers get larger batches": ([30, 30, 60, 120], "fewer samples"),
        "the slowest one is dropped": ([96, 96, 48, 0], "positive integer"),
        "wrong global batch size": ([96, 96, 38, 9], "239 samples"),
    },
    "02.4": {
        "the sum": (training_loop(divisor=1), "summed, not averaged"),
        "gradients accumulate": (training_loop(clears=False), "clear the gradients"),
        "no initial broadcast": (training_loop(source=None), "initial difference"),
        "broadcast from the wrong rank": (training_loop(source=1), "rank 1's weights"),
        "a copy is reduced": (training_loop(combine=lambda grad: dist.all_reduce(grad.clone())), "local gradient"),
        "reduce instead of all_reduce": (training_loop(combine=lambda grad: dist.reduce(grad, 0)), "rank 1 is not"),
        "only rank 0 calls the collective": (
            training_loop(combine=lambda grad: dist.get_rank() == 0 and dist.all_reduce(grad)),
            "shape [6, 5]), but rank 1 has returned",
        ),
        "each rank is its own source": (
            training_loop(combine=lambda grad: dist.broadcast(grad, src=dist.get_rank())),
            "src=0), but rank 1 calls broadcast",
        ),
        "no wait": (training_loop(combine=lambda grad: dist.all_reduce(grad, async_op=True)), "wait()"),
        "a typo on one rank": (
            training_loop(combine=lambda grad: dist.allreduce(grad) if dist.get_rank() else dist.all_reduce(grad)),
            "dist.allreduce(grad) if",
        ),
        "another signature": (lambda rank, world_size: dist.barrier(), "train(model, batches, lr)"),
    },
}
