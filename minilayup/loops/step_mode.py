"""`minilayup.layup` with ``update="step"``, where the loop makes the updates and gossip works on a copy of the weights.

In `minilayup.core`, a merge changes the model as soon as it arrives. An ordinary loop does not expect that: it may
recompute activations, prune weights or swap in others for a validation. So here the peers merge with a copy, and a
parameter changes only in its own optimizer's ``step()``, and on entry and exit. At the end of ``step()``, a rank

1. *publishes* its weights: the copy becomes the parameters plus the merges that have arrived since the previous step,
2. sends the copy to a peer, and waits briefly for the reply,
3. *adopts* the copy: the parameters get its values.

A second copy, the *baseline*, has the weights from before those merges. The loop's changes are the parameters minus the
baseline, and the merges are the copy minus the baseline, so neither overwrites the other.

Weights that the loop swaps in and restores between two steps never reach a peer, if they were trainable on entry. An
edit that is still there at the next ``step()`` or on exit counts as part of that rank's update. The merges with the
earlier weights are still added then, so a rollback after a loss spike can take several reloads.

The exchange rules "increment" and "cumulative" keep one more copy, and "cumulative" also keeps one per rank. Messages
in flight take host memory. The context frees its copies on exit.

Weights have *exploded* if they are not finite, or are vastly larger than others. They spread to all ranks, as with DDP,
because a script may rely on that to stop or to keep its checkpoint. But a copy learns of a reloaded checkpoint only in
the next ``step()``, so ranks that reload would keep passing such weights back to each other. Therefore, once a rank's
loop has replaced exploded weights, all ranks drop exploded merges for the rest of the context.

To recover in this way, every rank must check its weights, and the ranks may need different numbers of reloads. With
"increment" or "cumulative", a reload can leave a lasting difference between the replicas.

The copy is divided into *buckets* of several layers, each of which is one `Layer` of a `Replica`, and one message.
A parameter that is frozen on entry has an empty bucket of its own, which is neither copied nor sent. A rank fills that
bucket when it is about to train the parameter, or when a peer that has done so sends it. The ranks therefore need not
agree on the moment of unfreezing.

Besides entry and exit, a rank waits in two places, both in ``step()``. It waits for the peer's reply, which the peer's
network thread sends however slowly the peer trains. These waits take at most 5% of the time on average, and a single
one at most a fifth of a step. The wait is omitted while that peer's replies take longer, as on a slow link, and a late
reply is applied in the next ``step()``. A rank also waits until its GPU has finished the step, because the merges would
otherwise queue behind it, and for the norms that detect a reload or a mask.

A bucket counts as exploded if its norm is over 1,000, and over 1,000 times that of the weights that it is merged with
or replaced by. After a reload, the average on exit leaves out a rank that has received such a merge without training on
it. A value that every rank sets after its last step, such as a pruned weight, is kept on exit, up to the rounding of
the average.

A step that a ``GradScaler`` skips does not count as a step, unless the optimizer is fused.
"""

import math
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack
from functools import cache
from typing import Any, cast
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from ..errors import ArgumentError, warn
from ..gossip import EXCHANGES
from ..runtime.network.named_weights import get_weight_names, name_weights
from ..weights.memory import Memory, count_bytes
from ..weights.replica import Layer, Replica, trainable
from .bindings import HOW_TO_CHANGE, NO_SLOT, Binding, find_mismatch
from .context import Update
from .loop_checks import DDP_WRAPPER, OUTSIDE_MODEL, SHARDED_OPTIMIZER, get_parameters, observe_ddp
from .loop_weights import LoopWeights, compute_norm
from .peer_group import PeerGroup
from .private_memory import copy_common_memory
from .state_gossip import StateGossip
from .step_transport import StepTransport
from .torch_optimizers import get_inner_optimizers, get_state_tensors

