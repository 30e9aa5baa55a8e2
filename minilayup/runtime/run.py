"""`Run`: the interface through which a training method gets replicas and batches, updates layers and communicates."""

import math
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache
from random import Random
from typing import Any, NoReturn, Protocol

import torch
from torch import Tensor, nn

from ..core.gossip import draw_peer
from ..errors import ArgumentError, SetupError, warn
from ..errors import Diverged as Diverged
from ..gossip import make_worker_rng
from ..rules import Rule, Schedule
from ..schedules import get_multiplier
from ..task import Task
from ..topology import OtherWorkers
from ..weights.copying import copy_model, lazy_clone
from ..weights.gradients import GradientTransform, LossScale
from ..weights.hooks import Grads
from ..weights.memory import Memory, count_bytes
from ..weights.replica import Layer, Replica, copy_non_trainable, non_trainable_tensors
from .comm.collectives import Collectives, Steps
from .comm.links import SERVER, Links
from .comm.pending import Reduction
from .comm.push import Push
from .comm.transport import Transport
from .costs import HostCosts
from .model_state.tracking import ModelStates
from .scheduling.budget import Batch, Budget, find_next_evaluation
from .scheduling.queues import ClockQueue
from .scheduling.threads import Clock
from .scheduling.trace import Trace
from .traits import Traits
from .view import NoLock, Observer, View


def _noop() -> None:
    pass


def reject_global_clipping(method: object) -> NoReturn:
    """Raise the error for ``max_grad_norm`` with a method that never has all gradients at once."""
    raise SetupError(
        f"max_grad_norm= needs the gradients of all layers, but {method} updates some layers before the others' "
        "gradients exist. Pass max_layer_grad_norm= to clip each layer separately."
    )


@dataclass(frozen=True, match_args=False)  # Makes the fields read-only, so that a frozen dataclass conforms.
class RunConfig(Protocol):
    """The fields of `minilayup.trainer.config.plan.Plan` that a run and its method read.

    This is a protocol because `Plan` depends on `Method`, which depends on `Run`.
    """

    method: Any
    task: Task
    model: nn.Module
    rule: Rule
    schedule: Schedule
    link: Links | None
    layers: str | list[str]
    seed: int
    shuffle: bool
    batch_size: int
    every: int | list[int]
    micro_batches: int
    autocast: str | None
    channels_last: bool
    max_grad_norm: float | None
    max_layer_grad_norm: float | None
    traits: Traits
    hold: int
    score_worker0: bool

    def load_trial_batch(self, device: torch.device, start: int = 0) -> Any:
        """Return one micro-batch of consecutive training samples, from the index ``start`` on."""


