"""The simulated network. Gossip, collectives, pipelines and parameter servers all get their transfer times from here.

Each worker has one full-duplex interface to a non-blocking switch. A message occupies the outgoing side of the sender's
interface and the incoming side of the receiver's for ``size / bandwidth`` seconds, and arrives ``latency`` seconds
later. Concurrent transfers share an interface on a first-come, first-served basis. If links differ, a message has the
higher latency and loss of its two ends, and a collective runs as if every worker had the worst link.
"""

import math
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from ...core.threads import Queue
from ...errors import ArgumentError, SetupError, check_type, choose, number
from ..scheduling.threads import Clock

SERVER = -1  # The interface of shared state that belongs to no worker, such as a parameter server.


@dataclass(frozen=True)
class Link:
    """The simulated connection of each worker to the network.

    Each worker or parameter server has one full-duplex interface, which serves transfers in order. An all-reduce of S
    bytes among n workers occupies every interface for ``2 * (n - 1) / n * S / bandwidth``, and adds one latency per
    sequential message. Gossip skips a send while an earlier one is in flight, as it does between real nodes.

    With ``link={worker: Link(...)}``, unlisted workers and a parameter server have ideal links. A message has the worse
    latency and loss of its two ends. A collective assumes the worst link everywhere, which overstates a ring's latency.

    DDP's broadcast of the buffers before each forward pass takes as long as one message. Its bytes are not counted, and
    neither are those of the final averaging. At a checkpoint and at the end of training, a push-sum message in transit
    returns its push-sum weight to the sender, because merging it would undo training. With ``loss=1``, collectives
    fail, and gossip methods report infinite times.

    Args:
        latency: Delay from sending to arrival, in the clock's seconds (virtual seconds on the virtual clock).
        bandwidth: Bytes per second that a worker can send, and at the same time receive, over all of its peers.
        loss: Probability that a message is lost. A lost gossip message is dropped. Any other message is reliable: its
            sender notices the loss after one round trip and sends it again. It is charged the expected time of its
            ``1 / (1 - loss)`` attempts.
        lost: What happens to a dropped push-sum message. "counted": its push-sum weight is lost and reported.
            "returned": the sender notices and merges the message back into its layer.
        all_reduce: The all-reduce algorithm for n workers. "ring" takes 2(n - 1) sequential messages. "tree" (recursive
            halving and doubling) sends the same bytes in 2 ceil(log2 n) messages.
    """

    latency: float = 0.0
    bandwidth: float = math.inf
    loss: float = 0.0
    lost: str = "counted"
    all_reduce: str = "ring"

    def __post_init__(self) -> None:
        number("latency", self.latency, 0)
        if self.bandwidth != math.inf:
            number("bandwidth", self.bandwidth, 0, open_low=True)
        number("loss", self.loss, 0, 1)
        choose("lost", self.lost, ("counted", "returned"))
        choose("all_reduce", self.all_reduce, ("ring", "tree"))

    def all_reduce_time(self, size: int, workers: int) -> float:
        """Return the seconds for an all-reduce of ``size`` bytes on an idle network, or infinity with total loss."""
        if workers > 1 and self.loss == 1:
            return math.inf
        return sum(self.split_all_reduce_time(size, workers))

    def split_all_reduce_time(self, size: int, workers: int) -> tuple[float, float]:
        """Return the seconds for which an all-reduce occupies every interface, and the sum of its latencies."""
        if workers == 1:
            return 0.0, 0.0
        messages = 2 * (workers - 1 if self.all_reduce == "ring" else math.ceil(math.log2(workers)))
        transmission, latency = self.split_reliable_time(2 * (workers - 1) * size / workers)
        return transmission, messages * latency

    def split_reliable_time(self, size: float) -> tuple[float, float]:
        """Return the expected transmission time and latency of a reliable message, including its repetitions."""
        if self.loss == 1:
            raise SetupError("With Link(loss=1), a message that a worker waits for never arrives. Use a lower loss.")
        repetitions = self.loss / (1 - self.loss)
        return (1 + repetitions) * size / self.bandwidth, (1 + 2 * repetitions) * self.latency


Links = Link | Mapping[int, Link]  # One link for all workers, or links by worker. Unlisted workers have ideal links.


def check_links(link: object, workers: int) -> None:
    """Check the ``link`` argument of a run with ``workers`` workers."""
    links: Mapping[Any, Any] = link if isinstance(link, Mapping) else {0: Link() if link is None else link}
    for worker, each in links.items():
        check_type("link", each, Link, "a Link, such as minilayup.Link(latency=0.1), or {worker: Link}")
        if worker not in range(workers):
            raise ArgumentError(f"The key {worker!r} of link= is not a worker. Use an index from 0 to {workers - 1}.")
    if len({(each.lost, each.all_reduce) for each in links.values()}) > 1:
        raise ArgumentError("The links differ in lost= or all_reduce=, which apply to all workers. Make them equal.")


