"""Rendezvous: the ranks exchange their addresses through torchrun's key-value store and connect to each other.

torchrun gives each process its ``RANK``, the ``WORLD_SIZE`` and the store's location (``MASTER_ADDR`` and
``MASTER_PORT``). Each rank opens listening sockets, publishes their addresses and connects to all other ranks.

The store can contain stale entries from earlier runs and from processes that torchrun has restarted
(``--max-restarts``). The restart count cannot identify them, because each node counts separately. Rank 0 therefore
creates a randomly named namespace for each run and publishes the list of ranks that have joined it.

`minilayup.layup` prefers the ranks and the store of an initialized process group, because a script that starts its own
processes may have no such variables, or those of its node.

Another job may use the same port. The name of a job's first namespace therefore prefixes all its later ones. It is kept
in an environment variable, so that ranks which the job starts later belong to it as well.
"""

import json
import multiprocessing
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

import torch.distributed as dist
from torch.distributed import PrefixStore, Store, TCPStore  # type: ignore[attr-defined]

from ...errors import ArgumentError, WorkerLost
from ...host.process_state import LOOPBACK
from .mesh import EXIT_SECONDS, GRACE_SECONDS, Mesh
from .sockets import Listener

TOKEN_BYTES = 16  # Length of the random token that names a run's namespace and identifies its frames.
DEFAULT_PORT = 29500  # PyTorch's. A store without a port needs some number to select a route.
RETRY_SECONDS = 0.02
LISTENER_SECONDS = 0.1
CHECK_SECONDS = 0.5
CONNECT_SECONDS = 120.0  # Time to reach ranks that have already joined. Only a blocked port takes that long.
SIBLING_SECONDS = 30.0  # Time for which a rank waits for a rank 0 that has the same parent process.
NO_SOCKET = -1  # With this descriptor, TCPStore can share a store of this process, but cannot start one.
START_HINT = "Check that they were started, and that no other job uses MASTER_PORT. Look for errors in their output."
RESTART_HINT = (
    "This node was restarted by torchrun, and the other nodes may be continuing without it. "
    "Start all nodes with --max-restarts 0 and continue from a checkpoint with lu.resume."
)
Registration = list[str]  # A rank's entry in the store: its two listening addresses and a random nonce.


@dataclass(frozen=True)
class Ranks:
    """The distributed environment of one process, as set by torchrun.

    Attributes:
        rank: The global rank (``RANK``).
        ranks: Number of ranks (``WORLD_SIZE``).
        local: The rank within this node (``LOCAL_RANK``).
        here: Number of ranks on this node (``LOCAL_WORLD_SIZE``).
        address: Host of the rendezvous store (``MASTER_ADDR``).
        port: Port of the rendezvous store (``MASTER_PORT``).
        is_group: Whether the values come from the default process group, whose store is then used.
    """

    rank: int
    ranks: int
    local: int
    here: int
    address: str
    port: int
    is_group: bool = False

    @classmethod
    def from_environment(cls) -> Ranks:
        """Read the environment variables that torchrun sets.

        Raises:
            ArgumentError: If a variable is missing or invalid.
        """
        try:
            rank = int(os.environ["RANK"])
            world_size = int(os.environ["WORLD_SIZE"])
            return cls(
                rank=rank,
                ranks=world_size,
                local=int(os.environ.get("LOCAL_RANK", rank)),
                here=int(os.environ.get("LOCAL_WORLD_SIZE", world_size)),
                address=os.environ["MASTER_ADDR"],
                port=int(os.environ["MASTER_PORT"]),
            )
        except KeyError, ValueError:
            raise ArgumentError(
                "RANK, WORLD_SIZE, MASTER_ADDR or MASTER_PORT is missing or invalid. Launch with torchrun, for example "
                "'torchrun --nproc-per-node 2 -m minilayup train layup --engine torchrun'. "
                "On a single machine, engine='processes' needs no launcher, and neither does reading a checkpoint "
                "with lu.resume(path, samples=0)."
            ) from None

    @classmethod
    def from_group(cls) -> Ranks:
        """Describe the initialized default process group."""
        rank = dist.get_rank()
        world_size = dist.get_world_size()
        server = store = _get_group_store()
        while isinstance(server, PrefixStore):
            server = server.underlying_store
        if isinstance(server, TCPStore):
            # The launcher's count says nothing about a group that it has not started.
            is_launched = os.environ.get("WORLD_SIZE") == str(world_size)
            here = int(os.environ.get("LOCAL_WORLD_SIZE", world_size)) if is_launched else world_size
            return cls(rank, world_size, rank % here, here, server.host, server.port, is_group=True)

        store.set(f"host {rank}", socket.gethostname())  # A file has no address.
        hosts = [store.get(f"host {index}").decode() for index in range(world_size)]
        here = hosts.count(hosts[rank])
        address = LOOPBACK if here == world_size else os.environ.get("MASTER_ADDR", hosts[0])
        return cls(rank, world_size, rank % here, here, address, DEFAULT_PORT, is_group=True)

    @property
    def store(self) -> str:
        """The ``host:port`` of the rendezvous store."""
        return f"{self.address}:{self.port}"

    @property
    def is_multinode(self) -> bool:
        """Whether some ranks run on other nodes."""
        return self.here < self.ranks

    @property
    def job_variable(self) -> str:
        """The environment variable that identifies this process's job, once its ranks have connected."""
        return f"MINILAYUP_JOB_{self.port}_{self.ranks}"

    def environment(self) -> dict[str, str]:
        """Return the environment variables that torchrun would set for this rank."""
        return {
            "RANK": str(self.rank),
            "WORLD_SIZE": str(self.ranks),
            "LOCAL_RANK": str(self.local),
            "LOCAL_WORLD_SIZE": str(self.here),
            "MASTER_ADDR": self.address,
            "MASTER_PORT": str(self.port),
        }


