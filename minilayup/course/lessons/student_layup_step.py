"""The check for exercise 09.5, in which the student implements one LayUp step with hooks and tensors.

The check calls the student's step functions in a fixed order. It records every gradient, and copies all replicas
between the layers of each backward pass, so it can compare each parameter with the update equations at each point.
To test concurrency without a race, it pauses one worker's backward pass while another worker takes a whole step.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from ...host.process_state import seeded
from ..exercise import TIMEOUT_HINT, Verdict, explain_error
from .checking import Problem, expects, is_close, require_function
from .thread_monitor import Aborted, ThreadMonitor, describe_place

WORKERS = 3
LR = 0.3
DEADLOCK_SECONDS = 15.0  # A step takes about a millisecond.
# (worker, peer) of each step. The order tests one new thing at a time, from a plain SGD step to a change of peers.
SCHEDULE = ((0, None), (0, None), (0, 1), (1, 2), (2, 0), (0, 2), (0, None), (1, 0))
NAMES = [f"layer {layer}'s {kind}" for layer in (1, 2, 3) for kind in ("weight", "bias")]
EXPECTED = (
    "during the backward pass, each parameter takes its SGD step and is then averaged with the peer's; the exchange "
    "conserves the sum of the replicas, and no worker waits for another"
)
_LOOP_HINT = (
    "Are both tensors the same parameter? A function defined in a loop sees the loop variable's last value, so bind "
    "the index with functools.partial."
)
ERROR_HINTS = {
    "modified by an inplace operation": (
        "The peer needs that weight for its own backward pass, and autograd has noticed the change. Modify the "
        "peer's parameter through .data; unlike .detach() or no_grad(), it bypasses that check."
    ),
    "must match the size": _LOOP_HINT,
    "broadcast shape": _LOOP_HINT,
    "or slices, not NoneType": "With peer=None, update the parameter and skip the exchange.",
    "NoneType": (
        "If .grad is None, check that each parameter of replicas[i] has one post-accumulate hook, which uses the "
        "parameter passed to it."
    ),
}

Weights = list[list[Tensor]]  # Indexed [parameter][worker].


@dataclass
class StepRecord:
    """The observations from one call of a student's step function.

    Attributes:
        before: Copies of all replicas before the call.
        gradients: The gradient of each parameter of the worker's replica, by index.
        snapshots: Copies of all replicas during the backward pass, by the index of the first parameter whose
            gradient had been computed.
        has_update: Whether the backward pass has updated the last layer. Others only measure gradients.
        pauses: The step waits at each snapshot after that update while this is true.
    """

    before: Weights
    gradients: dict[int, Tensor] = field(default_factory=dict)
    snapshots: dict[int, Weights] = field(default_factory=dict)
    has_update: bool = False
    pauses: bool = False


class Cluster:
    """Three instrumented replicas with different initial weights, and the student's step function for each."""

    def __init__(self, make_step: Callable[..., Any]) -> None:
        with seeded(0):
            self.replicas = [_create_model() for _ in range(WORKERS)]
            self.batches = [(torch.randn(8, 4), torch.randint(3, (8,))) for _ in range(WORKERS)]
        self.monitor = ThreadMonitor()
        self.records = [StepRecord(self.copy_weights()) for _ in range(WORKERS)]
        for worker in range(WORKERS):
            self._instrument(worker)

        self.steps = [make_step(worker, list(self.replicas), LR) for worker in range(WORKERS)]
        if not all(map(callable, self.steps)):
            hint = "Return the inner function itself, without calling it: return step."
            raise Problem(f"your function returns {self.steps[0]!r} instead of a step function", hint)

    def _instrument(self, worker: int) -> None:
        def on_gradient(index: int, gradient: Tensor) -> None:
            record = self.records[worker]
            if index in record.gradients and not record.has_update:  # A new backward pass replaces a measurement.
                record.gradients.clear()
                record.snapshots.clear()
            record.gradients.setdefault(index, gradient.clone())

        def on_layer_finished(first: int, _: Tensor) -> None:
            record = self.records[worker]
            snapshot = record.snapshots.setdefault(first, self.copy_weights())
            record.has_update |= not snapshot[-1][worker].equal(record.before[-1][worker])
            self.monitor.block(lambda: not (record.pauses and record.has_update))

        def watch_activation(first: int, module: nn.Module, inputs: Any, output: Tensor) -> None:
            # Autograd runs the hooks of the next layer's parameters before it continues from this activation.
            if output.requires_grad:
                output.register_hook(partial(on_layer_finished, first))

        replica = self.replicas[worker]
        for index, parameter in enumerate(replica.parameters()):
            parameter.register_hook(partial(on_gradient, index))
        replica[1].register_forward_hook(partial(watch_activation, 2))
        replica[3].register_forward_hook(partial(watch_activation, 4))

    def get_parameters(self) -> Iterator[tuple[Tensor, ...]]:
        """Yield each parameter as a tuple with one tensor per replica."""
        return zip(*(replica.parameters() for replica in self.replicas))

    def copy_weights(self) -> Weights:
        """Return a copy of every replica's parameters."""
        return [[parameter.detach().clone() for parameter in copies] for copies in self.get_parameters()]

    def count_hooks(self) -> int:
        """Return the largest number of hooks that the student has registered on one parameter."""
        return max(len(parameter._post_accumulate_grad_hooks or ()) for parameter in chain(*self.get_parameters()))

    def start(self, worker: int, peer: int | None, pause: bool = False) -> threading.Thread:
        """Start a worker's step in a new thread, so that a deadlock does not block the check.

        With ``pause``, return when the step has stopped after the last layer's gradients. `resume` lets it continue.
        """
        record = self.records[worker] = StepRecord(self.copy_weights(), pauses=pause)
        thread = self.monitor.call(partial(self.steps[worker], *self.batches[worker], peer))
        if pause:
            self.monitor.block(lambda: record.has_update or thread not in self.monitor.running, DEADLOCK_SECONDS)
        return thread

    def resume(self, worker: int) -> None:
        """Let a worker's paused step continue."""
        self.records[worker].pauses = False
        self.monitor.notify()

    def finish(self, thread: threading.Thread) -> None:
        """Wait for a step to end, and raise `Problem` if it is blocked."""
        if not self.monitor.block(lambda: thread not in self.monitor.running, DEADLOCK_SECONDS):
            hint = f"A LayUp worker never waits for another one, so it needs no lock, barrier or queue. {TIMEOUT_HINT}"
            raise Problem(f"the step is blocked{describe_place(thread)}", hint)


