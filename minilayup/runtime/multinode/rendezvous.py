"""How the ranks of several machines find one another: by torchrun's store.

torchrun tells each process its ``RANK``, how many there are (``WORLD_SIZE``) and where the store is (``MASTER_ADDR``,
``MASTER_PORT``).  Each rank listens, writes its addresses into the store, and has pipes to all others.

The store may be older than these processes: it keeps what earlier runs have left, and what was written by processes
that torchrun has replaced since (``--max-restarts``).  How often it has is no help, for each machine counts for itself.
So rank 0 opens a room with a new name in the store for each run, and lists who has come.
"""

from __future__ import annotations

import json
import os
import secrets
import socket
import threading
import time
from dataclasses import dataclass
from datetime import timedelta

import torch.distributed as dist
from torch.distributed import PrefixStore, Store, TCPStore  # type: ignore[attr-defined]

from ...errors import ArgumentError, WorkerLost
from .mesh import GRACE, Mesh
from .sockets import Doors

TOKEN = 16  # bytes that name a run, and prove that a frame belongs to it
ALONE = (
    "; after a restart by torchrun the others may be going on without this machine: start all with --max-restarts 0, "
    "and continue from a save with lu.resume"
)
Address = list[str]  # of both doors, and a word that no other process has


@dataclass(frozen=True)
class Ranks:
    """This process among those that torchrun has started.  ``local``: its number on this machine."""

    rank: int
    ranks: int
    local: int
    here: int
    address: str
    port: int

    @classmethod
    def from_environment(cls) -> Ranks:
        """What torchrun has told this process.

        Raises: `ArgumentError` if nobody has.
        """
        try:
            rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
            port = int(os.environ["MASTER_PORT"])
            return cls(
                rank,
                ranks,
                int(os.environ.get("LOCAL_RANK", rank)),
                int(os.environ.get("LOCAL_WORLD_SIZE", ranks)),
                os.environ["MASTER_ADDR"],
                port,
            )
        except (KeyError, ValueError):
            raise ArgumentError(
                "RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT are not set, as torchrun does: start with "
                "'torchrun --nproc-per-node 2 -m minilayup train layup --engine torchrun', say; on one machine "
                "engine='processes' needs no launcher"
            ) from None

    @property
    def store(self) -> str:
        """Where the store is that all ranks share."""
        return f"{self.address}:{self.port}"

    def environment(self) -> dict[str, str]:
        """What torchrun would tell such a process."""
        told = {"RANK": self.rank, "WORLD_SIZE": self.ranks, "LOCAL_RANK": self.local, "LOCAL_WORLD_SIZE": self.here,
                "MASTER_ADDR": self.address, "MASTER_PORT": self.port}  # fmt: skip
        return {name: str(value) for name, value in told.items()}


class Deadline:
    """Until when to wait.  ``give_up`` ends the waiting at once, also of another thread."""

    def __init__(self, limit: float) -> None:
        self.limit, self._end = limit, time.monotonic() + limit

    @property
    def left(self) -> float:
        """Seconds, for a call that must have some."""
        return max(0.1, self._end - time.monotonic())

    @property
    def over(self) -> bool:
        return time.monotonic() > self._end

    def give_up(self) -> None:
        self._end = 0.0


def assemble(ranks: Ranks, limit: float, silence: float) -> tuple[Store, Mesh]:
    """Open the store that all ranks share, and connect this rank with all others; returns this run's room in it.

    Where the launcher has no store, each run of rank 0 has one of its own.  Who is early for the next run finds that of
    the last one, which closes, and tries again.

    Args:
        limit: seconds for all to be there.
        silence: see `minilayup.runtime.multinode.mesh.Mesh`.

    Raises: `WorkerLost` if the store cannot be reached in time, or naming those who are not there.
    """
    deadline = Deadline(limit)
    came: list[tuple[Store, Mesh] | BaseException] = []

    def come() -> None:
        try:
            came.append(_try_to_meet(ranks, deadline, silence))
        except BaseException as error:
            came.append(error)

    # If the store's host freezes, torch waits for its answer without end.  So somebody else does that.
    thread = threading.Thread(target=come, name="minilayup-meet", daemon=True)
    thread.start()
    try:
        thread.join(limit + GRACE)
    finally:  # also after Ctrl-C
        deadline.give_up()
        thread.join(GRACE)
    if not came:
        raise WorkerLost(
            f"rank {ranks.rank} has no answer from the store at {ranks.store} within {limit:g} s: is it frozen?"
        )
    if isinstance(came[0], BaseException):
        raise came[0]
    return came[0]


