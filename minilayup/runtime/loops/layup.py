"""LayUp for those who have a training loop: in `layup`, ``loss.backward()`` writes each layer and gossips with it.

Each process has a rank, from torchrun or from `minilayup.launch`, and trains a replica of its own in a loop of its own.
"""

from __future__ import annotations

from types import TracebackType

import torch
from torch import Tensor, nn

from ...clocks import RealClock
from ...errors import ArgumentError, number, positive_int
from ...gossip import source
from ...hooks import Grads
from ...memory import Memory
from ...methods.layup import LayUp
from ...replica import Replica
from ...rules import Rule, Schedule
from ..checkpoint.config import describe
from ..gpu.streams import SideStreams, wait_for
from ..multinode.engine import Torchrun
from ..multinode.gather import agree, joined, pack, unpack
from ..multinode.rendezvous import Ranks, assemble
from ..multinode.transport import Wire
from ..results.snapshot import Snapshot, load, mean_buffers, mean_layers
from .layerwise import layerwise


class layup(layerwise):
    """`layerwise`, and each layer that is written may be put into a peer's replica, as in `minilayup.methods.LayUp`.

    ::

        with lu.layup(model, lu.rules.SGD(lr=0.1)) as ranks:
            for x, y in loader:  # of this rank: torch's DistributedSampler(data, ranks.ranks, ranks.rank), say
                loss = F.cross_entropy(model(x), y)
                loss.backward()

    All ranks begin with the same weights.  A put never waits, and no rank waits for another before the end of the
    block; there, all become the mean model.  A machine that is lost is left out, and the others go on; on one machine
    `minilayup.launch` and torchrun end all processes when one has failed.

    Args:
        exchange, probability: how replicas are merged, and how often, see `minilayup.methods.LayUp`.
        seed: of the choice of peers.
        average: False: on leaving, each rank keeps its own replica.
        silence: seconds without a word from a rank after which it is given up.  A process that has ended is missed at
            once; one that reads or sorts much data may hold Python's lock, and say nothing, for many seconds.
        model, rule, schedule, batch_size, micro_batches, layers: as for `layerwise`; a schedule sees this rank's
            samples.

    Attributes:
        rank, ranks: the number of this process, and how many there are.

    Raises:
        ArgumentError: if nobody has given this process a rank, or the ranks have different models or settings.
        WorkerLost: if ranks are missing at the start, or the others have given this one up.
    """

    def __init__(
        self,
        model: nn.Module,
        rule: Rule | None = None,
        *,
        exchange: str = "average",
        probability: float = 0.5,
        seed: int = 0,
        average: bool = True,
        silence: float = 60.0,
        schedule: Schedule | None = None,
        batch_size: int | None = None,
        micro_batches: int = 1,
        layers: str | list[str] = "module",
    ) -> None:
        super().__init__(
            model, rule, schedule=schedule, batch_size=batch_size, micro_batches=micro_batches, layers=layers
        )
        try:
            self._where = Ranks.from_environment()
        except ArgumentError:
            raise ArgumentError(
                "lu.layup finds its peers as ranks, and this process has none: put your loop into a function of a file "
                "and call lu.launch(my_loop.loop, 2), or start the file with 'torchrun --nproc-per-node 2 my_loop.py'"
            ) from None
        self.rank, self.ranks = self._where.rank, self._where.ranks
        self._method = LayUp(self.ranks, exchange=exchange, probability=probability)
        self._silence = number("silence", silence, 0, open_low=True)
        self._random, self._average = source(self.rank, positive_int("seed", seed, at_least=0)), average

    def __enter__(self) -> layup:
        limits = Torchrun()
        _, self._mesh = assemble(self._where, limits.start, self._silence)
        try:
            weights = [tensor.detach() for tensor in (*self._model.parameters(), *self._model.buffers())]
            said = {"method": repr(describe(self._method)), "rule": repr(describe(self.rule))}
            agree(self._mesh, said, weights, limits.start)
            super().__enter__()
            try:
                self._mesh.decide(b"", lambda reports: b"", limits.start)  # all can take a put now
            except BaseException as error:
                super().__exit__(type(error), error, None)
                raise
        except BaseException as error:
            self._mesh.close(f"ended with {type(error).__name__}: {error}")
            raise
        self._peer = self._choose()
        return self

    def _lay_out(self, device: torch.device, memory: Memory) -> Replica:
        """The replica, and the wire that its layers are put over; a second writer merges what comes."""
        replica = Replica(self._model, self.rank, 2, self._layers, device, memory)
        exchange = self._method.exchange_rule()
        exchange.begin(len(replica.layers), self.ranks, memory)
        exchange.join(replica, memory)
        sides = SideStreams(in_order=exchange.in_order)
        self._wire = Wire(self._mesh, RealClock(), sides, exchange, 2, memory)
        self._wire.replica = replica
        self._mesh.on_lost = lambda peer, why: self._wire.forget(peer)
        return replica

    def _choose(self) -> int | None:
        """The peer of the next step, or None."""
        return self._method.choose_or_skip([rank for rank in self._mesh.living if rank != self.rank], self._random)

    def _write(self, index: int, grads: Grads) -> None:
        super()._write(index, grads)
        if self._peer is not None:
            with torch.no_grad():
                self._wire.send(self._peer, index, 0)

    def _lay_anew(self, why: str) -> None:
        raise ArgumentError(
            f"{why}: inside lu.layup all ranks must have the same layers. Leave the block, change the model on every "
            "rank, and begin a new one"
        )

    def _forward(self) -> None:
        super()._forward()
        wait_for(self._wire.sides.of(self.rank), self._replica.device)  # what the last step has put is read by then

    def _stepped(self) -> None:
        super()._stepped()
        self._mesh.check()
        self._peer = self._choose()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        try:
            if kind is None:
                self._places.take_back()
                self._wire.finish()
                if self._average:
                    self._become_the_mean()
                self._places.hand_out()
            else:
                self._mesh.close(f"ended with {kind.__name__}: {error}")
        finally:
            self._mesh.close()
            super().__exit__(kind, error, where)

    def _become_the_mean(self) -> None:
        """With the weights that the exchange rule conserves, as in `minilayup.runtime.results.evaluate`."""
        layers, buffers = [layer.flat for layer in self._replica.layers], self._replica.buffers()
        weights = [self._wire.exchange.weight(layer.index, self.rank) for layer in self._replica.layers]
        own = Snapshot(0, 0, 0.0, 0.0, [layers], [buffers], [weights])

        def mean(reports: dict[int, bytes]) -> bytes:
            whole = joined([Snapshot(**unpack(report)) for _, report in sorted(reports.items())])
            return pack([mean_layers(whole), mean_buffers(whole)])

        agreed: list[list[Tensor]] = unpack(self._mesh.decide(pack(vars(own)), mean, None))
        with torch.no_grad():
            load(self._replica, *agreed)
