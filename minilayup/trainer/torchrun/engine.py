"""The torchrun engine: one worker per rank, on one node or several.

Ranks share no memory. Each rank broadcasts its progress and sends layers over the network. At the end the leader, which
is the lowest live rank, gathers the result. A rank whose process or node fails is *lost*: asynchronous methods continue
without it, and synchronous methods stop with an error.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from ...errors import ArgumentError, DataError, number
lazy from ...runtime.network.handshake import announce_error  # It loads ZeroMQ.


@dataclass(frozen=True)
class Torchrun:
    """An engine that runs one worker in each process started by torchrun and measures wall-clock time.

    Data of any size travel in frames of at most 16 MiB, and a connection that announces a larger one is dropped. Every
    frame counts as a heartbeat, and senders adapt to the link's speed, so transfers may take any time. However, if you
    set ``silence``, a link must carry 32 KiB for each pair of sender and receiver within that time, plus other queued
    traffic. A collective must finish within 30 minutes or twice ``patience``, whichever is longer, unless you create
    the process group with another timeout.

    An evaluation has no time limit, as long as the leader sends heartbeats. An asynchronous rank that is cut off cannot
    tell this from the loss of its peers, and continues alone.

    A rank that was declared lost exits after five seconds if it is stuck. In `minilayup.layup`, it raises `WorkerLost`
    at the loop's next step, and exits if that takes over ``silence`` seconds (at least five). When it rejoins from a
    checkpoint, it gets an equal share of the lost push-sum weight. Its optimizer state, loss scale and dropout seed are
    new, and its schedule continues.

    Args:
        start: Seconds to wait for all ranks to join.
        silence: Heartbeat timeout: seconds without any message from a rank before it counts as lost. By default, a
            silent rank gets ``patience`` seconds if its host is reachable, and otherwise 6. A rank that exits is
            always noticed at once.
        patience: Seconds without a batch before a rank considers itself hung, notifies its peers and exits. Time spent
            waiting for the network or for other ranks does not count. Time in a collective that the loss or the model
            calls does count.
    """

    start: float = 1800.0
    silence: float | None = None
    patience: float = 1800.0

    def __post_init__(self) -> None:
        number("start", self.start, 0, open_low=True)
        number("patience", self.patience, 0, open_low=True)
        if self.silence is not None:
            number("silence", self.silence, 0, open_low=True)


@contextmanager
def report_startup_errors() -> Iterator[None]:
    """Under torchrun, pass an error about a checkpoint file on to the other ranks, which would wait for this one."""
    try:
        yield
    except (ArgumentError, DataError) as error:
        if os.environ.get("WORLD_SIZE", "1") != "1":
            announce_error(error)
        raise
