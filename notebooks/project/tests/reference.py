"""Comparison of a trainer with PyTorch's own training loop, and checks that several parts share."""

import threading

import torch
import torch.nn.functional as F
from models import Counter, count, flatten, make_batches
from network import delay_all_reduces, record_calls
from ranks import HANDLE_HINT, Event, expect, make_trainer, run_ranks, wait_until
from torch.nn.parallel import DistributedDataParallel

LR = 0.1
MOMENTUM = 0.9
STEPS = 4


def train_with_pytorch(model, rank, lr=LR, momentum=MOMENTUM, accumulates=False):
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=momentum)
    for inputs, targets in make_batches(rank, STEPS):
        if not accumulates:
            optimizer.zero_grad()
        F.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    return flatten(model)


def check_equals_pytorch(part, make_model, world_size, hint):
    """Check that a trainer computes the weights of DDP with torch.optim.SGD, which on one rank is an ordinary loop."""

    def schedule(rank):
        delay_all_reduces()
        model = make_model(seed=rank)
        trainer = make_trainer(part, model, F.cross_entropy, LR, MOMENTUM)
        expect(
            torch.equal(flatten(model), flatten(make_model(seed=0))),
            "rank 0's initial weights on every rank",
            f"rank {rank} starts with other weights",
            "Broadcast every parameter when the trainer is created, including the frozen ones.",
        )
        for inputs, targets in make_batches(rank, STEPS):
            trainer.step(inputs, targets)
        trainer.close()
        return flatten(model)

    def run_pytorch(rank):
        def train(**options):
            return train_with_pytorch(DistributedDataParallel(make_model(seed=0)), rank, **options)

        mistakes = {
            "The weights never changed. Update the parameters of `model` in place.": flatten(make_model(seed=0)),
            "This is SGD without momentum. Keep each parameter's momentum from step to step.": train(momentum=0.0),
            "The gradients add up over the steps. Clear them after each update.": train(accumulates=True),
            "You summed the gradients. Divide by the number of ranks.": train(lr=LR * world_size),
            "This momentum is a moving average. In PyTorch, v = momentum * v + grad.": train(lr=LR * (1 - MOMENTUM)),
            "Each rank used only its own gradients. Wait for their mean.": train_with_pytorch(make_model(seed=0), rank),
        }
        return train(), mistakes

    results = run_ranks(schedule, world_size)
    for rank, (yours, (weights, mistakes)) in enumerate(zip(results, run_ranks(run_pytorch, world_size))):
        expect(
            is_close(yours, weights),
            f"the weights of {'DDP' if world_size > 1 else 'torch.optim.SGD'} after {STEPS} steps with momentum",
            f"rank {rank} of {world_size} is off by up to {(yours - weights).abs().max():.2g}",
            next((text for text, wrong in mistakes.items() if is_close(yours, wrong)), hint),
        )


def check_gossips():
    """Check the least that counts as gossip: a rank steps alone, and a message mixes its update into a peer's copy."""
    has_stepped = Event()
    has_mixed = Event()
    expected = "gossip, without which parts 4 and 5 earn no points"

    def schedule(rank):
        model = Counter()
        trainer = make_trainer("gossip", model, Counter.loss_fn, lr=1.0)
        sends = record_calls("send")

        def is_mixed():
            count(trainer, amount=0.0)  # A trainer that receives only during its steps still gossips.
            if rank == 1 and any(0 < weight < 1 for weight in flatten(model).tolist()):
                has_mixed.set()
            return has_mixed.is_set()

        if rank == 0:
            count(trainer)
            has_stepped.set()
        has_stepped.wait()
        wait_until(is_mixed)
        expect(rank == 1 or sends, expected, "only collectives", "Exchange layers with dist.send or dist.isend.")
        trainers.append(trainer)

    trainers = []  # They stay open, because other tests cover close().
    run_ranks(
        schedule,
        world_size=2,
        expected=f"{expected}: rank 0 takes a step alone, and rank 1 moves part of the way to it before close()",
        hint=f"Send each updated layer to a peer, which averages it with its own copy. {HANDLE_HINT}",
    )


def is_close(weights, other):
    return torch.allclose(weights, other, rtol=0, atol=1e-5)


def check_no_hook_remains(model):
    """Check that a backward pass after close() is an ordinary one."""
    before = flatten(model)
    inputs, targets = make_batches(0, 1)[0]
    F.cross_entropy(model(inputs), targets).backward()
    expect(
        torch.equal(flatten(model), before),
        "a backward pass after close() leaves the weights alone",
        "it changed them",
        "Registering a hook returns a handle. Call its remove() in close().",
    )


def check_no_thread_remains(earlier_threads):
    names = [thread.name for thread in threading.enumerate() if thread not in earlier_threads]
    expect(
        not names,
        "no thread remains after close()",
        f"still running: {', '.join(names)}",
        "Stop and join every thread. A thread that is blocked in recv needs a message.",
    )