@expects(EXPECTED)
def check_layup_step(answer: Any) -> str | Verdict:
    """Check exercise 09.5, in which the student implements a LayUp step in plain PyTorch.

    The answer is a function ``(i, replicas, lr)`` that returns worker i's step function ``(x, y, peer)``. It passes if
    every parameter follows LayUp's update and exchange equations during the backward pass, even if another worker
    writes to the replica in the middle of that pass.
    """
    require_function(answer, "Submit the function itself: make_layup_step, without ().")

    cluster = Cluster(answer)
    initial_hooks = cluster.count_hooks()
    case = ""
    try:
        with cluster.monitor, suppress(Aborted):  # An exception in a step also aborts this thread's wait for it.
            for number, (worker, peer) in enumerate(SCHEDULE, start=1):
                case = f"call {number} (worker {worker}, peer={peer})"
                _check_step(cluster, worker, peer)
            case = "worker 2 averages with worker 0, which is in the middle of its backward pass"
            _check_concurrent_steps(cluster)
            case = "another worker takes a step while worker 0 is in the middle of an update"
            _check_lock_free(cluster)
        if cluster.monitor.error is not None:
            raise cluster.monitor.error
    except Problem as mistake:
        description, hint = mistake.args
        hint = _diagnose_hook_count(cluster, initial_hooks) or hint
        raise Problem(f"{case}: {description}", hint) from None
    except Exception as error:
        hint = _diagnose_hook_count(cluster, initial_hooks)
        verdict = explain_error(error, {"": hint} if hint else ERROR_HINTS)
        return replace(verdict, yours=f"{case}: {verdict.yours}")
    return f"{len(SCHEDULE)} consecutive and 2 overlapping steps match LayUp, layer by layer"


def _check_step(cluster: Cluster, worker: int, peer: int | None) -> None:
    """Run one step, and raise `Problem` if it deviates from LayUp."""
    previous = cluster.records[worker].gradients
    cluster.finish(cluster.start(worker, peer))
    record = cluster.records[worker]
    after = cluster.copy_weights()

    if len(record.gradients) < len(NAMES):
        hint = "The step must compute the loss with replicas[i], and then call loss.backward()."
        raise Problem(f"replica {worker} received no gradients", hint)
    gradients = _compute_gradients([copies[worker] for copies in record.before], cluster.batches[worker])
    if not all(is_close(record.gradients[index], gradient) for index, gradient in enumerate(gradients)):
        hint = "The check differentiates F.cross_entropy(model(x), y), a mean, at the weights from before the step."
        raise Problem("the gradients are not those of the replica's cross-entropy loss", hint)

    for index in reversed(range(len(NAMES))):
        old = record.before[index]
        new = after[index]
        if not all(map(is_close, new, _apply_layup(old, gradients[index], worker, peer))):
            if peer is None:
                description, hint = _diagnose_update(old, new, gradients[index], previous.get(index), worker)
            else:
                description, hint = _diagnose_exchange(old, new, gradients[index], worker, peer)
            raise Problem(f"{NAMES[index]} {description}", hint)

    _check_storage(cluster)
    _check_timing(record, after, worker)