BUCKET_BYTES = 1 << 22
# The largest share of its time that a rank waits for replies. Without them, it would compute the next gradient before
# its own step has been averaged.
WAIT_FRACTION = 0.05
SAVED_ALLOWANCES = 4  # Reply times vary, so one step may use the share of this many steps if the others have not.
NOT_EXCHANGED = f"It trains, but the ranks do not exchange it inside this context. {HOW_TO_CHANGE}"


class StepMode:
    """The hooks that exchange an optimizer's parameters at the end of its ``step()``.

    Args:
        model: The model, which the loop trains itself.
        optimizers: The optimizers that the context was given. Any other one of the model is found when it is stepped.
        group: The connections to the other ranks.
        state: The exchange of the optimizers' state.
        before_update: Function that receives each optimizer's parameters and gradients before its step.
        count_step: Function that counts a step, and returns the peer for it, or None to send nothing.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: list[Optimizer],
        group: PeerGroup,
        state: StateGossip,
        before_update: Callable[[Update], None],
        count_step: Callable[[], int | None],
    ) -> None:
        self._model = model
        self._given = optimizers
        self._state = state
        self._known: WeakSet[Optimizer] = WeakSet()  # Every optimizer that has been stepped, for any model.
        self._hooked: WeakSet[Optimizer] = WeakSet()
        self._group = group
        self._before_update = before_update
        self._count_step = count_step
        self._warn_once = cache(warn)
        self._running: set[Optimizer] = set()  # Optimizers whose step() has begun and not ended.
        self._stepped: WeakSet[Optimizer] = WeakSet()  # Optimizers whose next step() begins a new step.
        self._published: dict[Layer, bool] = {}  # Buckets to adopt, and whether they had merges when published.
        self._trained: set[Tensor] = {p for p in model.parameters() if p.requires_grad}  # At any time.
        self._reported: set[Tensor] = set()  # The parameters that `_report_unbound` has seen.
        self._has_reported_outside = False
        self._previous_step = time.perf_counter()
        self._timeout = 0.0  # Seconds that this step may still wait for replies.

    def start(self, layers: str | list[str], until: ExitStack) -> None:
        """Copy the weights and hook the optimizers, until a stack is closed. This is a collective."""
        # A model that was an argument of the launcher is one set of tensors for all ranks and the caller.
        weights = {*self._model.parameters(), *self._model.buffers(), *get_state_tensors(self._given)}
        copy_common_memory(self._model, weights, self._group.mesh)

        # A user's exchange rule may treat each layer differently.
        self._has_builtin_rule = type(self._group.method.exchange_rule()) in EXCHANGES.values()
        buckets = self._divide_parameters(layers, BUCKET_BYTES if self._has_builtin_rule else 0)
        frozen = self._bind_frozen({parameter for _, parameters in buckets for parameter in parameters})
        self._frozen = dict(enumerate(frozen, start=len(buckets)))  # By index, until their buckets are filled.
        self._frozen_indices: dict[Tensor, int] = {item.parameter: index for index, item in self._frozen.items()}
        # The replica moves these aliases into its own memory. The model's parameters stay where they are.
        aliases = nn.ModuleList(nn.ParameterList(p.detach() for p in parameters) for _, parameters in buckets)
        if self._has_builtin_rule:
            aliases.extend(nn.ParameterList([item.slot.new_empty(0)]) for item in frozen)
        self._replica = Replica(aliases, self._group.rank, self._group.WRITERS, is_placed=True)
        names = {parameter: name for name, parameter in self._model.named_parameters()}
        for bucket, (name, parameters) in zip(self._replica.layers, buckets):
            bucket.name = name
            bucket.names = [names[parameter] for parameter in parameters]
            bucket.parameters = parameters

        self._group.attach(self._replica, until, StepTransport)
        self._transport = cast(StepTransport, self._group.transport)
        self._transport.before_merge = self._fill_bucket
        self._buckets: dict[Layer, LoopWeights] = {}  # Those that are not empty.
        for bucket in self._replica.layers[: len(buckets)]:
            self._add_bucket(bucket)
        bindings = [item for weights in self._buckets.values() for item in weights.bindings]
        self._bindings = {id(item.parameter): item for item in bindings + frozen}

        self._until = until.enter_context(ExitStack())
        for optimizer in self._given:
            self._add_hooks(optimizer)
        if self._bindings:  # The loop may compile optimizer.step().
            until.enter_context(register_optimizer_step_pre_hook(torch.compiler.disable(self._before_any_step)))
        observe_ddp(torch.compiler.disable(self._check_wrapper), until)
        self._check_parameters()

    def _bind_frozen(self, exchanged: set[nn.Parameter]) -> list[Binding]:
        """Return the other parameters that can be trained, in the same order on all ranks. Their slots are one zero."""
        if self._group.world_size == 1:
            return []
        names = get_weight_names(self._model)
        return [
            Binding(names[p], p, torch.zeros((), dtype=p.dtype, device=p.device).expand(p.shape))
            for p in sorted(self._model.parameters(), key=names.__getitem__)
            if p not in exchanged and p.numel() and (p.is_floating_point() or p.is_complex())
        ]

    def _add_bucket(self, bucket: Layer) -> None:
        with self._transport.lock(bucket):
            weights = LoopWeights(bucket, self._transport.baselines)
            self._transport.set_baseline(bucket)
            self._buckets = self._buckets | {bucket: weights}  # The training thread may be iterating over them.

    def _fill_bucket(self, index: int) -> None:
        """Copy a parameter that was frozen on entry, unless its bucket is filled already. Both threads call this."""
        if index not in self._frozen:
            return
        with self._transport.lock(self._replica.layers[index]), torch.inference_mode(False):
            if index not in self._frozen:  # The other thread has held the lock.
                return
            name, parameter, slot = self._frozen[index]
            # The loop may have converted the parameter, but messages need the layout that it had on entry.
            values = parameter.detach().to(slot) if parameter.shape == slot.shape else slot
            memory = Memory()
            bucket = Layer(index, name, [nn.Parameter(values.contiguous())], self._group.WRITERS, slot.device, memory)
            bucket.names = [name]
            bucket.parameters = [parameter]
            self._replica.layers[index] = bucket
            self._transport.exchange.join(self._replica.select(range(index, index + 1)), memory)
            self._add_bucket(bucket)
            del self._frozen[index]

    def _before_any_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        """Hook an optimizer of the model that was not passed. PyTorch runs its own hooks after this global one."""
        if optimizer not in self._known:
            self._known.add(optimizer)
            if not set(self._model.parameters()).isdisjoint(get_parameters(optimizer)):
                self._add_hooks(optimizer)

    def _add_hooks(self, optimizer: Optimizer) -> None:
        self._state.add(optimizer)
        innermost = set(unwrap([optimizer]))
        trained = {parameter for inner in innermost for parameter in get_parameters(inner)}
        if self._bindings and trained and trained.isdisjoint(get_parameters(optimizer)):
            raise ArgumentError(
                f"{type(optimizer).__name__} wraps an optimizer that trains copies of the parameters, which would "
                "undo every merge. Optimize a float32 model directly, and use torch.autocast."
            )
        for inner in innermost.difference(self._hooked):
            self._hooked.add(inner)
            self._stepped.add(inner)
            self._until.enter_context(inner.register_step_pre_hook(torch.compiler.disable(self._before_step)))
            self._until.enter_context(inner.register_step_post_hook(torch.compiler.disable(self._after_step)))

    def _check_wrapper(self, wrapper: nn.Module) -> None:
        if not set(wrapper.parameters()).isdisjoint(self._model.parameters()):
            self._warn_once(DDP_WRAPPER)

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._before_update((parameter, parameter.grad) for parameter in get_parameters(optimizer))
        self._include_parameters(optimizer)
        self._running.add(optimizer)
        # Weight decay may turn a mask into NaN, which the loop then masks again.
        self._inspect([bucket for bucket, weights in self._buckets.items() if weights.may_have_masks], is_update=False)

    def _after_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if optimizer not in self._running:  # PyTorch runs the hooks twice if step() calls super().step().
            return
        self._running.remove(optimizer)
        self._include_parameters(optimizer)  # A closure may have unfrozen some.
        parameters = set(get_parameters(optimizer))
        due = [bucket for bucket in self._buckets if not parameters.isdisjoint(bucket.parameters)]
        # This waits for a GPU. Merges share a stream with the work below, and would queue behind the backward pass.
        norms = self._inspect(due, is_update=True)
        if optimizer in self._stepped:
            self._begin_step()
        self._stepped.add(optimizer)
        if not self._transport.drops_explosions and self._transport.has_reloaded(norms):
            self._transport.announce_reload()
        try:
            self._state.publish(self._peer)  # First, so that its reply arrives before those that the rank waits for.
            for bucket in due:
                self._publish(bucket)
                if self._peer is not None and bucket not in self._sent:
                    self._sent.add(bucket)
                    self._transport.send(self._peer, bucket.index, writer=0)
            if self._peer is not None:
                start = time.perf_counter()
                self._transport.wait_for_replies(self._peer, due, self._timeout)
                self._timeout -= time.perf_counter() - start
        finally:
            self._adopt()
            self._state.adopt(self._transport.should_drop)

    def _include_parameters(self, optimizer: Optimizer) -> None:
        """Give a bucket to each parameter that an optimizer trains. It may have been frozen since the backward pass."""
        for parameter in get_parameters(optimizer) if self._bindings else ():
            if not parameter.requires_grad and parameter.grad is None:
                continue
            if id(parameter) not in self._bindings:
                self._report_unbound(parameter, optimizer)
            elif (index := self._frozen_indices.get(parameter)) is not None:
                self._check_unfrozen(self._bindings[id(parameter)])
                self._fill_bucket(index)

    def _check_unfrozen(self, binding: Binding) -> None:
        """Reject the update of a parameter that was frozen on entry, if its bucket cannot exchange it."""
        if not self._has_builtin_rule:
            raise ArgumentError(
                f"Parameter '{binding.name}' was frozen on entry, which is when the exchange rule "
                f"{type(self._transport.exchange).__name__} gets its layers. {HOW_TO_CHANGE}"
            )
        if not binding.is_compatible:
            raise ArgumentError(f"{binding.describe_change()} The ranks cannot exchange it. {HOW_TO_CHANGE}")

    def _report_unbound(self, parameter: Tensor, optimizer: Optimizer) -> None:
        """Warn about a trained parameter that the model did not have on entry, unless it is private to this rank."""
        if parameter in self._reported:
            return
        self._reported.add(parameter)
        if name := get_weight_names(self._model).get(parameter):
            self._trained.add(parameter)
            self._warn_once(f"{NO_SLOT.format(name=name)} {NOT_EXCHANGED}")
        elif optimizer in unwrap(self._given):
            self._report_outside(parameter)

    def _report_outside(self, parameter: Tensor) -> None:
        if not self._has_reported_outside:
            self._has_reported_outside = True
            warn(OUTSIDE_MODEL.format(shape=list(parameter.shape)))

    def _begin_step(self) -> None:
        """Begin a step, in which each optimizer is stepped at most once and each bucket is sent at most once."""
        self._stepped.clear()
        self._sent: set[Layer] = set()
        self._peer = self._count_step()
        now = time.perf_counter()
        allowance = WAIT_FRACTION * (now - self._previous_step)
        self._timeout = min(self._timeout + allowance, SAVED_ALLOWANCES * allowance)
        self._previous_step = now
        self._check_parameters()

    def _check_parameters(self) -> None:
        """Warn about a trainable parameter of the model or an optimizer that no bucket exchanges."""
        if not self._bindings:  # There is only one rank.
            return
        self._trained.update(parameter for parameter in self._frozen_indices if parameter.requires_grad)
        if mismatch := find_mismatch(self._model, self._bindings):
            self._trained.update(parameter for parameter in self._model.parameters() if parameter.requires_grad)
            return self._warn_once(f"{mismatch} {NOT_EXCHANGED}")
        for optimizer in self._given:
            for parameter in get_parameters(optimizer):
                if parameter.requires_grad and id(parameter) not in self._bindings:
                    return self._report_outside(parameter)

    def _inspect(self, buckets: Collection[Layer], is_update: bool) -> dict[Layer, Tensor]:
        """Return the result of `LoopWeights.inspect` for each bucket. With ordinary weights, wait once for each GPU."""
        norms: dict[Layer, Tensor] = {}
        for device in dict.fromkeys(bucket.flat.device for bucket in buckets):
            own = [bucket for bucket in buckets if bucket.flat.device == device]
            values = torch.stack([compute_norm(self._buckets[bucket].get_data()) for bucket in own]).cpu()
            norms |= {bucket: self._buckets[bucket].inspect(norm, is_update) for bucket, norm in zip(own, values)}
        return norms

    def _publish(self, bucket: Layer) -> None:
        """Add everything that the loop has changed since the bucket was last adopted."""
        with self._transport.lock(bucket):
            baseline = self._transport.baselines[bucket]
            has_merges = self._transport.has_changed(bucket)
            if bucket.steps is not None:  # The exchange rule sends these changes instead of the weights.
                bucket.steps += (self._buckets[bucket].flatten() - baseline).nan_to_num_(0, 0, 0)
            if has_merges:
                bucket.flat -= baseline  # Only the merges remain.
            weights = self._buckets[bucket].read()
            # Merges that suited exploded weights do not suit a checkpoint that the loop has reloaded since.
            if has_merges and not self._transport.should_drop(bucket.flat, weights):
                torch._foreach_add_(bucket.tensors, weights)
            else:
                torch._foreach_copy_(bucket.tensors, weights)
            self._transport.set_baseline(bucket)
            self._published[bucket] = has_merges

    def _adopt(self) -> None:
        """Give the parameters the weights of the buckets that have just been published, with any merges since."""
        while self._published:
            bucket, had_merges = self._published.popitem()
            with self._transport.lock(bucket):
                if has_new_merges := self._transport.has_changed(bucket):
                    self._transport.set_baseline(bucket)
                if had_merges or has_new_merges:
                    self._buckets[bucket].adopt()

    def finish(self, average: bool) -> None:
        """Apply the merges of a finished transport, and average the ranks' models if requested. This is a collective.

        Raises:
            Diverged: As in `PeerGroup.check_divergence`.
        """
        transport = self._transport
        mesh = self._group.mesh
        if self._frozen_indices:  # The collectives below need the same buckets in the same order.
            for index in set().union(*mesh.all_gather([bucket.index for bucket in self._buckets]).values()):
                self._fill_bucket(index)
            self._buckets = dict(sorted(self._buckets.items(), key=lambda pair: pair[0].index))
        norms = self._inspect(self._buckets, is_update=False)
        # Not announced earlier, because a rank that reloads and stops relies on the other ranks meeting its NaN too.
        has_reloaded = transport.drops_explosions or transport.has_reloaded(norms)
        transport.drops_explosions = any(mesh.all_gather(has_reloaded).values())
        is_edited = [not item.flatten().equal(transport.baselines[bucket]) for bucket, item in self._buckets.items()]
        for bucket, edits in zip(self._buckets, zip(*mesh.all_gather(is_edited).values())):
            self._publish(bucket)
            if any(edits):  # If all ranks have set a weight to the same value, such as 0, merges must not move it.
                flat = self._buckets[bucket].flatten()
                is_common = mesh.agree(flat.cpu(), _compare_weights).to(flat.device)
                bucket.flat.copy_(flat.where(is_common, bucket.flat))
        # A rank that has adopted exploded weights without using them has had no chance to reload. One that has trained
        # with them must pass them on, or the script would save that rank's optimizer state as if it were intact.
        trained_norms = {bucket: weights.trained_norm for bucket, weights in self._buckets.items()}
        excluded: set[int] = set()
        if transport.drops_explosions:
            reported_norms = trained_norms if self._has_intact_state() else dict.fromkeys(trained_norms, math.nan)
            excluded = transport.find_late_explosions(reported_norms)
        self._state.adopt(transport.should_drop)
        if average:
            self._group.average(list(self._buckets), excluded)
            self._state.combine(average, excluded)
        for weights in self._buckets.values():
            weights.adopt()
        if average:  # Besides buffers, this finds masks, and parameters that the loop has trained outside the buckets.
            self._group.combine_model(self._model, self._trained, excluded)

        was_finite = any(all(map(math.isfinite, each.values())) for each in (trained_norms, norms))
        self._group.check_divergence(was_finite, all(weights.is_copy_finite for weights in self._buckets.values()))

    def _has_intact_state(self) -> bool:
        """Return whether the optimizers' state is finite. Weight decay can carry even an unused NaN into it."""
        state = get_state_tensors(self._hooked)
        return all(tensor.to_dense().isfinite().all() for tensor in state if type(tensor) is Tensor)

    def _divide_parameters(self, layers: str | list[str], size: int) -> list[tuple[str, list[nn.Parameter]]]:
        """Join layers into buckets of up to ``size`` bytes, and return each one's first layer name and parameters.

        A layer is split only if its parameters differ in their optimizers, dtype or device.
        """
        model_layers = list(trainable(self._model, layers))
        weights = name_weights(self._model)
        names = get_weight_names(self._model)
        members = [set(get_parameters(optimizer)) for optimizer in unwrap(self._given)]
        owners = {name: tuple(tensor in member for member in members) for name, tensor in weights.items()}

        def divide(reports: dict[int, dict[str, tuple[bool, ...]]]) -> list[tuple[str, list[str]]]:
            buckets = []
            latest: dict[object, list[nn.Parameter]] = {}
            for name, _, parameters in model_layers:
                parts = defaultdict(list)
                for parameter in parameters:
                    all_owners = tuple(report[names[parameter]] for report in reports.values())
                    # Optimizers that were not passed may divide the rest of the model in any way.
                    owner = all_owners if any(map(any, all_owners)) else name
                    parts[owner, parameter.dtype, parameter.device].append(parameter)
                for kind, part in parts.items():
                    if kind in latest and count_bytes(latest[kind] + part) <= size:
                        latest[kind] += part
                    else:
                        latest[kind] = part
                        buckets.append((name, part))
            return [(name, [names[parameter] for parameter in part]) for name, part in buckets]

        # All ranks need the same buckets, even if their optimizers or the orders of their parameters differ.
        buckets = self._group.mesh.agree(owners, divide) if self._group.world_size > 1 else []
        return [(layer, [cast(nn.Parameter, weights[name]) for name in part]) for layer, part in buckets]


def _compare_weights(weights: dict[int, Tensor]) -> Tensor:
    """Return a mask of the elements that are equal in the weights of all ranks."""
    first = next(iter(weights.values()))
    return torch.stack([other == first for other in weights.values()]).all(dim=0)


def unwrap(optimizers: list[Optimizer]) -> Iterator[Optimizer]:
    """Yield the innermost optimizers, and reject a wrapper that shards them.

    A wrapper, such as Accelerate's, Lookahead or SAM, may run no step hooks.
    """
    for optimizer in optimizers:
        zero = sys.modules.get("torch.distributed.optim")  # Importing it is slow, and issues warnings.
        if zero and isinstance(optimizer, zero.ZeroRedundancyOptimizer) and optimizer.world_size > 1:
            raise ArgumentError(SHARDED_OPTIMIZER.format(name=type(optimizer.optim).__name__))
        inner = get_inner_optimizers(optimizer)
        yield from unwrap(inner) if inner else [optimizer]