class Deadline:
    """A timeout that spans several blocking calls and expires ``limit`` seconds after its creation."""

    def __init__(self, limit: float) -> None:
        self.limit = limit
        self._end = time.monotonic() + limit

    @property
    def remaining(self) -> float:
        """Seconds until the deadline, but at least 0.1, for calls that need a positive timeout."""
        return max(0.1, self._end - time.monotonic())

    @property
    def is_expired(self) -> bool:
        """Whether the deadline has passed."""
        return time.monotonic() > self._end

    def expire(self) -> None:
        """Make the deadline expire now, which also stops another thread that is polling it."""
        self._end = 0.0


def connect_ranks(
    ranks: Ranks, limit: float, silence: float, check: Callable[[], None] | None = None
) -> tuple[Store, Mesh]:
    """Open the rendezvous store and connect this rank to all other ranks.

    Args:
        ranks: This process's torchrun environment.
        limit: Seconds to wait for all ranks to join.
        silence: Heartbeat timeout of the mesh in seconds.
        check: Function that is called while waiting, and raises an exception if a rank cannot come.

    Returns:
        The run's namespace in the store, and the connected mesh.

    Raises:
        ArgumentError: If this rank must host the store, but another process uses the port.
        WorkerLost: If the store is unreachable or a rank does not join in time.
    """
    deadline = Deadline(limit)
    outcome: Future[tuple[Store, Mesh]] = Future()

    def connect() -> None:
        try:
            outcome.set_result(_connect_with_retries(ranks, deadline, silence))
        except BaseException as error:
            outcome.set_exception(error)

    # TCPStore blocks forever if its host freezes, so connect on a thread that can be abandoned.
    thread = threading.Thread(target=connect, name="minilayup-rendezvous", daemon=True)
    thread.start()
    try:
        patience = Deadline(limit + GRACE_SECONDS)
        while not wait([outcome], CHECK_SECONDS).done and not patience.is_expired:
            if check is not None:
                check()
    finally:  # Stop the thread after Ctrl-C as well.
        deadline.expire()
        thread.join(GRACE_SECONDS)

    if not outcome.done():
        raise WorkerLost(
            f"Rank {ranks.rank} got no response from the rendezvous store at {ranks.store} within {limit:g} s. "
            "Check whether that host is frozen."
        )
    store, mesh = outcome.result()
    os.environ.setdefault(ranks.job_variable, mesh.token.hex())
    mesh.exit_after = max(EXIT_SECONDS, silence)  # A custom loop learns of an eviction only at its next step.
    return store, mesh


