"""Synchronous push-sum as in Stochastic Gradient Push (SGP), where the receiver waits for each message."""

from collections.abc import Callable

import torch

from ...gossip import Exchange, Message
from ...weights.replica import Replica
from .pending import Delivery


class Push:
    """One worker's push-sum step in progress. Every worker must take part in the step.

    Construction sends a copy of the parameters and half of the push-sum weight to one peer. `merge` then receives the
    same from another peer.

    Args:
        exchange: The push-sum exchange rule.
        send_receive: The run's `minilayup.runtime.comm.collectives.Collectives.send_receive`.
        replica: The calling worker's replica.
        to: The worker to send to.
        source: The worker to receive from.
        writer: Index of the thread that merges the incoming message.

    Attributes:
        is_ready: Function that returns whether the peer's message has arrived, so that `merge` would not block.
    """

    def __init__(
        self,
        exchange: Exchange,
        send_receive: Callable[..., Delivery],
        replica: Replica,
        to: int,
        source: int,
        writer: int,
    ) -> None:
        self._exchange = exchange
        self._replica = replica
        self._source = source
        self._writer = writer

        messages = [exchange.send(replica.worker, to, layer) for layer in replica.layers]
        masses = [0.0 if message is None else message.mass for message in messages]
        mass_tensor = torch.tensor(masses, dtype=torch.float64, device=replica.device)
        self.is_ready, self._wait = send_receive(replica.worker, to, source, [mass_tensor, *replica.flats])

    def merge(self) -> None:
        """Wait for the peer's message and apply the push-sum update ``x_i += x_j``, ``w_i += w_j`` to each layer."""
        masses, *flats = self._wait()
        for layer, flat, mass in zip(self._replica.layers, flats, masses.tolist()):
            self._exchange.receive(self._source, self._replica.worker, layer, Message(flat, mass))
            layer.writes[self._writer] += 1
