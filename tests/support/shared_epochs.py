"""A rank that trains on ``context.enumerate``. Step counts set a straggler's pace, instead of sleeps."""

import json
import signal

import torch
import torch.distributed as dist
from ranks import TIMEOUT
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import minilayup as lu

SLOWDOWN = 8


def straggle(context, straggler):
    """On the straggler, wait until the others have made `SLOWDOWN` times its steps, or one has left its loop."""
    group = context._group

    def is_due():
        return context.global_steps >= (1 + SLOWDOWN) * (1 + context.steps) or group.transport._finished_peers

    if context.rank == straggler:
        assert group.mesh.wait(is_due, TIMEOUT)


def take_step(model, optimizer):
    model(torch.ones(1, 1)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def make_parts():
    model = nn.Linear(1, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.01)


def main(victim, accumulation):
    """Train one epoch, in which one rank is killed after 25 steps, while the others pause. Print the samples."""
    victim, accumulation = int(victim), int(accumulation)
    dist.init_process_group("gloo")  # Its store is lost with rank 0.
    loader = DataLoader(
        range(dist.get_world_size() * 101), sampler=DistributedSampler(range(dist.get_world_size() * 101))
    )
    model, optimizer = make_parts()
    samples, calls = [], []
    with lu.layup(model, optimizer) as context:
        mesh = context._group.mesh
        for index, batch in context.enumerate(loader, on_step=lambda: calls.append(1), accumulation=accumulation):
            samples.append(batch.item())
            if (index + 1) % accumulation and index + 1 < len(loader):
                continue
            take_step(model, optimizer)
            if context.steps == 24 and context.rank == victim:
                mesh.barrier(TIMEOUT)  # On a busy machine, the claims of many steps could otherwise still be unsent.
            if context.steps == 25 and context.rank == victim:
                print(json.dumps({"samples": samples}), flush=True)
                signal.raise_signal(signal.SIGKILL)
            if context.steps == 5 and context.rank != victim:
                assert mesh.wait(lambda: context._group.peer_steps[victim] == 24, TIMEOUT)
                mesh.barrier(TIMEOUT)
                assert mesh.wait(lambda: victim in mesh.lost, TIMEOUT)
    print(json.dumps({"samples": samples, "calls": len(calls), "weight": model.weight.item()}))