def _connect_with_retries(ranks: Ranks, deadline: Deadline, silence: float) -> tuple[Store, Mesh]:
    """Repeat the rendezvous after store errors until the deadline.

    If the launcher provides no store, rank 0 hosts a new one for each run. A rank that is early for the next run can
    reach the previous store just before it closes.

    Returns:
        The rendezvous store with its keys prefixed by this run's ID, and the `Mesh` of connections to the other ranks.
    """
    while True:
        while ranks.rank and not ranks.is_group and not deadline.is_expired and not _has_listener(ranks):
            time.sleep(LISTENER_SECONDS)  # TCPStore would wait too, but at intervals that grow to many seconds.
        try:
            store = _get_group_store() if ranks.is_group else open_store(ranks, deadline.remaining)
            return connect_through_store(ranks, store, deadline, silence)
        except dist.DistError as error:
            if deadline.is_expired:
                raise WorkerLost(
                    f"Rank {ranks.rank} could not reach the rendezvous store at {ranks.store} within "
                    f"{deadline.limit:g} s ({error}). Check MASTER_ADDR and MASTER_PORT."
                ) from None
            time.sleep(RETRY_SECONDS)


def _get_group_store() -> Store:
    """Return this library's part of the default process group's store."""
    return PrefixStore("minilayup", dist.distributed_c10d._get_default_store())


def open_store(ranks: Ranks, limit: float) -> Store:
    """Open this job's part of the rendezvous store, with a timeout of ``limit`` seconds.

    Rank 0 hosts the store unless the launcher does.

    Raises:
        ArgumentError: If this rank must host the store, but another process uses the port.
    """
    is_master = ranks.rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
    descriptor = _listen_locally(ranks) if is_master and is_loopback(find_local_address(ranks)) else None
    try:
        tcp_store = TCPStore(
            ranks.address,
            ranks.port,
            world_size=ranks.ranks,
            is_master=is_master,
            timeout=timedelta(seconds=limit),
            wait_for_workers=False,
            multi_tenant=True,  # The user's init_process_group may have opened a store on the same port.
            master_listen_fd=descriptor,
        )
    except dist.DistError as error:
        if "already in use" in str(error) or (descriptor == NO_SOCKET and _has_listener(ranks)):
            raise ArgumentError(
                f"Port {ranks.port} is in use, probably by another job. Give each job its own MASTER_PORT. "
                "Persistent DataLoader workers also hold the port of a destroyed process group, so destroy it last."
            ) from None
        raise
    job = os.environ.get(ranks.job_variable)
    store = PrefixStore(f"minilayup {ranks.ranks} {job}", tcp_store)
    if job is None:
        _wait_for_sibling(ranks, store, min(SIBLING_SECONDS, limit / 2))
    return store


def _listen_locally(ranks: Ranks) -> int | None:
    """Return the socket descriptor for the store of a job on one host. `TCPStore` itself listens on all addresses.

    Returns:
        The descriptor, `NO_SOCKET` if the port has a listener, or None to let `TCPStore` bind it or report the error.
    """
    if _has_listener(ranks):
        return NO_SOCKET
    family = socket.AF_INET6 if ":" in ranks.address else socket.AF_INET
    try:
        return socket.create_server((ranks.address, ranks.port), family=family).detach()
    except OSError:
        return NO_SOCKET if _has_listener(ranks) else None  # Another job may have just taken the port.


def _has_listener(ranks: Ranks) -> bool:
    """Return whether the store's port accepts connections.

    Binding the port would not tell, because macOS lets a loopback listener share it with one on all addresses.
    """
    try:
        socket.create_connection((ranks.address, ranks.port), CHECK_SECONDS).close()
    except OSError:
        return False
    return True


def _wait_for_sibling(ranks: Ranks, store: Store, limit: float) -> None:
    """Wait up to ``limit`` seconds for a rank 0 from the same ``mp.spawn`` call, so that two such jobs stay apart.

    The rank then joins any rank 0, because several parent processes may also start one job together.
    """
    parent = multiprocessing.parent_process()
    key = f"parent {parent and parent.pid}"
    if ranks.rank == 0:
        store.set(key, "")
        store.set(f"parent {os.getpid()}", "")  # Rank 0 may itself have started the other ranks.
    elif parent and is_loopback(find_local_address(ranks)):
        with suppress(dist.DistStoreError):
            store.wait([key], timedelta(seconds=limit))