def _check_storage(cluster: Cluster) -> None:
    for name, copies in zip(NAMES, cluster.get_parameters()):
        if len({parameter.data_ptr() for parameter in copies}) < WORKERS:
            hint = "Assigning one tensor to both .data attributes ties the replicas together. Modify each in place."
            raise Problem(f"two replicas now share the memory of {name}", hint)


def _check_timing(record: StepRecord, after: Weights, worker: int) -> None:
    """Check that each layer had its final values, in all replicas, before the backward pass left that layer."""
    for first, snapshot in record.snapshots.items():
        for index in range(first, len(NAMES)):
            if is_close(snapshot[index][worker], record.before[index][worker]):
                hint = "That is a whole-model update. Update each parameter in its own hook, which backward() calls."
                raise Problem(f"{NAMES[index]} is not yet updated when the backward pass leaves its layer", hint)
            if not all(map(is_close, snapshot[index], after[index])):
                hint = "That is a whole-model exchange. Average each parameter in its hook, right after its update."
                raise Problem(f"{NAMES[index]} is not yet averaged when the backward pass leaves its layer", hint)


def _check_concurrent_steps(cluster: Cluster) -> None:
    """Pause worker 0, whose peer is 2, after its last layer. Meanwhile, let worker 2 change both of their replicas."""
    before = cluster.copy_weights()
    threads = [cluster.start(0, peer=2, pause=True), cluster.start(2, peer=0)]
    try:
        cluster.finish(threads[1])
    finally:
        # Let both steps end even if one was blocked, because an aborted step might keep a global lock forever.
        cluster.resume(0)
        for thread in threads:
            thread.join(DEADLOCK_SECONDS)
    cluster.finish(threads[0])

    outer, _, inner = cluster.records
    after = cluster.copy_weights()
    for index, name in enumerate(NAMES):
        updates = [(inner.gradients[index], 2, 0), (outer.gradients[index], 0, 2)]
        if index >= len(NAMES) - 2:  # Worker 0 had finished the last layer before the pause.
            updates.reverse()
        expected = before[index]
        for gradient, worker, peer in updates:
            expected = _apply_layup(expected, gradient, worker, peer)

        if not all(map(is_close, after[index], expected)):
            hint = (
                "Each step is right on its own. Does the hook use anything that the other worker's step puts out of "
                "date, such as a global peer or a copy of the weights from before the backward pass?"
            )
            raise Problem(f"{name} has the wrong values after both steps", hint)


def _check_lock_free(cluster: Cluster) -> None:
    """Let the other workers take whole steps before each write of worker 0 to a parameter or its gradient."""
    others: list[threading.Thread] = []
    problems: list[Problem] = []

    class Interleave(TorchDispatchMode):
        def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if func._schema.is_mutable and not problems and _touches_replicas(cluster, (args, kwargs)):
                try:
                    for worker, peer in ((2, 0), (2, 1), (1, 0)):  # A lock may belong to either replica or to the pair.
                        others.append(cluster.start(worker, peer))
                        cluster.finish(others[-1])
                except Problem as problem:  # Raised below, after worker 0 has released its lock.
                    problems.append(problem)
            return func(*args, **kwargs or {})

    def step() -> None:
        with Interleave():  # type: ignore[no-untyped-call]
            cluster.steps[0](*cluster.batches[0], 1)

    cluster.monitor.call(step).join(8 * DEADLOCK_SECONDS)
    if problems:
        others[-1].join(DEADLOCK_SECONDS)
        raise problems[0]


def _touches_replicas(cluster: Cluster, arguments: Any) -> bool:
    """Return whether an operation uses a parameter or a gradient. A lock may guard other tensors, such as a counter."""
    parameters = chain(*cluster.get_parameters())
    return bool(_get_addresses(arguments) & _get_addresses([(p, p.grad) for p in parameters]))


def _get_addresses(values: Any) -> set[int]:
    return {leaf.untyped_storage().data_ptr() for leaf in tree_leaves(values) if isinstance(leaf, Tensor)}