class Run:
    """The state of one training run, and the operations that a method's threads perform on it.

    Methods do not construct a run. `minilayup.train` validates its arguments into a `Plan` and calls an engine. The
    engine constructs the run in `minilayup.trainer.engines.assembly`, passes it to `Method.programs`, and runs the
    returned `Program` objects on its clock. With ``trace=True``, the default, it uses a subclass that also records each
    `write` and `put`.

    For a function written for `minilayup.core.Run`, whose operations differ slightly, use `minilayup.FromCore`.

    A typical method creates weights with `replica`, wraps them in a `view` and loops over `batches`. In the view's
    callback, it updates each layer with `write` and may send it to a peer with `put`.

    Args:
        plan: Configuration of the run. Its task, model, rule, schedule, link, layers and seed become attributes.
        clock: Clock that schedules the threads and provides queues and barriers.
        budget: Stopping conditions and batch counter.
        memory: Allocator for all state that is checkpointed or shared between processes.
        trace: Event log.
        devices: Devices of the replicas, assigned to workers round-robin.
        meeting: Factory ``(workers, memory)`` for the collectives.
        transport: Factory ``(exchange, writers, memory)`` for the gossip transport.
        view: Factory for views, which takes the arguments of `View` positionally.

    Attributes:
        workers: Number of workers.
        synchronous: Whether workers wait for each other.
        identical: Whether all replicas are equal after each round.
        model: Model with the initial weights, which `replica` copies.
        keeps_initial_weights: If False, ``model`` aliases the trainable weights of the first replica instead of
            holding another copy. Engines choose this for built-in methods, which do not read it during training.
        pass_lock: Lock for computations of a model that is not thread-safe (see `Traits`), otherwise a no-op. Never
            hold it while waiting for another thread.
        update_locks: Reentrant locks that threads hold while they change weights or buffers. An evaluation takes all.
        replicas: Replicas created so far.
        model_states: The state that the threads' passes change outside the replicas.
        writers: Length of per-thread counters: one entry per thread, and one for delayed message deliveries.
        observer: Observer that views notify of their passes.
        on_progress: Callback after each increase of `updates`. The engine uses it to trigger evaluations.
        counter_lock: Lock that protects the sample and update counts.
        heartbeats: Clock time at which each thread last reported progress.
        loading_seconds: Clock time that each thread has spent waiting for batches of a Dataset.
        is_lost: Per-worker flag, shared between processes: 1 if the worker's process has failed.
        network: The simulated network, or None without ``link``.
        host_costs: What communication costs the calling thread on the virtual clock. None on the real clock.
        failures: Description of each failure, by worker: its cause and the push-sum weight lost with it.
    """

    def __init__(
        self,
        plan: RunConfig,
        clock: Clock,
        budget: Budget,
        memory: Memory,
        trace: Trace,
        devices: Sequence[torch.device],
        meeting: Callable[[int, Memory], Collectives],
        transport: Callable[..., Transport] = Transport,
        view: Callable[..., View] = View,
    ) -> None:
        self.plan = plan
        self.task = plan.task
        self.model = plan.model
        self.rule = plan.rule
        self.schedule = plan.schedule
        self.link = plan.link
        self.layers = plan.layers
        self.seed = plan.seed

        method = plan.method
        self.workers: int = method.workers
        self.writers: int = method.threads + 1
        self.synchronous: bool = method.synchronous
        self.identical: bool = method.identical

        self.clock = clock
        self.budget = budget
        self.memory = memory
        self.trace = trace
        self.counter_lock = memory.lock
        self._devices = devices
        self._make_view = view

        self.keeps_initial_weights = True
        self.pass_lock: threading.Lock | NoLock = NoLock()
        self.update_locks: list[AbstractContextManager[Any]] = []
        self.replicas: list[Replica] = []
        self._constants: dict[tuple[str, torch.device], Tensor] = {}  # Frozen weights that replicas share.
        self.failures: dict[int, str] = {}
        self.host_costs: HostCosts | None = None
        self.model_states = ModelStates(plan.model, clock)
        self.observer = Observer()
        self.on_progress: Callable[[], None] = _noop
        self._on_warning: Callable[[str], object] = cache(warn)  # A worker process passes them to its parent instead.
        self._rngs = [make_worker_rng(worker, self.seed) for worker in range(self.workers)]
        self._samplers = plan.task.streams(self.workers, budget.batch_size, self.seed, plan.shuffle)

        # Checkpoints store buffers in allocation order, so the order of these lines must not change.
        self._samples = memory.integers(1)
        self._updates = memory.integers(1)
        self.transport = transport(method.exchange_rule(), self.writers, memory)
        self.transport.exchange.begin(len(trace.layers), self.workers, memory)
        self.collectives = meeting(self.workers, memory)
        self.network = self.collectives.network
        self.heartbeats = memory.floats(method.threads)
        self.is_lost = memory.integers(self.workers)
        self._shard_positions = memory.integers(self.workers)  # Batches that each worker has drawn from its shard.
        self.loading_seconds = memory.exclude_from_checkpoints(memory.floats(self.writers))  # It has its own entry.

    # Replicas, views and method state

    def replica(self, worker: int = 0, placement: Mapping[Tensor, torch.device] | None = None) -> Replica:
        """Create a worker's replica, with the run's initial weights and a new optimizer state. Call in worker order.

        Args:
            worker: Index of the worker, whose device stores the replica.
            placement: Other devices for some parameters and buffers of ``model``, to split it into blocks.
        """
        if not 0 <= worker < self.workers:
            raise ArgumentError(
                f"run.replica({worker}) needs a worker index from 0 to {self.workers - 1}. "
                "For weights that no worker trains, clone each layer.flat, or use run.copy_of(replica) in a Method."
            )
        if len(self.replicas) == self.workers:
            warn(
                f"{self.plan.method.name} has more replicas than workers, and the averaged model includes them all. "
                "For weights that no worker trains, clone each layer.flat, or use run.copy_of(replica) in a Method."
            )

        device = self.device(worker)
        replica = Replica(
            self._alias_model(device, placement or {}),  # Replica copies the weights.
            worker,
            writers=self.writers,
            layers=self.layers,
            device=device,
            memory=self.memory,
            constant=self.plan.traits.constant,
            is_placed=bool(placement),
        )
        if not self.keeps_initial_weights and not self.replicas:
            for initial, parameter in zip(self.model.parameters(), replica.module.parameters(), strict=True):
                if initial.requires_grad and parameter.device == replica.device:  # `model` stays on one device.
                    initial.data = parameter.data

        for layer in replica.layers:
            layer.state = self.rule.begin(layer, self.memory)
        if self.plan.autocast == "float16":
            replica.loss_scale = LossScale(self.memory)
        self.transport.exchange.join(replica, self.memory)
        self.replicas.append(replica)
        return replica

    def _alias_model(self, device: torch.device, placement: Mapping[Tensor, torch.device]) -> nn.Module:
        """Copy ``model`` for a replica, with copy-on-write clones of its constant parameters."""
        clones: dict[int, Any] = {}
        for name, parameter in self.model.named_parameters():
            if name in self.plan.traits.constant and parameter not in placement:
                if (name, device) not in self._constants:
                    self._constants[name, device] = parameter.detach().to(device)
                clones[id(parameter)] = nn.Parameter(lazy_clone(self._constants[name, device]), requires_grad=False)
        if placement:
            for tensor in non_trainable_tensors(self.model):
                if id(tensor) not in clones:
                    clones[id(tensor)] = copy_non_trainable(tensor, placement.get(tensor, device))
        return copy_model(self.model, lambda weight: weight.detach().to(placement.get(weight, device)), clones)

    def view(
        self,
        replica: Replica,
        on_layer: Callable[[View, Layer, Grads], None],
        update: str = "layer",
        weights: str = "live",
        loss: Callable[[nn.Module, Any], Tensor] | None = None,
        on_all_layers: Callable[[View, dict[Layer, Grads]], None] | None = None,
    ) -> View:
        """Create a `View` of a replica, which runs the forward and backward pass of one batch at a time.

        Args:
            replica: Replica whose weights the view shares.
            on_layer: Callback ``(view, layer, grads)`` for each layer's gradients. Pass `write` for a plain update.
            update: When to call ``on_layer``: "layer" during the backward pass, or "block" after it. "manual" is
                like "layer", for methods that only collect the gradients there and later pass them to `step`.
            weights: Weights for the backward pass: "live" (the newest) or "stashed" (those of the forward pass).
            loss: Function ``(module, data)`` to compute instead of the task's loss.
            on_all_layers: Callback ``(view, grads by layer)`` that replaces ``on_layer`` after the backward pass.
        """
        if self.plan.max_grad_norm is not None and update == "layer":
            reject_global_clipping(self.plan.method)

        view = self._make_view(
            replica,
            self.task.loss if loss is None else loss,
            on_layer,
            self.on_batch_done,
            self.observer,
            update,
            weights,
            self.plan.micro_batches,
        )
        view.transform = GradientTransform(
            replica.loss_scale, self.plan.max_grad_norm, self.plan.max_layer_grad_norm, self._on_warning
        )
        view.pass_lock = self.pass_lock
        view.launch_lock = self.clock.launch_lock
        if on_all_layers is None and update == "block" and on_layer == self.write:
            on_all_layers = self.step
        view.on_all_layers = on_all_layers
        return view

    def device(self, worker: int) -> torch.device:
        """Return the device that stores a worker's replica and batches, or the model block with that index."""
        return self._devices[worker % len(self._devices)]

    @property
    def devices(self) -> list[torch.device]:
        """The distinct devices that store the replicas."""
        return list(dict.fromkeys(device for replica in self.replicas for device in replica.devices))

    def random(self, worker: int) -> Random:
        """Return the worker's RNG for peer selection and message loss."""
        return self._rngs[worker]

    def queue(self, producers: int = 1) -> ClockQueue[Any]:
        """Create a queue between threads, which ends once each of its ``producers`` has closed it."""
        return self.clock.queue(producers)

    def zeros_like(self, replica: Replica) -> list[Tensor]:
        """Allocate one flat tensor of zeros per layer, for method state such as an outer momentum.

        The tensors are checkpointed, so allocate them together with the replicas, not in a training thread.
        """
        return [self.memory.zeros_like(flat) for flat in replica.flats]

    def copy_of(self, replica: Replica) -> list[Tensor]:
        """Allocate a checkpointed copy of each layer's initial weights. See `zeros_like`."""
        return [self.memory.clone(flat) for flat in replica.flats]

    def own_state(self, replica: Replica) -> list[Any]:
        """Allocate checkpointed optimizer state for each layer, for a thread that does not share the replica's."""
        return [self.rule.begin(layer, self.memory) for layer in replica.layers]

    # Batches

    def batches(self, worker: int) -> Iterator[Batch]:
        """Yield a worker's batches until a stopping condition is met or the run is stopped. Faster workers get more."""
        while (taken := self.budget.take(self.clock)) is not None:
            yield self._load_batch(worker, self.budget.index(taken), self.budget.stride, taken * self.budget.batch_size)
        self.collectives.leave()

    def rounds(self, worker: int, steps: int | Steps = 1) -> Iterator[Batch]:
        """Yield batches in rounds, for methods whose workers synchronize.

        In each round, either every worker gets ``steps`` batches or none gets any. A collective at the end of a round
        (``batch.last``) therefore never waits for a worker that has run out of batches.

        Args:
            worker: Index of the calling worker.
            steps: Number of batches per worker in each round, or a callable that takes the number of samples trained so
                far and returns the number of batches. The last round is shorter if the sample budget runs out.
        """
        batch_size = self.budget.batch_size
        steps_per_round = steps if callable(steps) else lambda samples: steps
        updates = self.updates
        while (taken := self.collectives.next_round(worker, self.budget, steps_per_round)) is not None:
            first, count = taken
            for k in range(count):
                step_start = first + k * self.workers  # Index of worker 0's batch in this step.
                yield self._load_batch(
                    worker, step_start + worker, self.workers, step_start * batch_size, count - 1 - k
                )
            if self.identical:
                updates += 1
                self._finish_round(first, count * self.workers, updates)
        self.collectives.leave()

    def _finish_round(self, first: int, batches: int, updates: int) -> None:
        """Let the last worker count a round of identical replicas, which brings the run to ``updates`` updates."""
        samples_before = first * self.budget.batch_size
        samples_after = (first + batches) * self.budget.batch_size
        is_evaluation_due = samples_after >= find_next_evaluation(self.plan.every, samples_before)
        if self.collectives.finish_round():
            self._count_progress(batches)
        elif is_evaluation_due:  # The next forward pass would change the buffers that the evaluation reads.
            self.collectives.wait_until(lambda: self.updates >= updates)
            self.on_progress()

    def lr(self, batch: Batch) -> float:
        """Return the scheduled learning rate of a batch."""
        if math.isnan(batch.lr):  # The method constructed this batch itself.
            return self._schedule_lr(batch.samples)
        return batch.lr

    def _schedule_lr(self, samples: int) -> float:
        return self.rule.at(samples).lr * get_multiplier(self.schedule, samples)

    def _load_batch(self, worker: int, index: int, stride: int, samples: int, left: int = 0) -> Batch:
        """Load a batch onto a worker's device. The batch ``index + stride`` is likely to be needed next.

        With IID data, all workers share one sampler, and batch ``index`` has the same samples whichever worker takes
        it. With non-IID data, the worker draws the next batch of its shard.
        """
        if len(self._samplers) == 1:
            shard, position = 0, index
        else:
            shard, position, stride = worker, self._shard_positions[worker], 1
            self._shard_positions[worker] += 1

        self.clock.program.step = index
        task = self.task
        device = self.device(worker)
        if task.train.is_dataset:  # It may take long, whereas selecting rows of tensors only launches kernels.
            self.clock.launch_lock.leave()
        else:
            self.clock.launch_lock.take()
        prefetcher = task.train._prefetcher
        if prefetcher is not None and type(task).batch is Task.batch:  # A subclass may ask for other samples.
            with self._measure_wait():
                loaded = prefetcher.take(shard, position, stride, self.clock.check)
            with self.pass_lock:
                data = task._finish_batch(loaded, device, self.seed, index)
        else:
            # A Dataset may draw random numbers.
            with self.pass_lock, self._measure_wait() if task.train.is_dataset else nullcontext():
                data = task.batch(self._samplers[shard].rows(position), device, self.seed, index)
        return Batch(index, samples, data, left=left, lr=self._schedule_lr(samples))

    @contextmanager
    def _measure_wait(self) -> Iterator[None]:
        start = self.clock.now()
        yield
        self.loading_seconds[self.clock.program.index] += self.clock.now() - start

    # Layer updates

    def write(self, view: View, layer: Layer, grads: Grads, scale: float = 1.0, state: Any = None) -> None:
        """Update one layer with an optimizer step: immediately, in place and without a lock.

        Args:
            view: View that computed the gradients. Its batch determines the learning rate.
            layer: Layer to update.
            grads: Gradient of each parameter of the layer, or None.
            scale: Multiplier of the learning rate.
            state: The layer's entry from `own_state`. Defaults to the shared optimizer state.
        """
        assert view.batch is not None
        if view.update == "manual" and view.transform.is_active:
            raise SetupError("With update='manual', run.write() would skip clipping and unscaling. Call run.step().")
        self.rule.at(view.batch.samples).step(layer, grads, self.lr(view.batch) * scale, state)
        layer.writes[view.program.index] += 1

    def step(self, view: View, grads: Mapping[Layer, Grads], scale: float = 1.0, states: Any = None) -> None:
        """Update several layers with one optimizer call. On a GPU, this launches fewer kernels than `write` for each.

        Args:
            view: View that computed the gradients. With ``update="manual"``, they are unscaled and clipped here.
            grads: Gradients by layer, which are not modified.
            scale: Multiplier of the learning rate.
            states: The result of `own_state`. Defaults to the shared optimizer state.
        """
        assert view.batch is not None
        layers = list(grads)
        values = list(grads.values())
        rule = self.rule.at(view.batch.samples)
        may_modify = view.transform.is_active or (view.replica.device.type != "cpu" and not rule._can_join_layers())
        if view.update == "manual" and may_modify:
            # Workers may share the results of an all-reduce. The transform changes them, and so may a user's optimizer.
            present = [grad for layer_grads in values for grad in layer_grads if grad is not None]
            # Multiplying by 1 copies all gradients in one kernel, whereas clone() would launch one for each.
            copies = iter(torch._foreach_mul(present, 1) if present else ())
            values = [[None if grad is None else next(copies) for grad in layer_grads] for layer_grads in values]
            self.clock.launch_lock.leave()  # Clipping by the global norm waits for the GPU.
            view.transform(values)
        if states is not None:
            states = [states[layer.index] for layer in layers]

        self.clock.launch_lock.take()
        rule.step_all(layers, values, self.lr(view.batch) * scale, states)
        for layer in layers:
            layer.writes[view.program.index] += 1

    def overwrite(self, layer: Layer, flat: Tensor) -> None:
        """Replace a layer's weights with a tensor in the layout of ``layer.flat``, and increment `Layer.version`."""
        layer.flat.copy_(flat)
        layer.writes[self.clock.program.index] += 1

    def add(self, layer: Layer, flat: Tensor) -> None:
        """Add a flat tensor to a layer's weights without a lock. Unlike `overwrite`, this keeps concurrent updates."""
        layer.flat.add_(flat)
        layer.writes[self.clock.program.index] += 1

    # Gossip

    def draw_peer(self, worker: int, probability: float) -> int | None:
        """Return another worker with the given probability, and otherwise None."""
        return draw_peer(OtherWorkers(worker, self.workers), self._rngs[worker], probability)

    def put(self, worker: int, peer: int, layer: Layer) -> None:
        """Send a layer from ``worker`` to ``peer`` and merge it according to the method's exchange rule.

        The send is one-sided: it never waits for the peer, which takes no part. A send to a failed worker is skipped.
        """
        writer: int = self.clock.thread_local.program.index
        self.transport.attempted[writer] += 1
        if self.is_lost[peer]:
            self.transport.skipped[writer] += 1
            return
        skipped = self.transport.skipped[writer]
        self.transport.put(self.replicas[worker], self.replicas[peer], layer.index, writer, self._rngs[worker])
        if self.host_costs is not None and self.transport.skipped[writer] == skipped:
            self.charge_send(layer.flat.nbytes)

    def take(self, worker: int) -> None:
        """Merge a worker's buffered gossip messages into its replica, if the exchange rule buffers messages."""
        self.transport.take(self.replicas[worker], self.clock.program.index)

    def mass(self, worker: int, layer: Layer) -> float:
        """Return the push-sum weight of a worker's layer."""
        return self.transport.exchange.ledger.mass(layer.index, worker)

    # Other communication

    def transfer(self, worker: int, tensors: Sequence[Tensor], to: int | None = None) -> None:
        """Account for one message with the size of ``tensors``. This copies nothing.

        The bytes count toward `Result.bytes_put`. On a simulated link, the message queues behind the sender's outgoing
        and the receiver's incoming messages, and the calling thread waits until it has arrived.

        Args:
            worker: The sending worker, or ``run.workers`` for a message from a parameter server.
            tensors: The contents of the message.
            to: The receiving worker. Default: a parameter server, at which the messages of all workers queue.
        """
        if to is not None and to not in range(self.workers):
            raise SetupError(f"to={to!r} is not a worker. Pass an index below {self.workers}, or None for a server.")
        start = self.clock.now()
        size = count_bytes(tensors)
        with self.counter_lock:
            self.collectives.bytes[worker % self.workers] += size
        self.charge_send(size)
        if self.network is not None:
            self.clock.sleep_until(self.network.send(worker, SERVER if to is None else int(to), size)[1])
        self.record("transfer", start)

    def charge_all_reduce(self, size: int) -> None:
        """Account for one all-reduce of ``size`` bytes among all workers, and wait for it. This copies nothing."""
        start = self.clock.now()
        with self.counter_lock:
            for worker in range(self.workers):
                self.collectives.count_all_reduce(worker, size)
        self._charge_reduction([size])
        if self.network is not None:
            self.clock.sleep_until(self.network.all_reduce(size, self.workers))
        self.record("all-reduce", start)

    def charge_send(self, size: int) -> None:
        """Spend the virtual compute time that sending ``size`` bytes to one receiver costs the calling thread."""
        if self.host_costs is not None and self.host_costs.send:
            self.clock.sleep(self.host_costs.send * size)

    def _charge_reduction(self, sizes: Iterable[int]) -> None:
        """Spend the virtual compute time that an all-reduce of tensors with these sizes costs the calling thread."""
        if self.host_costs is not None and self.host_costs.all_reduce:
            self.clock.sleep(self.host_costs.all_reduce * sum(sizes))

    def record(self, kind: str, start: float) -> None:
        """Add the calling thread's communication from clock time ``start`` until now to the trace, if it is on."""

    def all_reduce[T: Tensor | None](self, worker: int, tensors: Sequence[T]) -> list[T]:
        """Return the mean of each tensor over all workers, blocking until all have called this.

        None counts as zeros. If all workers pass None for a tensor, its result is None. The means may be parts of one
        allocation, so clone any that you keep.
        """
        start = self.clock.now()
        self._charge_reduction(tensor.nbytes for tensor in tensors if tensor is not None)
        means = self.collectives.all_reduce(worker, tensors)
        self.record("all-reduce", start)
        return means

    def begin_all_reduce(self, worker: int, tensors: Sequence[Tensor | None], bucket: int | None = None) -> Reduction:
        """Start a non-blocking `all_reduce` and return a handle whose ``wait()`` returns the result.

        Do not modify the tensors until ``wait()`` has returned. Workers' calls are matched by their order. If all
        workers are threads of one process, ``bucket`` names a sequence of calls that is matched separately.
        """
        self.record("all-reduce", self.clock.now())
        self._charge_reduction(tensor.nbytes for tensor in tensors if tensor is not None)
        return self.collectives.begin_all_reduce(worker, tensors, bucket)

    def push(self, worker: int, to: int, source: int) -> Push:
        """Start a synchronous push-sum step: send the replica with half its push-sum weight, and receive a peer's.

        Unlike `put`, this is a collective that every worker must call.

        Args:
            worker: Index of the calling worker.
            to: Worker to send to.
            source: Worker to receive from.

        Returns:
            A handle whose ``merge()`` waits for the incoming message and merges it.
        """
        self.clock.launch_lock.leave()  # The push-sum weights travel through the GPU, which makes this thread wait.
        replica = self.replicas[worker]
        start = self.clock.now()
        self.charge_send(count_bytes(replica.flats))
        self.record("transfer", start)
        return Push(
            self.transport.exchange, self.collectives.send_receive, replica, to, source, self.clock.program.index
        )

    def wait_until(self, true: Callable[[], bool]) -> None:
        """Block until a condition holds or all batches are complete. This is for threads that take no batches.

        Args:
            true: Predicate that depends on training progress. It is checked again after each batch.
        """

        def is_finished() -> bool:
            with self.counter_lock:
                return self.budget.is_spent(self.clock) and self.samples == self.budget.taken * self.budget.batch_size

        self.collectives.wait_until(lambda: true() or is_finished())

    # Progress

    @property
    def samples(self) -> int:
        """The number of samples trained on so far, over all workers."""
        return self._samples[0]

    @property
    def updates(self) -> int:
        """The number of model updates so far.

        Each batch counts as one update. If a method keeps its replicas identical, each synchronization counts as one
        instead.
        """
        return self._updates[0]

    def count_batch(self, is_update: bool) -> None:
        """Count one batch, for a method that sets `Method.identical` but takes its batches from `batches`."""
        self._count_progress(1, updates=is_update)

    # Engine interface

    def set_observer(self, observer: Observer, crossed: Callable[[], None] = _noop) -> None:
        """Install the engine's callbacks. Call this before any `View` is created.

        Args:
            observer: Observer that views notify of their passes.
            crossed: Callback after each batch or round, stored as ``on_progress``.
        """
        self.observer = observer
        self.on_progress = crossed

    def on_batch_done(self, view: View) -> None:
        """Record a heartbeat and count the batch that a `View` has completed."""
        self.heartbeats[view.program.index] = self.clock.now()
        if view.layers[0].index > 0:  # In a model split into blocks, only the first block counts the batch.
            return
        if self.identical:  # rounds() counts the samples of all workers at the end of the round.
            view.replica.count_batch()
        else:
            self._count_progress(1, replica=view.replica)

    def add_remote_progress(self, worker: int, samples: int, updates: int, batches: int) -> None:
        """Add a remote rank's sample and update counts to the totals.

        Args:
            worker: Index of the remote worker.
            samples: Samples trained on since its last report.
            updates: Updates since its last report.
            batches: Total number of batches that it has completed.
        """
        with self.counter_lock:
            self._samples[0] += samples
            self._updates[0] += updates
        self.replicas[worker].set_batch_count(batches)

    def _count_progress(self, batches: int, updates: int = 1, replica: Replica | None = None) -> None:
        with self.counter_lock:
            if replica is not None:
                replica.count_batch()
            self._samples[0] += batches * self.budget.batch_size
            self._updates[0] += updates
        self.on_progress()
        self.collectives.on_batch_done()