def connect_through_store(ranks: Ranks, store: Store, deadline: Deadline, silence: float) -> tuple[Store, Mesh]:
    """Connect this rank to all other ranks, exchanging addresses through an open rendezvous store.

    Returns:
        The store with its keys prefixed by this run's ID, and the `Mesh` of connections to the other ranks.
    """
    listener = Listener(find_local_address(ranks))
    try:
        nonce = secrets.token_hex(4)  # An earlier process may have used the same ports.
        token, registrations = _register(ranks, store, [*listener.addresses, nonce], deadline)
    except BaseException:
        listener.close()
        raise

    peers = {peer: addresses for peer, (*addresses, _) in enumerate(registrations) if peer != ranks.rank}
    connecting = Deadline(min(deadline.limit, max(CONNECT_SECONDS, silence)))
    mesh = Mesh(ranks.rank, listener, peers, token=bytes.fromhex(token), silence=silence, start=deadline.remaining)
    while not mesh.wait(lambda: not mesh.pending_peers, min(deadline.remaining, connecting.remaining)):
        if deadline.is_expired or connecting.is_expired:
            missing = ", ".join(f"rank {peer} at {peers[peer][0]}" for peer in mesh.pending_peers)
            mesh.close("could not connect to all ranks")
            raise WorkerLost(
                f"Rank {ranks.rank} received no heartbeat from {missing} within {connecting.limit:g} s. "
                "Check that the nodes can reach each other on any TCP port."
            )
    return PrefixStore(token, store), mesh


def _register(
    ranks: Ranks, store: Store, registration: Registration, deadline: Deadline
) -> tuple[str, list[Registration]]:
    """Register this rank in the rendezvous store, and return the run's ID and the registrations of all ranks.

    The latest namespace may still be that of an earlier run, so this retries until rank 0 lists the registration.
    """
    if ranks.rank == 0:
        store.set("token", secrets.token_hex(TOKEN_BYTES))

    while True:
        missing = []
        if store.check(["token"]):
            token = store.get("token").decode()
            namespace = PrefixStore(token, store)
            namespace.set(str(ranks.rank), json.dumps(registration))

            missing = [rank for rank in range(ranks.ranks) if not namespace.check([str(rank)])]
            if ranks.rank == 0 and not missing:
                registrations = [json.loads(namespace.get(str(rank))) for rank in range(ranks.ranks)]
                namespace.set("all", json.dumps(registrations))
            if namespace.check(["all"]):
                registrations = json.loads(namespace.get("all"))
                if registration in registrations:
                    return token, registrations

        if deadline.is_expired:
            missing = missing or [0]  # No namespace, or only a complete old one: rank 0 has not created this run's.
            was_restarted = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
            hint = RESTART_HINT if was_restarted and ranks.is_multinode else START_HINT
            raise WorkerLost(f"Ranks {missing} did not join the run within {deadline.limit:g} s. {hint}")
        time.sleep(RETRY_SECONDS)


def find_local_address(ranks: Ranks) -> str:
    """Return the IP address to listen on: loopback on one node, and otherwise the one on the route to the store.

    Raises:
        ArgumentError: If it is a loopback address although the run has several nodes.
    """
    if os.environ.get("LOCAL_WORLD_SIZE") == str(ranks.ranks):  # `Ranks.here` only assumes this if it is not set.
        return LOOPBACK
    candidates = socket.getaddrinfo(ranks.address, ranks.port, type=socket.SOCK_DGRAM)
    family, socket_type, protocol, _, store_address = candidates[0]
    with socket.socket(family, socket_type, protocol) as probe:
        probe.connect(store_address)  # Connecting a UDP socket selects a route and sends nothing.
        address = str(probe.getsockname()[0])

    if is_loopback(address) and ranks.is_multinode:
        raise ArgumentError(
            f"With MASTER_ADDR={ranks.address!r}, rank {ranks.rank} would listen on the loopback address {address}, "
            "which other nodes cannot reach. Pass torchrun the address that the other nodes use for this node: "
            "as --master-addr, or as --local-addr with --rdzv-backend c10d."
        )
    return address


def is_loopback(address: str) -> bool:
    """Return whether only this host can reach an IP address."""
    return address.startswith("127.") or address == "::1"