def _diagnose_update(
    old: list[Tensor], new: list[Tensor], gradient: Tensor, previous: Tensor | None, worker: int
) -> tuple[str, str]:
    """Return (description, hint) for a parameter that is wrong after a step without a peer."""
    if any(not is_close(old[other], new[other]) for other in range(WORKERS) if other != worker):
        return "changes in another replica", "With peer=None there is no exchange. Does the hook see an earlier peer?"

    change = new[worker] - old[worker]
    if is_close(new[worker], old[worker]):
        return "is not updated", "Does a hook reach its update in this call? Note that p = p - … only rebinds the name."
    if is_close(change, LR * gradient):
        return "moves along the gradient", "Check the sign: SGD subtracts lr times the gradient."
    if previous is not None and is_close(change, -LR * (gradient + previous)):
        hint = "backward() adds to .grad, so clear the gradient after using it."
        return "is updated with the sum of this gradient and the previous one", hint
    return "does not change by −lr × gradient", "Apply exactly one plain SGD step, with the given learning rate."


def _diagnose_exchange(
    old: list[Tensor], new: list[Tensor], gradient: Tensor, worker: int, peer: int
) -> tuple[str, str]:
    """Return (description, hint) for a parameter that is wrong after a step with a peer."""
    (other,) = set(range(WORKERS)) - {worker, peer}
    if not is_close(old[other], new[other]):
        return f"changes in replica {other}", "Average only with replicas[peer], using the peer of the current step."

    theirs = old[peer]
    updated = old[worker] - LR * gradient
    midpoint = (updated + theirs) / 2
    early = (old[worker] + theirs) / 2

    if peer == 0:
        skipped_hint = "Worker 0 is a valid peer, but `if peer:` treats 0 as false. Compare with None."
    else:
        skipped_hint = "Print the peer that the hook sees (compare nonlocal), and both parameters after the exchange."
    one_sided_hint = "A one-sided exchange does not conserve the sum of the replicas. Move both tensors."
    in_turn_hint = (
        "The second tensor is averaged with the first one's new value. Compute the difference once, before both."
    )
    order_hint = "The peer should receive this batch's update. Take the SGD step first."
    changes_sum = "changes the sum of the two replicas"
    mistakes = [  # (worker's value, peer's value, description, hint)
        (updated, theirs, "is updated but not averaged", skipped_hint),
        (updated, midpoint, "moves to the midpoint only in the peer's replica", one_sided_hint),
        (midpoint, theirs, "moves to the midpoint only in the worker's own replica", one_sided_hint),
        (midpoint, (midpoint + theirs) / 2, changes_sum, in_turn_hint),
        ((updated + midpoint) / 2, midpoint, changes_sum, in_turn_hint),
        (early - LR * gradient, early, "is averaged before it is updated", order_hint),
        (early, early, "loses its update in the exchange", order_hint),
    ]
    for worker_value, peer_value, description, hint in mistakes:
        if is_close(new[worker], worker_value) and is_close(new[peer], peer_value):
            return description, hint
    if is_close(new[worker] + new[peer], updated + theirs):
        return "differs between the two replicas afterward", "The sum is conserved, but each must move exactly halfway."
    return changes_sum, "One replica must gain exactly what the other one loses."


def _diagnose_hook_count(cluster: Cluster, initial_hooks: int) -> str:
    hooks = cluster.count_hooks()
    if hooks <= max(1, initial_hooks):
        return ""
    return f"A parameter has {hooks} hooks, because hooks stay registered. Register them once, outside step()."


def _create_model() -> nn.Sequential:
    # Two biases have the same shape, so the shape does not identify a parameter.
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 3))


def _compute_gradients(weights: list[Tensor], batch: tuple[Tensor, Tensor]) -> tuple[Tensor, ...]:
    """Return the gradients of the cross-entropy loss of `_create_model`'s network with the given weights."""
    leaves = [weight.clone().requires_grad_() for weight in weights]
    x, y = batch
    with torch.enable_grad():
        hidden = F.linear(F.linear(x, *leaves[:2]).tanh(), *leaves[2:4]).tanh()
        return torch.autograd.grad(F.cross_entropy(F.linear(hidden, *leaves[4:]), y), leaves)


def _apply_layup(copies: list[Tensor], gradient: Tensor, worker: int, peer: int | None) -> list[Tensor]:
    """Return each replica's copy of one parameter after a worker's update and exchange."""
    result = list(copies)
    result[worker] = copies[worker] - LR * gradient
    if peer is not None:
        result[worker] = result[peer] = (result[worker] + result[peer]) / 2
    return result