def _try_to_meet(ranks: Ranks, deadline: Deadline, silence: float) -> tuple[Store, Mesh]:
    while True:
        try:
            return meet(ranks, open_store(ranks, deadline.left), deadline, silence)
        except dist.DistError as error:
            if deadline.over:
                raise WorkerLost(
                    f"rank {ranks.rank} cannot reach the store at {ranks.store} within {deadline.limit:g} s ({error})"
                ) from None
            time.sleep(0.02)


def open_store(ranks: Ranks, limit: float) -> Store:
    """The store that all ranks share: the launcher's own, or rank 0's."""
    by_launcher = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    store = TCPStore(
        ranks.address,
        ranks.port,
        ranks.ranks,
        is_master=ranks.rank == 0 and not by_launcher,
        timeout=timedelta(seconds=limit),
        wait_for_workers=False,
        multi_tenant=True,  # somebody's init_process_group may have made one on the same port
    )
    return PrefixStore("minilayup", store)


def meet(ranks: Ranks, store: Store, deadline: Deadline, silence: float) -> tuple[Store, Mesh]:
    """Connect this rank with all others, as `assemble` does, through an open store."""
    host = own_address(ranks)
    doors = Doors(host)
    try:
        own = [*doors.addresses, secrets.token_hex(4)]  # an earlier process may have had the same ports
        name, addresses = _gather(ranks, store, own, deadline)
    except BaseException:
        doors.close()
        raise
    peers = {peer: address[:2] for peer, address in enumerate(addresses) if peer != ranks.rank}
    mesh = Mesh(ranks.rank, doors, peers, bytes.fromhex(name), silence)
    while not mesh.wait(lambda: not mesh.unheard, deadline.left):
        if deadline.over:
            missing = ", ".join(f"{peer} at {addresses[peer][0]}" for peer in mesh.unheard)
            mesh.close("was not heard by all")
            raise WorkerLost(f"rank {ranks.rank} has not heard rank {missing} within {deadline.limit:g} s")
    return PrefixStore(name, store), mesh


def _gather(ranks: Ranks, store: Store, own: Address, deadline: Deadline) -> tuple[str, list[Address]]:
    """Enter the newest room until this rank is on the list there (at first it may be an earlier run's); the room's name
    and the addresses of all."""
    if ranks.rank == 0:
        store.set("room", secrets.token_hex(TOKEN))
    while True:
        missing = [0]
        if store.check(["room"]):
            name = store.get("room").decode()
            room = PrefixStore(name, store)
            room.set(str(ranks.rank), json.dumps(own))
            missing = [rank for rank in range(ranks.ranks) if not room.check([str(rank)])]
            if ranks.rank == 0 and not missing:
                room.set("all", json.dumps([json.loads(room.get(str(rank))) for rank in range(ranks.ranks)]))
            if room.check(["all"]) and own in (addresses := json.loads(room.get("all"))):
                return name, addresses
        if deadline.over:
            who = ", ".join(map(str, missing or [0]))  # an earlier room is complete: rank 0 has opened no new one
            restarted = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0" and ranks.here < ranks.ranks
            raise WorkerLost(f"ranks {who} were not there within {deadline.limit:g} s{ALONE * restarted}")
        time.sleep(0.02)


def own_address(ranks: Ranks) -> str:
    """The address of this machine on the way to the store.

    Raises: `ArgumentError` if only this machine could reach it, but there are others.
    """
    family, kind, protocol, _, where = socket.getaddrinfo(ranks.address, ranks.port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind, protocol) as probe:
        probe.connect(where)  # sends nothing
        address = str(probe.getsockname()[0])
    if address.startswith("127.") or address == "::1":
        if ranks.here < ranks.ranks:
            raise ArgumentError(
                f"rank {ranks.rank} would be at {address}, where others cannot reach it: {ranks.address!r} means "
                "this machine itself here. Give torchrun the address that the others use"
            )
    return address
