"""`train`, which runs a method on threads, and `Run`, the operations that the method calls."""

import copy
import itertools
import random
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from . import gossip, gpu
from .all_reduce import AllReduce
from .batches import to_device
from .hooks import Grads
from .replica import Layer, Replica, average_weights, create_layers
from .support import checks
from .support.checks import check_argument
from .support.passes import ModelSupport
from .threads import Queue, ThreadFunction, ThreadGroup
from .view import LayerCallback, Loss, View


def train(
    model: nn.Module,
    loss: Loss,
    batches: Iterable[Any],
    method: Callable[[Run], Sequence[ThreadFunction]],
    *,
    workers: int = 1,
    devices: Sequence[str | torch.device] = ("cpu",),
    lr: float = 0.05,
    momentum: float = 0.0,
    seed: int = 0,
    on_batch: Callable[[int, Run], object] | None = None,
) -> nn.Module:
    """Train copies of a model on threads with SGD, and return their average on the first device.

    After an error in any thread, or Ctrl-C, all threads exit before the exception is raised here. If a thread is stuck,
    a warning shows the exception, and Ctrl-C then ends the wait.

    Args:
        model: The initial model, which is not modified. Its forward pass may change its parameters only in place.
        loss: Function ``(module, batch)`` that returns a scalar tensor.
        batches: The batches for all workers together, such as a list or a ``DataLoader``. Each is used once.
        method: A function such as `layup`. Set its options with ``functools.partial(layup, probability=0.5)``.
        workers: Number of workers.
        devices: Devices of the replicas. Worker ``i`` and thread ``i`` use ``devices[i % len(devices)]``.
        lr: Learning rate.
        momentum: Momentum, as in ``torch.optim.SGD``. Threads that share a replica also share its momentum buffers.
        seed: Seed for peer selection.
        on_batch: Callback ``(index, run)`` for a learning curve, which may evaluate ``run.average()``. A training
            thread calls it before each batch. No batch starts until it returns, but those in flight still update the
            weights, so the curve varies between runs.

    Four things may differ from what you expect of a training loop:

    * Training runs on ``devices``, which is the CPU by default, even if the model is on a GPU.
    * The model's mode is kept. Call ``model.train()`` first if the model overrides that method, or comes from
      ``from_pretrained``.
    * A ``torch.autocast`` around this call does not reach the threads. Put it inside ``loss``.
    * A gradient hook that reads the model's weights, as ``lambda grad: grad + 0.1 * model.weight`` does, reads the
      initial weights of ``model`` instead of those being trained. Train such a model with `minilayup.train`.
    """
    checks.check_model(model)
    checks.check_inputs(loss, batches, method, on_batch)
    checks.check_numbers(workers, lr, momentum)
    run = Run(model, loss, batches, workers, checks.parse_devices(devices), lr, momentum, seed, on_batch)

    functions = method(run)  # Creates the replicas. Nothing trains yet.
    checks.check_threads(functions, run.replicas, run.devices)
    _run_threads(run, functions)

    checks.check_result(model, run.replicas, run.started, lr)
    return run.average()


def _run_threads(run: Run, functions: Sequence[ThreadFunction]) -> None:
    """Call each function in its own thread, and wait until all have finished."""
    if gpu.is_gpu(run.devices[0]):  # Each thread gets its own CUDA stream, so that the threads' work can overlap.
        streams = [gpu.create_stream(run.device(index)) for index in range(len(functions))]
        functions = [gpu.bind_to_stream(function, stream) for function, stream in zip(functions, streams)]

    gpu.synchronize(run.devices)  # The replicas are complete before any thread reads them.
    try:
        with run._support.enable(num_threads=len(functions)):  # Matters only for unusual models.
            run.threads.run(functions)
    finally:
        gpu.synchronize(run.devices)


