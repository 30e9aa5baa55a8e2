"""A simulated cluster on one machine, for testing and timing multi-node runs.

Each host runs one command in separate Linux PID and network namespaces, like a container. A veth pair connects it to a
switch, which is a bridge in another namespace. A namespace ends with its first process, and that process is killed
when the parent exits for any reason, so no cleanup is needed. The namespaces are anonymous, so concurrent networks
cannot collide.
"""

import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack

from .timing import Unavailable

ISOLATE = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]
WAIT_FOR_LINK = ["sh", "-c", 'echo && read _ && "$@"', "sh"]  # Signals readiness, then waits for a line on stdin.

Host = subprocess.Popen[str]  # ``kill()`` ends all of the host's processes.


class NoNetwork(Unavailable):
    """The error raised when this machine cannot create a simulated network."""


class VirtualNetwork(ExitStack):
    """A virtual switch and its hosts. Host k has the address ``10.0.0.<k + 1>``.

    Use it as ``with VirtualNetwork() as network: host = network.start(["hostname"])``. All hosts are killed on exit.

    Args:
        mbits: Bandwidth of each link in each direction, in Mbit/s. Unlimited by default.
        burst_kb: Kilobytes that an idle link passes at once, regardless of its bandwidth.

    Raises:
        NoNetwork: If Linux, root privileges, ``ip`` or ``tc`` are unavailable.
    """

    def __init__(self, mbits: float | None = None, burst_kb: int = 128) -> None:
        super().__init__()
        self.hosts: list[Host] = []
        self._mbits = mbits
        self._burst_kb = burst_kb
        self._switch = self._start_isolated(["true"])  # Never receives its line, so it keeps the namespace alive.
        try:
            _configure(self._switch, "ip link add switch type bridge", "ip link set switch up")
        except BaseException:
            self.close()
            raise

    def start(self, command: Sequence[str], environment: Mapping[str, str] | None = None) -> Host:
        """Run a command on a new simulated host and return its process, with stderr merged into ``stdout``."""
        host = self._start_isolated(command, environment)
        index = len(self.hosts)
        self.hosts.append(host)
        _configure(
            self._switch,
            f"ip link add port{index} type veth peer name eth0 netns {host.pid}",
            f"ip link set port{index} master switch up",
        )
        _configure(
            host, f"ip address add {self.address(index)}/24 dev eth0", "ip link set eth0 up", "ip link set lo up"
        )
        if self._mbits is not None:
            self.slow_down(index, self._mbits)

        assert host.stdin is not None
        host.stdin.write("\n")
        host.stdin.flush()
        return host

    @staticmethod
    def address(host: int) -> str:
        """Return the IP address of a simulated host, which need not have started yet."""
        return f"10.0.0.{host + 1}"

    def slow_down(self, host: int, mbits: float) -> None:
        """Limit a simulated host's link to ``mbits`` Mbit/s in each direction."""
        limit = f"tbf rate {mbits}mbit burst {self._burst_kb}kb latency 50ms"
        for end, device in ((self.hosts[host], "eth0"), (self._switch, f"port{host}")):
            _configure(end, f"tc qdisc replace dev {device} root {limit}")

    def _start_isolated(self, command: Sequence[str], environment: Mapping[str, str] | None = None) -> Host:
        """Start a process in new namespaces. It runs ``command`` after receiving a line on stdin."""
        try:
            process = subprocess.Popen(
                [*ISOLATE, *WAIT_FOR_LINK, *command],
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        except FileNotFoundError as error:
            raise NoNetwork(
                f"{error.filename} was not found. Simulated hosts need Linux namespaces and the util-linux tools."
            ) from None

        assert process.stdout is not None
        first_line = process.stdout.readline()
        if first_line != "\n":
            process.communicate()
            raise NoNetwork(f"Cannot create Linux namespaces ({first_line.strip()}). Run as root.")
        self.callback(process.communicate)
        self.callback(process.kill)  # Callbacks run in reverse order.
        return process


def _configure(host: Host, *commands: str) -> None:
    """Run commands in a host's network namespace."""
    for command in commands:
        arguments = ["nsenter", "--target", str(host.pid), "--net", *command.split()]
        process = subprocess.run(arguments, capture_output=True, text=True)
        if process.returncode:
            raise NoNetwork(f"The network setup command '{command}' failed: {process.stderr.strip()}")
