"""`train`, which runs a method on threads, and `Run`, the operations that the method calls."""

import copy
import itertools
import random
import sys
import threading
import warnings
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from . import gossip, gpu
from .all_reduce import AllReduce
from .batches import to_device
from .hooks import Grads
from .replica import Layer, Replica, create_layers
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

    Three things may differ from what you expect of a training loop:

    * Training runs on ``devices``, which is the CPU by default, even if the model is on a GPU.
    * The model's mode is kept. Call ``model.train()`` first if you override it or use ``from_pretrained``.
    * A ``torch.autocast`` around this call does not reach the threads. Put it inside ``loss``.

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
    """
    run = Run(model, loss, batches, workers, _parse_devices(devices), lr, momentum, seed, on_batch)
    check_argument("method", method, callable(method), "a function of a Run, such as layup")
    if any(_list_hooks(model, Tensor.register_post_accumulate_grad_hook)):
        raise ValueError("A post-accumulate-grad hook would run after the update. Use register_hook(), or lu.train.")
    functions = method(run)
    if not functions or not run.replicas:
        raise ValueError("The method must create replicas with run.replica(), and return one function per thread.")
    used = {run.device(replica.worker) for replica in run.replicas}
    check_argument("devices", devices, used == set(run.devices), f"at most one per replica, so {len(run.replicas)}")
    is_safe = run.device(0).type != "mps" or len(functions) == 1
    check_argument("devices", devices, is_safe, "['cpu'], because several threads on 'mps' crash the process")

    if gpu.is_gpu(run.device(0)):
        functions = [gpu.bind_to_stream(f, gpu.create_stream(run.device(i))) for i, f in enumerate(functions)]
    gpu.synchronize(run.devices)  # The replicas are complete before any thread reads them.
    try:
        run.threads.run(functions)
    finally:
        gpu.synchronize(run.devices)
    _check_result(run)
    return run.average()


@dataclass(eq=False, repr=False)
class Run:
    """The state of one training run, and the operations of its threads. The fields are the arguments of `train`.

    Attributes:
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
        _check_fields(self)
        self.replicas: list[Replica] = []
        self.threads = ThreadGroup()
        self.started = 0
        self._iterator = iter(self.data)
        self._iterator_lock = threading.Lock()
        self._assigned: list[deque[Any]] = [deque() for _ in range(self.workers)]
        self._momentum_buffers: dict[Layer, list[Tensor]] = {}
        self._rngs = [random.Random(f"worker {worker} of seed {self.seed}") for worker in range(self.workers)]
        self._gradient_hooks = list(_list_hooks(self.model, Tensor.register_hook))
        self._states: dict[nn.Module, State] = {}  # By the module of each view.
        self._thread_states: dict[tuple[int, str], State] = {}  # The latest one, by replica and thread.
        self._side_streams = gpu.SideStreams()
        self._all_reduce = AllReduce(self.threads, self.workers)

    # Replicas, views and queues

    def device(self, worker: int) -> torch.device:
        """Return the device of a worker."""
        return self.devices[worker % len(self.devices)]

    def replica(self, worker: int = 0) -> Replica:
        """Copy the initial weights to a worker's device. Call this in worker order, before the threads start."""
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
        args = replica, self._compute_loss, on_layer, update, weights
        view = gpu.GPUView(gpu.create_stream(device), self._side_streams, *args) if gpu.is_gpu(device) else View(*args)
        view.pass_lock = self.threads.lock  # A thread releases this lock while it waits for another one.
        self._states[view.module] = State(view)
        for name, hook in self._gradient_hooks:  # deepcopy omits them.
            view.module.get_parameter(name).register_hook(hook)
        return view

    def _compute_loss(self, module: nn.Module, batch: Any) -> Tensor:
        state = self._states[module]
        key = self.replicas.index(state.view.replica), threading.current_thread().name
        if self._thread_states.get(key, state) is not state:  # The thread has changed views, as in PD-ASGD.
            state.take(self._thread_states[key])
        self._thread_states[key] = state
        with state.view.pass_lock, state.lock:
            loss = self.loss(module, batch)
        if next(state.passes) == 0 and not _is_checkpointed(loss):
            state.view.pass_lock = nullcontext()  # From now on, the view's passes overlap with those of others.
        return loss

    def queue(self, producers: int = 1) -> Queue[Any]:
        """Create a queue between threads, which ends once each of its ``producers`` has closed it."""
        return Queue(self.threads, producers)

    def average(self) -> nn.Module:
        """Return a new model with the mean weights and BatchNorm statistics, and all other state from worker 0."""
        modules, states = [replica.module for replica in self.replicas], self._thread_states
        averaged = states[min(states)].copy_model() if states else copy.deepcopy(modules[0])
        for name, module in modules[0].named_modules():
            vars(averaged.get_submodule(name)).pop("flatten_parameters", None)  # See View.
            for key, tensor in (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)):
                if tensor.requires_grad or (hasattr(module, "track_running_stats") and key.startswith("running_")):
                    mean, *tensors = (getattr(each.get_submodule(name), key).data for each in [averaged, *modules])
                    mean.copy_(torch.stack(to_device(tensors, mean.device)).mean(dim=0))
        return averaged

    # Batches

    def batches(self, worker: int) -> Iterator[Any]:
        """Yield batches for an asynchronous method: always the next unused one, so a faster worker gets more."""
        return self._assign_batches(worker, [worker])

    def rounds(self, worker: int) -> Iterator[Any]:
        """Yield batches for a method that calls `all_reduce`: every worker gets one per round, so all get as many.

        Batches that do not fill the last round are dropped.
        """
        return self._assign_batches(worker, range(self.workers))

    def _assign_batches(self, worker: int, group: Sequence[int]) -> Iterator[Any]:
        """Yield a worker's batches. When it has none left, load a new one for each worker in ``group``."""
        while True:
            self.threads.check()
            self._wait_for_gpu()  # Otherwise a worker would take batches as fast as it can launch them.
            with self._iterator_lock:
                if not self._assigned[worker] and not self._load_batches(group):
                    return
                batch = self._assigned[worker].popleft()
            yield batch

    def _load_batches(self, group: Sequence[int]) -> bool:
        """Move the next batches to the devices of the workers in ``group``, and return whether there were enough."""
        batches = list(itertools.islice(self._iterator, len(group)))
        if len(batches) < len(group):
            return False
        for worker, batch in zip(group, batches):
            if self.on_batch is not None:
                self.on_batch(self.started, self)
            self.started += 1
            self._assigned[worker].append(to_device(batch, self.device(worker)))
        self._wait_for_gpu()  # Other threads will use the batches, and whatever else the iterator has computed.
        return True

    def _wait_for_gpu(self) -> None:
        for device in gpu.select_gpus(self.devices):
            gpu.get_current_stream(device).synchronize()

    # Updates

    def write(self, view: View, layer: Layer, grads: Grads) -> None:
        """Update one layer with an SGD step, in place and without a lock. It takes ``view`` to fit ``on_layer``."""
        for index, grad in enumerate(grads):
            if grad is None:
                continue
            if self.momentum:
                grad = self._momentum_buffers[layer][index].mul_(self.momentum).add_(grad)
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
            all_reduce = self._all_reduce
            if all_reduce.add(worker, list(tensors)):
                self._all_reduce = AllReduce(self.threads, self.workers)
        return all_reduce.get_means(worker)

    def draw_peer(self, worker: int, probability: float) -> int | None:
        """Return another worker with the given probability, and otherwise None."""
        check_argument("probability", probability, _is_between(probability, 0, 1), "a number from 0 to 1")
        peers = [peer for peer in range(self.workers) if peer != worker]
        return gossip.draw_peer(peers, self._rngs[worker], probability)

    def put(self, worker: int, peer: int, layer: Layer) -> None:
        """Average a layer of ``worker`` with that of ``peer``. As in MPI, a *put* needs no action by the peer."""
        theirs = self.replicas[peer].layers[layer.index]
        with self._side_streams.use(worker, layer.flat.device, theirs.flat.device):
            layer.gossip_scale.fill_(0.5)  # An exchange that crosses this one counts half.
            gossip.average(layer.flat, theirs.flat, theirs.gossip_scale)
            layer.gossip_scale.fill_(1)


