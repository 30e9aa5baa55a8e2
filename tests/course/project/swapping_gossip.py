"""A correct design for part 4 that shares little with the reference solution.

Both ranks of an exchange send a copy of the layer, so crossed exchanges need no special rule. There is one receiving
thread per peer and layer, messages leave through isend, a blocked exchange is postponed, and close() has no barrier.
"""

import random
import threading

import torch
import torch.distributed as dist

from .layerwise import LayerwiseTrainer
from .sync import broadcast_parameters

WEIGHTS, FINISHED, STOP = range(3)


class GossipTrainer(LayerwiseTrainer):
    def __init__(self, model, *arguments):
        broadcast_parameters(model)
        super().__init__(model, *arguments)
        self.group = dist.new_group(backend="gloo")
        self.peers = [rank for rank in range(dist.get_world_size()) if rank != dist.get_rank()]
        self.lock = threading.Condition()
        self.pending = {}  # index: (peer, the copy that it was sent)
        self.postponed = set()
        self.works = []
        self.num_finished = 0
        self.channels = [(peer, index) for peer in self.peers for index in range(len(self.parameters))]
        self.threads = [threading.Thread(target=self.receive, args=channel) for channel in self.channels]
        for thread in self.threads:
            thread.start()

    def send(self, peer, index, kind):
        message = torch.cat([torch.tensor([float(kind)]), self.parameters[index].data.flatten()])
        self.works.append(dist.isend(message, peer, self.group, tag=index))
        return message[1:]

    def start_exchange(self, index):
        peer = random.choice(self.peers)
        self.pending[index] = peer, self.send(peer, index, WEIGHTS)

    def on_gradient(self, index, parameter):
        with self.lock:
            super().on_gradient(index, parameter)
            if index in self.pending:
                self.postponed.add(index)
            elif self.peers:
                self.start_exchange(index)

    def receive(self, peer, index):
        weights = self.parameters[index].data
        message = torch.empty(weights.numel() + 1)
        while True:
            dist.irecv(message, peer, self.group, tag=index).wait()
            if message[0] == STOP:
                return
            with self.lock:
                if message[0] == FINISHED:
                    self.num_finished += 1
                else:
                    is_answer = index in self.pending and self.pending[index][0] == peer
                    sent = self.pending.pop(index)[1] if is_answer else self.send(peer, index, WEIGHTS)
                    weights += ((message[1:] - sent) / 2).view_as(weights)
                    if is_answer and index in self.postponed:
                        self.postponed.remove(index)
                        self.start_exchange(index)
                self.lock.notify_all()

    def close(self):
        super().close()
        with self.lock:
            self.lock.wait_for(lambda: not self.pending)
            for peer in self.peers:
                self.send(peer, 0, FINISHED)
            self.lock.wait_for(lambda: self.num_finished == len(self.peers))
            for peer, index in self.channels:
                self.send(peer, index, STOP)
        for thread in self.threads:
            thread.join()
        for work in self.works:
            work.wait()