def find_worst_link(link: Links, workers: Iterable[int] | None = None) -> Link:
    """Return a link with the worst latency, bandwidth and loss among some workers, by default among all."""
    if isinstance(link, Link):
        return link
    chosen = [Link(), *(link[worker] for worker in (link if workers is None else workers) if worker in link)]
    return replace(
        next(iter(link.values()), Link()),
        latency=max(each.latency for each in chosen),
        bandwidth=min(each.bandwidth for each in chosen),
        loss=max(each.loss for each in chosen),
    )


class Port:
    """One direction of a network interface, as the list of time intervals in which it is reserved."""

    def __init__(self) -> None:
        self._reserved: list[tuple[float, float]] = []  # Sorted and disjoint.

    def reserve(self, now: float, earliest: float, duration: float) -> tuple[float, float]:
        """Reserve the first free ``duration`` seconds from ``earliest`` on, and return when they start and end.

        They need not be contiguous, so a transfer that is reserved far ahead does not leave the port idle until then.
        """
        intervals = [interval for interval in self._reserved if interval[1] > now]
        before = [interval for interval in intervals if interval[1] < earliest]
        after = intervals[len(before) :]

        merged_start = start = earliest
        if after and after[0][0] <= earliest:
            merged_start, start = after.pop(0)
        end = start + duration
        while after and after[0][0] < end:
            busy_start, busy_end = after.pop(0)
            end += busy_end - busy_start
        merged_end = after.pop(0)[1] if after and after[0][0] == end else end

        self._reserved = [*before, (merged_start, merged_end), *after]
        return start, end


class Network:
    """The interfaces of one run. Its methods reserve them and return arrival times; they move no data and never block.

    Args:
        clock: The run's clock.
        link: The properties of every interface, or of the interfaces of some workers.

    Attributes:
        link: The worst link, which sets the pace of a collective.
        on_transfer: Callback that receives the arrival time of each transfer, and its size summed over the senders.
    """

    def __init__(self, clock: Clock, link: Links) -> None:
        self.link = find_worst_link(link)
        self.on_transfer: Callable[[float, int], object] = lambda arrival, size: None
        self._links = link
        self._clock = clock
        self._lock = threading.Lock()
        self._outgoing: defaultdict[int, Port] = defaultdict(Port)
        self._incoming: defaultdict[int, Port] = defaultdict(Port)

    def get_link(self, *workers: int) -> Link:
        """Return the link of one worker, or the link between two."""
        return find_worst_link(self._links, workers)

    def send(self, sender: int, receiver: int, size: int, is_reliable: bool = True) -> tuple[float, float]:
        """Queue a message of ``size`` bytes, and return the clock times at which it is transmitted and has arrived."""
        link = self.get_link(sender, receiver)
        duration, latency = link.split_reliable_time(size) if is_reliable else (size / link.bandwidth, link.latency)
        with self._lock:
            end = now = self._clock.now()
            if duration:
                # The faster interface is occupied for less time, so it can serve other peers meanwhile.
                sending, receiving = (link.bandwidth / self.get_link(side).bandwidth for side in (sender, receiver))
                start, sent = self._outgoing[sender].reserve(now, now, sending * duration)
                end = max(sent, self._incoming[receiver].reserve(now, start, receiving * duration)[1])
        self.on_transfer(end + latency, size)
        return end, end + latency

    def all_reduce(self, size: int, workers: int) -> float:
        """Queue an all-reduce of ``size`` bytes among the first ``workers`` workers, and return when it completes."""
        duration, latency = self.link.split_all_reduce_time(size, workers)
        with self._lock:
            end = now = self._clock.now()
            if duration:
                ports = [side[worker] for side in (self._outgoing, self._incoming) for worker in range(workers)]
                end = max(port.reserve(now, now, duration)[1] for port in ports)
        self.on_transfer(end + latency, size * workers)
        return end + latency


def as_network(clock: Clock, link: Links | None) -> Network | None:
    """Return a new network for a link, or None without one."""
    return None if link is None else Network(clock, link)


class Mailbox(Queue[Any]):
    """A FIFO queue between two threads whose messages take time to arrive. Put pairs of arrival time and message."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(clock, producers=1)
        self._clock = clock

    def has_arrived(self, count: int = 1) -> bool:
        """Return whether ``count`` messages can be received without waiting."""
        if len(self._items) < count:
            return False
        arrival, _ = self._items[count - 1]
        return arrival <= self._clock.now()  # type: ignore[no-any-return]

    def get(self) -> Any:
        """Wait until the oldest message has arrived, and return it."""
        with self._clock.lock:
            arrival, message = super().get()
            self._clock.wake(self)  # The sender may be waiting for room.
        self._clock.sleep_until(arrival)
        return message