class State:
    """The attributes and buffers of a view's model, such as a step counter. A forward pass holds ``lock``."""

    def __init__(self, view: View) -> None:
        self.model = model = view.module
        self.view: View = weakref.proxy(view)  # A reference cycle would keep the replica alive.
        self.lock = threading.RLock()
        self.passes = itertools.count()
        self.owners: list[Any] = list(map(vars, _find_objects([model, *map(vars, model.modules())])))
        self._parts = [{k for k, v in owner.items() if callable(v) or _find_objects(v)} for owner in self.owners]

    def take(self, source: State) -> None:
        """Adopt the data of another view. Containers are new, but their items are not, because a log can be long."""
        copies: dict[int, Any] = {}  # Two attributes may refer to one container.
        with source.lock:
            for mine, theirs, parts in zip(self.owners, source.owners, self._parts):
                for key, value in theirs.items():
                    if key not in parts:
                        is_container = isinstance(value, (dict, list))
                        mine[key] = copies.setdefault(id(value), value.copy()) if is_container else value

    def copy_model(self) -> nn.Module:
        """Return a copy of the view's model, which shares only the items of long lists."""
        with self.lock, _DetachActivations():
            logs = [v for owner in self.owners for v in owner.values() if type(v) is list and len(v) > 1000]
            return copy.deepcopy(self.model, {id(log): log.copy() for log in logs})


