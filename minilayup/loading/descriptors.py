"""The files and connections that a forked process inherits. Shared ones would mix up the processes' samples."""

import os
import socket
import stat
lazy import fcntl  # Available only on Linux and macOS.

OPEN_FILES = "/proc/self/fd"


def separate_descriptors() -> None:
    """Give this process its own position in each readable file, and end its connections. Only Linux allows this."""
    for name in os.listdir(OPEN_FILES) if os.path.isdir(OPEN_FILES) else ():
        descriptor = int(name)
        if descriptor <= 2 or not os.path.exists(f"{OPEN_FILES}/{name}"):
            continue
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISREG(mode):
            _reopen(descriptor)
        elif stat.S_ISSOCK(mode) and _is_connected_to_server(descriptor):
            # A client then finds its connection closed, and reconnects or raises. The parent's stays open.
            closed, peer = socket.socketpair()
            peer.close()
            _replace(descriptor, closed.detach())


def _reopen(descriptor: int) -> None:
    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
    if flags != os.O_WRONLY:
        own = os.open(f"{OPEN_FILES}/{descriptor}", flags)
        os.lseek(own, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
        _replace(descriptor, own)


def _is_connected_to_server(descriptor: int) -> bool:
    """Return whether a socket is a stream to a named peer, other than PyTorch's manager of shared memory."""
    # Wrapping the socket would otherwise apply a default timeout, which also makes the parent's socket non-blocking.
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)
    try:
        with socket.socket(fileno=os.dup(descriptor)) as connection:
            peer = connection.getpeername() if connection.type == socket.SOCK_STREAM else ""
    except OSError:  # It is not connected.
        return False
    finally:
        socket.setdefaulttimeout(timeout)
    return bool(peer) and not str(peer).endswith("/manager.sock")


def _replace(descriptor: int, replacement: int) -> None:
    os.dup2(replacement, descriptor, inheritable=os.get_inheritable(descriptor))
    os.close(replacement)
