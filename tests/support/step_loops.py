"""Loop bodies that rely on constant weights between two steps. Each returns whether it saw what PyTorch guarantees.

A body calls ``interrupt`` at the moment at which a merge would disturb it.
"""

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.checkpoint import CheckpointError, checkpoint

import minilayup as lu


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        self.router = nn.Linear(16, 4)
        self.experts = nn.ModuleList(nn.Linear(16, 16) for _ in range(4))

    def forward(self, x):
        gate, choice = self.router(x).softmax(-1).max(-1)
        for index, expert in enumerate(self.experts):
            [rows] = (choice == index).nonzero(as_tuple=True)
            x = x.index_add(0, rows, gate[rows, None] * expert(x[rows]).tanh())
        return x


def make_model():
    return nn.Sequential(Experts(), Experts())


def compute_loss(model, x):
    return F.mse_loss(model(x), x.flip(1))


def weights_are_constant(model, optimizer, x, state, interrupt):
    before = parameters_to_vector(model.parameters())
    compute_loss(model, x).backward()
    interrupt()
    return torch.equal(before, parameters_to_vector(model.parameters()))


def checkpointed_experts_are_recomputed(model, optimizer, x, state, interrupt):
    loss = checkpoint(compute_loss, model, x, use_reentrant=False)
    interrupt()
    try:
        loss.backward()
    except CheckpointError:
        return False
    return True


def two_passes_agree(model, optimizer, x, state, interrupt):
    with torch.no_grad():
        first = compute_loss(model, x)
    interrupt()
    second = compute_loss(model, x)
    second.backward()
    return torch.equal(first, second)


def mask_holds(model, optimizer, x, state, interrupt):
    weight = model[0].experts[0].weight
    weight.data[:8] = 0
    compute_loss(model, x).backward()
    interrupt()
    return not weight[:8].any()


def kept_state_dict_follows(model, optimizer, x, state, interrupt):
    compute_loss(model, x).backward()
    interrupt()
    optimizer.step()
    return all(map(torch.equal, state.values(), model.state_dict().values()))


LOOPS = [
    weights_are_constant,
    checkpointed_experts_are_recomputed,
    two_passes_agree,
    mask_holds,
    kept_state_dict_follows,
]


def run():
    """Run each body on this rank while its peers do the same, and count the failures and merges."""
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    state = model.state_dict()
    failures = {loop.__name__: 0 for loop in LOOPS}
    with lu.layup(model, optimizer, update="step", probability=1.0) as context:
        torch.manual_seed(context.rank)
        for loop in 10 * LOOPS:
            failures[loop.__name__] += not loop(model, optimizer, torch.randn(1024, 16), state, lambda: None)
            optimizer.step()
            optimizer.zero_grad()
    return {"failures": failures, "merges": sum(context._group.transport.merges)}