class _DetachActivations(TorchFunctionMode):
    """A mode in which ``deepcopy`` accepts a tensor that is part of a graph, such as a stored attention map."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return args[0].detach().clone() if function is Tensor.__deepcopy__ else function(*args, **kwargs or {})


def _find_objects(value: Any) -> list[Any]:
    """Return the modules, parameters and other objects in a value that each copy of a model has for itself."""
    if isinstance(value, (dict, list, tuple)):
        return [x for item in (value.values() if isinstance(value, dict) else value) for x in _find_objects(item)]
    is_object = hasattr(value, "__dict__") and type(value) is not Tensor
    return [value] if is_object and (isinstance(value, nn.Module) or copy.copy(value) is not value) else []


def _list_hooks(model: nn.Module, register: Callable[..., Any]) -> Iterator[tuple[str, Any]]:
    """Yield the hooks of one kind with the names of their parameters."""
    for name, parameter in model.named_parameters():
        if parameter.requires_grad:
            handle = register(parameter, print)  # Only the handle of a new hook leads to the existing ones.
            handle.remove()
            for hook in handle.hooks_dict_ref().values():
                yield name, hook


def _is_checkpointed(loss: Any) -> bool:
    """Return whether the backward pass of a loss recomputes activations, with or without ``use_reentrant``."""
    nodes, seen = [loss.grad_fn], {None}
    for node in nodes:  # The list grows until it has the whole graph.
        if node not in seen:
            seen.add(node)
            saved = [getattr(node, name) for name in dir(node) if name.startswith("_raw_saved_")]
            if "Checkpoint" in node.name() or any(getattr(tensor, "unpack_hook", None) for tensor in saved):
                return True
            nodes += [child for child, _ in node.next_functions]
    return False


# Checks


def check_argument(name: str, value: object, is_valid: bool, expected: str) -> None:
    """Raise a `ValueError` unless ``is_valid``. ``expected`` completes the sentence "Pass ..."."""
    if not is_valid:
        raise ValueError(f"{name}={value!r} is not allowed. Pass {expected}.")


def _check_fields(run: Run) -> None:
    parameters = run.model.parameters() if isinstance(run.model, nn.Module) else ()
    addresses = [parameter.data_ptr() for parameter in parameters if parameter.requires_grad and parameter.numel()]
    check_argument("model", run.model, bool(addresses), "an nn.Module instance with trainable parameters")
    if len(set(addresses)) < len(addresses):
        raise ValueError("Two parameters share their .data, which a copy unties. Tie them as a.weight = b.weight.")
    is_loss = callable(run.loss) and not str(getattr(run.loss, "__module__", "")).startswith("torch.nn")
    check_argument("loss", run.loss, is_loss, "a function (module, batch) that calls the module and returns the loss")
    check_argument("batches", run.data, isinstance(run.data, Iterable), "an iterable, such as a list or a DataLoader")
    check_argument("workers", run.workers, isinstance(run.workers, int) and run.workers > 0, "a positive integer")
    check_argument("lr", run.lr, _is_between(run.lr, 0, sys.float_info.max), "a finite number, at least 0")
    check_argument("momentum", run.momentum, _is_between(run.momentum, 0, 1), "a number from 0 to 1")
    check_argument("on_batch", run.on_batch, run.on_batch is None or callable(run.on_batch), "a function (index, run)")


def _check_result(run: Run) -> None:
    if not run.started:
        raise ValueError("No batch was trained. Pass an unused iterator or a list, with at least one batch per worker.")
    if not all(layer.flat.isfinite().all() for replica in run.replicas for layer in replica.layers):
        warnings.warn("Training diverged: some weights are not finite. Lower lr, or check the data.", stacklevel=3)
    pairs = (pair for replica in run.replicas for pair in zip(replica.module.parameters(), run.model.parameters()))
    if run.lr and all(torch.equal(trained.cpu(), initial.cpu()) for trained, initial in pairs):
        fix = "The loss must call the module that it receives, and the method must call view.backward()."
        warnings.warn(f"Training changed no weight. {fix}", stacklevel=3)


def _is_between(value: object, low: float, high: float) -> bool:
    return isinstance(value, (int, float)) and low <= value <= high


def _parse_devices(devices: Sequence[str | torch.device]) -> list[torch.device]:
    check_argument("devices", devices, isinstance(devices, (list, tuple)), "a list, such as ['cuda:0', 'cuda:1']")
    try:
        parsed = [torch.empty(0, device=device).device for device in devices]  # Also turns "cuda" into "cuda:0".
    except (AssertionError, ImportError, RuntimeError, TypeError) as error:
        raise ValueError(f"devices={devices!r} is not available: {error}") from error
    check_argument("devices", devices, len({device.type for device in parsed}) == 1, "a list of devices of one type")
    return parsed
