"""Hosts that share nothing but a network, all on this machine: to try and to time runs over several machines.

A host is one command in Linux namespaces of its own, for its processes and its network, as in a container.  A cable (a
pair of virtual Ethernet devices) leads to a switch (a bridge, in a namespace of its own).  Namespaces end with their
first process, and that one is killed when this program ends, however it ends.  So nothing is left to be removed, and
nothing has a name by which two networks at a time could meet.
"""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence

ALONE = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]
PLUGGED_IN = ["sh", "-c", 'echo && read _ && "$@"', "sh"]  # says that it is there, and waits for its cable

Host = subprocess.Popen[str]  # ``kill()`` ends all its processes at once


class NoNetwork(RuntimeError):
    """This machine cannot have such a network; the text says why."""


class Network:
    """A switch and the hosts on it; host k has the address ``10.0.0.<k + 1>``.

    Usage: ``with Network() as network: host = network.start(["hostname"])``; at the end all hosts are killed.

    Args:
        mbits: what each cable carries in each direction, in Mbit/s; default: as much as the machine can.

    Raises: `NoNetwork`: it takes Linux, root, and ``ip`` and ``tc``.
    """

    def __init__(self, mbits: float | None = None) -> None:
        self.hosts: list[Host] = []
        self._mbits = mbits
        self._switch = _alone(["true"])  # waits for ever
        try:
            _configure(self._switch, "ip link add switch type bridge", "ip link set switch up")
        except BaseException:
            self.close()
            raise

    def start(self, command: Sequence[str], environment: Mapping[str, str] | None = None) -> Host:
        """Plug in a new host that runs one command; all it says comes out of ``stdout``."""
        host, number = _alone(command, environment), len(self.hosts)
        self.hosts.append(host)
        _configure(
            self._switch,
            f"ip link add port{number} type veth peer name eth0 netns {host.pid}",
            f"ip link set port{number} master switch up",
        )
        _configure(
            host, f"ip address add {self.address(number)}/24 dev eth0", "ip link set eth0 up", "ip link set lo up"
        )
        if self._mbits is not None:
            self.slow_down(number, self._mbits)
        assert host.stdin is not None
        host.stdin.write("\n")
        host.stdin.flush()
        return host

    @staticmethod
    def address(host: int) -> str:
        """The address of a host, also of one that is still to be started."""
        return f"10.0.0.{host + 1}"

    def slow_down(self, host: int, mbits: float) -> None:
        """Let a host's cable carry only so many Mbit/s in each direction."""
        for end, device in ((self.hosts[host], "eth0"), (self._switch, f"port{host}")):
            _configure(end, f"tc qdisc replace dev {device} root tbf rate {mbits}mbit burst 128kb latency 50ms")

    def unplug(self, host: int) -> None:
        """From now on nothing gets to a host or away from it, and nobody is told."""
        _configure(self._switch, f"ip link set port{host} down")

    def close(self) -> None:
        """Kill all hosts."""
        for process in (*self.hosts, self._switch):
            process.kill()
        for process in (*self.hosts, self._switch):
            process.communicate()

    def __enter__(self) -> Network:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def _alone(command: Sequence[str], environment: Mapping[str, str] | None = None) -> Host:
    """A command in namespaces of its own, which waits for a line on its standard input."""
    pipe, also = subprocess.PIPE, subprocess.STDOUT
    try:
        process = subprocess.Popen(
            [*ALONE, *PLUGGED_IN, *command], env=environment, stdin=pipe, stdout=pipe, stderr=also, text=True
        )
    except FileNotFoundError as error:
        raise NoNetwork(
            f"there is no {error.filename}: hosts on one machine are made with Linux's namespaces"
        ) from None
    assert process.stdout is not None
    said = process.stdout.readline()
    if said != "\n":
        process.communicate()
        raise NoNetwork(f"Linux gives this program no namespaces ({said.strip()}): run it as root")
    return process


def _configure(host: Host, *commands: str) -> None:
    """Run commands in the network of a host."""
    for command in commands:
        entered = ["nsenter", "--target", str(host.pid), "--net", *command.split()]
        done = subprocess.run(entered, capture_output=True, text=True)
        if done.returncode:
            raise NoNetwork(f"'{command}' failed: {done.stderr.strip()}")
