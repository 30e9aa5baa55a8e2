"""A correct design for part 4 with a client and a server thread, pickled requests and one lock per layer.

Requests and replies travel in separate groups, so a reply can overtake a request.
"""

import queue
import random
import threading

import torch
import torch.distributed as dist

from .layerwise import LayerwiseTrainer
from .sync import broadcast_parameters


class GossipTrainer(LayerwiseTrainer):
    def __init__(self, model, *arguments):
        broadcast_parameters(model)
        super().__init__(model, *arguments)
        self.requests = dist.new_group(backend="gloo")
        self.replies = dist.new_group(backend="gloo")
        self.rank = dist.get_rank()
        self.peers = [rank for rank in range(dist.get_world_size()) if rank != self.rank]
        self.locks = [threading.Lock() for _ in self.parameters]
        self.queued = set()
        self.active = None  # The peer and the index of the client's exchange.
        self.jobs = queue.SimpleQueue()
        self.client = threading.Thread(target=self.request)
        self.servers = [threading.Thread(target=self.serve, args=[peer]) for peer in self.peers]
        for thread in [self.client, *self.servers]:
            thread.start()

    def on_gradient(self, index, parameter):
        with self.locks[index]:
            super().on_gradient(index, parameter)
            if self.peers and index not in self.queued:
                self.queued.add(index)
                self.jobs.put(index)

    def request(self):
        for index in iter(self.jobs.get, None):
            peer = random.choice(self.peers)
            weights = self.parameters[index].data
            with self.locks[index]:
                self.active = (peer, index)
                copy = weights.clone()
            dist.send_object_list([index, copy], peer, self.requests)
            change = torch.empty_like(weights)
            dist.recv(change, peer, self.replies)
            with self.locks[index]:
                weights -= change
                self.active = None
                self.queued.remove(index)

    def serve(self, peer):
        while True:
            message = [None, None]
            dist.recv_object_list(message, peer, self.requests)
            index, theirs = message
            if index is None:
                return
            weights = self.parameters[index].data
            with self.locks[index]:
                change = (theirs - weights) / 2
                if self.active == (peer, index) and self.rank > peer:
                    change.zero_()
                weights += change
            dist.send(change, peer, self.replies)

    def close(self):
        super().close()
        self.jobs.put(None)
        self.client.join()
        for peer in self.peers:
            dist.send_object_list([None, None], peer, self.requests)
        for thread in self.servers:
            thread.join()
        dist.barrier()
