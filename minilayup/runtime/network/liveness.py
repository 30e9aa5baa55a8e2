"""Detection of ranks that die between two `minilayup.layup` contexts, when no heartbeats are sent."""

import socket
import weakref
from contextlib import ExitStack

from ...errors import WorkerLost
from .mesh import Mesh

PROBES = 5  # Unanswered keepalive probes after which a host counts as lost.


class Liveness:
    """An idle TCP connection to each rank. Creating it is a collective.

    The operating system resets a connection when its process exits, and probes whether its host is reachable. That
    needs no thread, and no call of ``accept``.

    Args:
        mesh: The connections of the current context, whose ``silence`` also applies to an unreachable host.
        host: This rank's IP address.
    """

    def __init__(self, mesh: Mesh, host: str) -> None:
        sockets = ExitStack()
        weakref.finalize(self, sockets.close)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        server = sockets.enter_context(socket.create_server((host, 0), family=family, backlog=mesh.ranks))
        addresses = mesh.all_gather(server.getsockname())

        interval = int(min(max(mesh.silence / (PROBES + 1), 1), 3600))
        options = {"KEEPIDLE": interval, "KEEPALIVE": interval, "KEEPINTVL": interval, "KEEPCNT": PROBES}
        self._connections = {}
        for rank, address in addresses.items():
            connection = self._connections[rank] = sockets.enter_context(socket.socket(family))
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, True)
            for name, value in options.items():
                if option := getattr(socket, f"TCP_{name}", None):  # KEEPALIVE is macOS's name for KEEPIDLE.
                    connection.setsockopt(socket.IPPROTO_TCP, option, value)
            connection.setblocking(False)
            connection.connect_ex(address)  # `check` reports a failure.

    def check(self) -> None:
        """Raise `WorkerLost` if a rank has exited or its host is unreachable."""
        for rank, connection in self._connections.items():
            try:
                connection.recv(1)
            except BlockingIOError:
                continue
            except OSError as error:
                raise WorkerLost(
                    f"Rank {rank} has exited or is unreachable ({error}), so no further lu.layup context can start. "
                    "Look for errors in its output, and resume all ranks from a checkpoint."
                ) from None