@dataclass(eq=False, repr=False)
class Run:
    """The state of one training run, and the operations of its threads. The fields are the arguments of `train`.

    Attributes:
        data: The argument ``batches``.
        replicas: The replicas that the method has created.
        threads: The group of training threads.
        started: Number of batches that have been handed out.
    """

    model: nn.Module
    loss: Loss
    data: Iterable[Any]
    workers: int
    devices: list[torch.device]
    lr: float
    momentum: float
    seed: int
    on_batch: Callable[[int, Run], object] | None

    def __post_init__(self) -> None:
        self.replicas: list[Replica] = []
        self.threads = ThreadGroup()
        self.started = 0
        self._support = ModelSupport(self.model, self.threads)  # Handles unusual models, and copies the result.
        self._iterator = itertools.islice(self.data, None)  # Like iter(), but once it has ended, it never restarts.
        self._iterator_lock = threading.Lock()
        self._assigned: list[deque[Any]] = [deque() for _ in range(self.workers)]
        self._momentum_buffers: dict[Layer, list[Tensor]] = {}
        self._rngs = [random.Random(f"worker {worker} of seed {self.seed}") for worker in range(self.workers)]
        self._gpus = list(gpu.select_gpus(self.devices))
        self._side_streams = gpu.SideStreams()
        self._all_reduce = AllReduce(self.threads, self.workers)

    # Replicas, views and queues

    def device(self, worker: int) -> torch.device:
        """Return the device of the worker or the thread with this index."""
        return self.devices[worker % len(self.devices)]

    def replica(self, worker: int = 0) -> Replica:
        """Create a replica with the initial weights, on a worker's device.

        Call this before the threads start, and in worker order, because `put` finds a peer's replica by its index.
        """
        module = copy.deepcopy(self.model).to(self.device(worker))
        replica = Replica(module, worker, create_layers(module))
        if self.momentum:
            for layer in replica.layers:
                self._momentum_buffers[layer] = layer.unflatten(torch.zeros_like(layer.flat))
        self.replicas.append(replica)
        return replica

    def view(self, replica: Replica, on_layer: LayerCallback, update: str = "layer", weights: str = "live") -> View:
        """Create a `View` of a replica, with its own stream if the replica is on a GPU."""
        check_argument("update", update, update in ("layer", "block"), "'layer' or 'block'")
        check_argument("weights", weights, weights in ("live", "stashed"), "'live' or 'stashed'")

        device = self.device(replica.worker)
        view: View
        if gpu.is_gpu(device):
            stream = gpu.create_stream(device)
            view = gpu.GPUView(stream, self._side_streams, replica, self.loss, on_layer, update, weights)
        else:
            view = View(replica, self.loss, on_layer, update, weights)
        self._support.attach(view)
        return view

    def queue(self, producers: int = 1) -> Queue[Any]:
        """Create a queue between threads, which ends once each of its ``producers`` has closed it."""
        return Queue(self.threads, producers)

    def average(self) -> nn.Module:
        """Return a new model with the mean weights and BatchNorm statistics, and all other state from worker 0."""
        averaged = self._support.copy_with_state(self.replicas)  # Has everything but the mean weights.
        average_weights(self.replicas, averaged)
        return averaged

    # Batches

    def batches(self, worker: int) -> Iterator[Any]:
        """Yield batches for an asynchronous method: always the next unused one, so a faster worker gets more."""
        own = self._assigned[worker]  # Empty, unless the method has used `rounds` before.
        while True:
            self._prepare_for_batch()
            with self._iterator_lock:
                loaded = [own.popleft()] if own else self._load_batches([worker])
            if not loaded:
                return
            yield loaded[0]

    def rounds(self, worker: int) -> Iterator[Any]:
        """Yield batches for a method that calls `all_reduce`: every worker gets one per round.

        All workers therefore get the same number. Batches that do not fill the last round are dropped.
        """
        own = self._assigned[worker]
        while True:
            self._prepare_for_batch()
            with self._iterator_lock:
                if not own:  # The first worker to reach a round loads it for all.
                    for assigned, batch in zip(self._assigned, self._load_batches(range(self.workers))):
                        assigned.append(batch)
                if not own:
                    return
                batch = own.popleft()
            yield batch

    def _prepare_for_batch(self) -> None:
        self.threads.check()  # Ends this thread if another one has failed.
        self._wait_for_gpu()  # Otherwise a worker would take batches as fast as it can queue their GPU work.

    def _load_batches(self, workers: Sequence[int]) -> list[Any]:
        """Return the next batch for each of the workers, on its device, or an empty list if too few remain."""
        with self._support.turns.lock:  # Matters only for activation checkpointing.
            batches = list(itertools.islice(self._iterator, len(workers)))
        if len(batches) < len(workers):
            return []

        loaded = []
        for worker, batch in zip(workers, batches):
            if self.on_batch is not None:
                self.on_batch(self.started, self)
            self.started += 1
            loaded.append(to_device(batch, self.device(worker)))
        self._wait_for_gpu()  # Other threads will use the batches, and whatever else the iterator has computed.
        return loaded

    def _wait_for_gpu(self) -> None:
        """Wait until the GPUs have finished the work that this thread has queued."""
        for device in self._gpus:
            gpu.get_current_stream(device).synchronize()

    # Updates

    def write(self, view: View, layer: Layer, grads: Grads) -> None:
        """Update one layer with an SGD step, in place and without a lock.

        The arguments are those of ``on_layer``, so this function can be a view's callback. ``view`` tells which batch
        the gradients belong to. That matters only in `minilayup.train`, whose learning rate depends on the batch.
        """
        for index, grad in enumerate(grads):
            if grad is None:
                continue
            if self.momentum:
                buffer = self._momentum_buffers[layer][index]
                buffer.mul_(self.momentum).add_(grad)
                grad = buffer
            layer.tensors[index].add_(grad, alpha=-self.lr)

    def step(self, view: View, grads: Mapping[Layer, Grads]) -> None:
        """Update several layers, like ``optimizer.step()``."""
        for layer, layer_grads in grads.items():
            self.write(view, layer, layer_grads)

    # Communication

    def all_reduce(self, worker: int, tensors: Iterable[Tensor | None]) -> list[Tensor | None]:
        """Wait until all workers have called this, and return the mean of each tensor over the workers.

        The tensors, such as gradients or each ``layer.flat``, are not modified. Do not modify the means either, because
        workers may share them. None counts as zeros, and a mean is None only if all workers passed None.
        """
        with self.threads.lock:
            current = self._all_reduce
            is_last = current.add(worker, list(tensors))
            if is_last:  # A fast worker may start the next all-reduce before the others have read this one.
                self._all_reduce = AllReduce(self.threads, self.workers)
        return current.get_means(worker)

    def draw_peer(self, worker: int, probability: float) -> int | None:
        """Return another worker with the given probability, and otherwise None."""
        if not isinstance(probability, (int, float)) or not 0 <= probability <= 1:
            raise ValueError(f"probability={probability!r} is not allowed. Pass a number from 0 to 1.")
        peers = [peer for peer in range(self.workers) if peer != worker]
        return gossip.draw_peer(peers, self._rngs[worker], probability)

    def put(self, worker: int, peer: int, layer: Layer) -> None:
        """Move a layer of ``worker`` and that of ``peer`` to their average.

        *Put* is the term for one-sided communication, as in MPI: the sender does all the work, and the peer runs no
        code. Unlike a plain put, this also brings a reply back, so both layers change.
        """
        theirs = self.replicas[peer].layers[layer.index]
        with self._side_streams.use(worker, layer.flat.device, theirs.flat.device):
            gossip.exchange(layer, theirs)
