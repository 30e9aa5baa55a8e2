"""How much each worker contributes to the consensus under an exchange rule, for lessons 08 and 09."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn

from minilayup import LayUp, Task
from minilayup.gossip import Exchange, Message
from minilayup.topology import peers_of
from minilayup.weights.replica import Layer


class OneSided(Exchange):
    """An exchange rule for demonstrations: the receiver moves to the midpoint and the sender does not change."""

    conserves = "nothing"

    def send(self, i: int, j: int, mine: Layer) -> Message | None:
        return Message(mine.flat)

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        theirs.flat.lerp_(message.flat, 0.5)
        return None


@dataclass(frozen=True)
class OneSidedLayUp(LayUp):
    """LayUp with the `OneSided` exchange rule, which shows how a rule that conserves nothing affects training."""

    def exchange_rule(self) -> Exchange:
        return OneSided()


def one_sided_influence(graph: str, workers: int) -> list[float]:
    """Return the expected share of each worker's initial value in the consensus reached by one-sided pushes.

    The shares p are invariant in expectation: worker i loses ``p_i`` at the rate at which it receives pushes, and gains
    ``p_j`` at the rate at which it pushes to worker j.
    """
    gains = np.zeros((workers, workers))  # [i, j] is the probability that a push from i goes to j.
    for i, peers in enumerate(peers_of(graph, workers)):
        gains[i, peers] = 1 / len(peers)
    balance = np.vstack([gains - np.diag(gains.sum(0)), np.ones(workers)])
    shares = np.linalg.lstsq(balance, np.eye(workers + 1)[-1], rcond=None)[0]
    return [float(share) for share in shares]


def _zero_model() -> nn.Module:
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


def _quadratic_loss(module: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
    """Return half the mean squared distance between the model's single weight and the batch's targets."""
    targets = batch[0]
    weight: Tensor = module(torch.ones_like(targets))
    return (weight - targets).square().mean() / 2


def tug_of_war(workers: int) -> Task:
    """Return a task whose single weight converges to worker 0's share of the averaged model.

    The weight starts at 0. The samples of worker 0 pull it toward 1, and those of all other workers toward 0.
    """
    owner = torch.arange(workers).repeat_interleave(100)  # Serves as the label, by which shards are sorted.
    samples = (owner == 0).float()[:, None], owner
    return Task(_zero_model, samples, samples, _quadratic_loss, name="tug of war", skew=1.0)
