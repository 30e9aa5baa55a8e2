"""Ranks behind a slow link on the loopback interface, with one unbounded queue for all incoming connections."""

import gc
import os
import queue
import socket
import threading
import time
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from urllib.parse import urlsplit

import fault_task
import torch
import torch.distributed as dist
from ranks import LOOPBACK
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import minilayup as lu
from minilayup.runtime.network import rendezvous
from minilayup.runtime.network.sockets import Listener

SILENCE = 2
BYTES_PER_SECOND = 160_000  # The model's only layer takes 2.5 seconds.


def start(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


class SlowListener(Listener):
    """A listener that advertises the addresses of a rate-limited proxy instead of its own."""

    def __init__(self, host):
        super().__init__(host)
        self._packets = queue.SimpleQueue()
        start(self._deliver)
        for index, address in enumerate(self.addresses):
            server = socket.create_server((LOOPBACK, 0))
            start(self._accept, server, urlsplit(address).port)
            self.addresses[index] = f"tcp://{LOOPBACK}:{server.getsockname()[1]}"

    def _accept(self, server, port):
        while True:
            outside, _ = server.accept()
            inside = socket.create_connection((LOOPBACK, port))
            start(self._read, outside, inside)
            start(self._read, inside, outside)

    def _read(self, source, sink):
        with suppress(OSError):
            while packet := source.recv(4096):
                self._packets.put((sink, packet))

    def _deliver(self):
        while True:
            sink, packet = self._packets.get()
            time.sleep(len(packet) / BYTES_PER_SECOND)
            with suppress(OSError):
                sink.sendall(packet)


def train(has_own_loop):
    """Train briefly from different initial weights, and return the failures and the final weights."""
    gc.freeze()
    rendezvous.Listener = SlowListener
    torch.manual_seed(int(os.environ["RANK"]))
    model = nn.Linear(1000, 100)
    data = (torch.randn(8, 1000), torch.randint(100, (8,)))
    if has_own_loop:
        with lu.layup(model, probability=1.0, silence=SILENCE) as context:
            lu.tasks.classification_loss(model, data).backward()
        return list(filter(None, context._group.mesh.lost.values())), model.weight.detach()

    task = lu.Task(model, data, data, lu.tasks.classification_loss)
    engine = lu.Torchrun(silence=SILENCE, patience=SILENCE)
    method = lu.LayUp(int(os.environ["WORLD_SIZE"]), probability=1.0)
    result = lu.train(task, method, samples=16, batch_size=8, evaluate_every=10**6, engine=engine, progress=False)
    return list(result.lost_workers.values()), result.model.weight.detach()


def train_with_late_all_reduce(methods, patience):
    """Take one step with each method while rank 1's gradients arrive very late, and return the sample counts."""
    all_reduce = dist.all_reduce
    initialize_ddp = DistributedDataParallel.__init__

    def reduce_later(tensor, on_done):
        time.sleep(3.5 * patience)
        all_reduce(tensor)
        on_done(tensor)

    def late_all_reduce(tensor, async_op=False):
        if not async_op:
            return all_reduce(tensor)
        done = queue.SimpleQueue()
        start(reduce_later, tensor, done.put)
        return SimpleNamespace(wait=done.get)

    def late_hook(state, bucket):
        future = torch.futures.Future()
        start(reduce_later, bucket.buffer().div_(2), future.set_result)
        return future

    def initialize_with_hook(self, *arguments, **options):
        initialize_ddp(self, *arguments, **options)
        self.register_comm_hook(None, late_hook)

    gc.freeze()
    if os.environ["RANK"] == "1":
        dist.all_reduce = late_all_reduce
        DistributedDataParallel.__init__ = initialize_with_hook
    train = partial(lu.train, samples=16, batch_size=8, engine=lu.Torchrun(patience=patience), progress=False)
    return [train(fault_task.task(), method).samples for method in methods]
