"""A gossip simulation without training, for testing exchange rules and transports."""

import random
from functools import partial

import torch
from torch import nn

from minilayup.gossip import EXCHANGES
from minilayup.runtime.comm.inbox import Inbox
from minilayup.runtime.comm.links import as_network
from minilayup.runtime.comm.transport import LinkTransport
from minilayup.runtime.gpu.streams import PooledSideStreams
from minilayup.runtime.scheduling.clocks import VirtualClock
from minilayup.runtime.scheduling.threads import Program
from minilayup.topology import peers_of
from minilayup.weights.memory import Memory
from minilayup.weights.replica import Replica

RULES = {**EXCHANGES, "inbox": Inbox}


def get_mass_in_flight(ledger, layer):
    """Return the push-sum weight of a layer that has been sent but neither received nor dropped."""
    return float(ledger.sent[layer].sum() - ledger.taken[layer].sum() - ledger.lost[layer].sum())


class GossipSimulation:
    """Replicas that take random steps and send layers to random peers, using only a clock and a transport.

    Attributes:
        start: Initial weights of each layer, shape [worker, elements].
        steps: Sum of the steps on each layer, shape [worker, elements].
        weighted_steps: Sum of the steps on each layer, each multiplied by its worker's push-sum weight at the time.
        dropped: Sum of the dropped messages of each layer, each multiplied by its push-sum weight.
    """

    def __init__(self, exchange, workers=4, graph="complete", link=None, seed=0, clock=None, dtype=torch.double):
        self.dtype = dtype
        self.clock = clock or VirtualClock()
        self.workers = workers
        self.seed = seed
        self.exchange = RULES[exchange]()
        self.peers = peers_of(graph, workers)
        noise = torch.Generator().manual_seed(seed)
        self.replicas = []
        for i in range(workers):
            replica = Replica(nn.Sequential(nn.Linear(3, 5), nn.Linear(5, 2)).to(dtype), i, writers=workers + 1)
            for layer in replica.layers:
                for tensor in layer.tensors:
                    tensor.copy_(torch.randn(tensor.shape, generator=noise, dtype=tensor.dtype))
                if dtype.itemsize == 2:
                    layer.flat.copy_(1.5 + self.draw_step(len(layer.flat), noise))
            self.replicas.append(replica)
        self.layers = len(self.replicas[0].layers)
        self.exchange.begin(self.layers, workers, Memory())
        for replica in self.replicas:
            self.exchange.join(replica, Memory())
        self.exchange.recall = lambda *args: False  # Merge the last messages too, so that the sums stay exact.
        self.connect(link)
        self.start = [self.flat(k).clone() for k in range(self.layers)]
        self.steps = [torch.zeros_like(start) for start in self.start]
        self.weighted_steps = [torch.zeros_like(start[0]) for start in self.start]
        self.dropped = [torch.zeros_like(start[0]) for start in self.start]

        on_lost = self.exchange.lost

        def record_drop(i, j, layer, message):
            on_lost(i, j, layer, message)
            self.dropped[layer.index] += message.mass * message.flat

        self.exchange.lost = record_drop

    def connect(self, link):
        """Send all further messages over a new, idle network."""
        network = as_network(self.clock, link)
        self.transport = LinkTransport(
            self.clock, PooledSideStreams(), network, self.exchange, self.workers + 1, Memory()
        )

    def flat(self, k):
        """Stack all workers' weights of layer k, shape [worker, elements]."""
        return torch.stack([replica.layers[k].flat for replica in self.replicas]).double()

    def draw_step(self, size, noise):
        """Return a random step. In 16 bits, it changes only the last bit of a weight between 1 and 2."""
        if self.dtype.itemsize == 2:
            return torch.finfo(self.dtype).eps * torch.randint(-1, 2, (size,), generator=noise)
        return torch.randn(size, generator=noise, dtype=self.dtype)

    def masses(self, k):
        return [self.exchange.ledger.mass(k, i) for i in range(self.workers)]

    def weighted_sum(self, k):
        return sum(mass * x for mass, x in zip(self.masses(k), self.flat(k)))

    def in_flight(self, k):
        """List the sent but unmerged messages of layer k, as (delivering method of the transport, message)."""
        messages = []
        if self.exchange.waits:
            messages += [(None, self.exchange.waiting(i, k)) for i in range(self.workers)]
        for _, _, entry in self.clock._ready:
            if isinstance(entry, partial):
                *_, layer, message = entry.args
                if layer == k:
                    messages.append((entry.func, message))
        return messages

    def write(self, i, k, step):
        """Add a step to layer k of worker i."""
        layer = self.replicas[i].layers[k]
        layer.flat.add_(step)
        if layer.steps is not None:
            layer.steps.add_(step)
        self.steps[k][i] += step
        self.weighted_steps[k] += self.exchange.ledger.mass(k, i) * step

    def run(self, sends=60, writes=True, check=lambda: None):
        """Let every worker update and send all layers ``sends`` times, calling ``check`` after each time."""

        def worker(i):
            rng = random.Random(f"{self.seed} {i}")
            noise = torch.Generator().manual_seed(1000 * self.seed + i)
            for _ in range(sends):
                self.clock.sleep(rng.random())
                j = rng.choice(self.peers[i])
                self.transport.take(self.replicas[i], i)
                for k in range(self.layers):
                    if writes:
                        self.write(i, k, self.draw_step(self.start[k].shape[1], noise))
                    self.transport.put(self.replicas[i], self.replicas[j], k, i, rng)
                check()

        self.clock.run([Program(i, partial(worker, i), index=i) for i in range(self.workers)])
        return self

    def check_masses(self):
        ledger = self.exchange.ledger
        for k in range(self.layers):
            assert sum(self.masses(k)) + get_mass_in_flight(ledger, k) + ledger.lost[k].sum() == self.workers
            assert get_mass_in_flight(ledger, k) == sum(message.mass for _, message in self.in_flight(k))
            assert min(self.masses(k)) > 0

    def check_weighted_sum(self):
        for k in range(self.layers):
            in_transit = sum(message.mass * message.flat for _, message in self.in_flight(k))
            expected = self.start[k].sum(0) + self.weighted_steps[k]
            torch.testing.assert_close(
                self.weighted_sum(k) + in_transit + self.dropped[k], expected, rtol=0, atol=1e-10
            )

    def check_sum(self):
        for k in range(self.layers):
            owed = sum(0.5 * m.flat for func, m in self.in_flight(k) if func == self.transport._answer)
            expected = self.start[k].sum(0) + self.steps[k].sum(0)
            torch.testing.assert_close(self.flat(k).sum(0) - owed, expected, rtol=0, atol=1e-10)

    def spread(self):
        return max(float((self.flat(k) - self.flat(k)[0]).abs().max()) for k in range(self.layers))
