"""A push that its receiver waits for: neighbours exchange halves of their masses in step, as in SGP."""

from __future__ import annotations

from collections.abc import Callable

import torch

from ...gossip import Exchange, Message
from ...replica import Replica
from .pending import Delivery


class Push:
    """Half of the mass of ``mine`` leaves with a copy of its weights for one worker; the same is to come of another.

    Args:
        send_receive: that of a `minilayup.runtime.comm.collectives.Meeting`.
        to, source: the two other workers.  Each worker must do the same with its own.
        writer: the program that merges.
    """

    def __init__(
        self,
        exchange: Exchange,
        send_receive: Callable[..., Delivery],
        mine: Replica,
        to: int,
        source: int,
        writer: int,
    ) -> None:
        self._exchange, self._mine, self._source, self._writer = exchange, mine, source, writer
        messages = [exchange.send(mine.worker, to, layer) for layer in mine.layers]
        masses = [0.0 if message is None else message.mass for message in messages]
        as_tensor = torch.tensor(masses, dtype=torch.float64, device=mine.flats[0].device)
        self._delivery = send_receive(mine.worker, to, source, [as_tensor, *mine.flats])

    def is_there(self) -> bool:
        """Whether `merge` need not wait."""
        return self._delivery.is_there()

    def merge(self) -> None:
        """Wait for the message, and merge it: ``x_i += x_j``, ``w_i += w_j``."""
        masses, *flats = self._delivery.wait()
        for layer, flat, mass in zip(self._mine.layers, flats, masses.tolist()):
            self._exchange.receive(self._source, self._mine.worker, layer, Message(flat, mass))
            layer.writes[self._writer] += 1
