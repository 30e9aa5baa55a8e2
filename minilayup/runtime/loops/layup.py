"""LayUp for a custom training loop: each rank updates its layers and sends them to a peer.

Each process gets its rank from torchrun or `minilayup.launch` and trains its own replica.
"""

from __future__ import annotations

from contextlib import ExitStack
from functools import cache
from types import TracebackType
from typing import Any

import torch
from torch import nn
from torch.amp import GradScaler
from torch.optim import Optimizer

from ...errors import ArgumentError, number, positive_int, warn
from ...gossip import make_worker_rng
from ...methods.layup import LayUp
from ...optimizers.schedulers import Scheduled
from ...rules import Schedule
from ..engines.devices import reject_mps
from ..engines.reassignment import disable_flattening
from ..gpu.streams import select_device, wait_for
from ..hooks import Grads
from ..memory import Memory
from ..multinode.serialization import list_weights
from ..replica import Replica
from ..results.score import device_of
from ..transport import warn_about_skipped_sends
from .forward_hooks import ForwardHooks
from .layerwise import layerwise
from .loop_checks import get_parameters
from .step_mode import reject_options, unwrap

WRITERS = 2  # Threads that update the replica: the training loop, and the mesh thread that merges incoming layers.


class layup(layerwise):
    """A `layerwise` context that also gossips updated layers to other ranks, as `minilayup.methods.LayUp` does.

    Example::

        with lu.layup(model, optimizer, update="step", probability=1.0) as context:
            sampler = DistributedSampler(dataset, num_replicas=context.ranks, rank=context.rank)
            loader = DataLoader(dataset, batch_size=64, sampler=sampler)
            for x, y in chain.from_iterable(repeat(loader, context.ranks)):  # A faster rank repeats its shard.
                optimizer.zero_grad()
                F.cross_entropy(model(x), y).backward()
                optimizer.step()
                if context.global_steps >= context.ranks * len(loader):
                    break

    With ``update="step"``, the context stays out of the backward pass, and sends an optimizer's layers after your call
    of its ``step()``. The loop accumulates, clips, scales and schedules as in plain PyTorch, so the options for those
    raise an error. With several optimizers, a new step begins when one is stepped for the second time. The other modes
    update the layers inside ``backward()``, as the paper does, for which the loop may need the changes in `layerwise`.

    All ranks start from the same weights. No rank waits for another until the context exits, when every rank receives
    the averaged model. A loop that gives every rank the same number of batches therefore still waits for a straggler.
    To validate or save the averaged model during training, use one context per epoch. Ranks wait 30 minutes for each
    other to enter it. Use no collective inside the context, because the ranks make different numbers of steps.

    If a node fails, the other nodes continue without it. Within a node, `minilayup.launch` and torchrun terminate all
    processes when one fails.

    Args:
        model: The model to train in place. Its weights move into this rank's private flat storage, so other processes
            and earlier aliases no longer share them.
        rule: The optimizer, from `minilayup.rules` or in any form that ``optimizer`` takes. Default: ``rules.SGD()``.
        exchange: Name of the exchange rule that merges replicas. See `minilayup.methods.LayUp`.
        probability: Probability that a step sends its layers to a peer.
        seed: Seed for peer selection.
        average: Whether to average the replicas on exit. If False, each rank keeps its own weights.
        silence: Heartbeat timeout: seconds without a message before a rank counts as lost. The default is long because
            loading or sorting data can hold the GIL, and so block heartbeats, for many seconds. A process that exits
            is detected immediately.
        schedule: Function from the number of samples seen by this rank to a learning rate multiplier.
        batch_size: Samples per optimizer step on this rank. Required with ``schedule``.
        micro_batches: Calls of ``backward()`` per optimizer step. Gradients are summed.
        layers: How parameters are grouped into layers. See `minilayup.runtime.replica.trainable`.
        optimizer: This rank's ``torch.optim`` optimizer, in any form that `layerwise` takes.
        scheduler: Function that creates a ``torch.optim`` scheduler, which follows this rank's steps.
        total_steps: The second argument of ``scheduler``, if it has one.
        update: When to update and send the layers: "layer" during the backward pass, "block" at its end, or "step" in
            the loop's ``optimizer.step()``. "step" needs a ``torch.optim`` optimizer, which may be of any kind.
        max_grad_norm: Limit on the L2 norm of all of this rank's gradients. Requires ``update="block"``.
        max_layer_grad_norm: Limit on the L2 norm of each layer's gradients.
        scaler: This rank's ``GradScaler``. See `layerwise`.

    Attributes:
        rank: This process's rank.
        ranks: Number of ranks.

    Raises:
        ArgumentError: If this process has no rank, the ranks have different models or settings, or another job
            uses ``MASTER_PORT``.
        WorkerLost: If a rank fails to join, or this rank misses the heartbeat timeout.
    """

    _UPDATES = ("layer", "block", "step")

    def __init__(
        self,
        model: nn.Module,
        rule: Any = None,
        *,
        exchange: str = "average",
        probability: float = 0.5,
        seed: int = 0,
        average: bool = True,
        silence: float = 60.0,
        schedule: Schedule | None = None,
        batch_size: int | None = None,
        micro_batches: int = 1,
        layers: str | list[str] = "module",
        optimizer: Any = None,
        scheduler: Any = None,
        total_steps: int | None = None,
        update: str = "layer",
        max_grad_norm: float | None = None,
        max_layer_grad_norm: float | None = None,
        scaler: GradScaler | None = None,
    ) -> None:
        from .peer_group import PeerGroup  # Deferred because it loads ZeroMQ.

        if update == "step":
            reject_options(
                schedule=schedule,
                batch_size=batch_size,
                micro_batches=None if micro_batches == 1 else micro_batches,
                scheduler=scheduler,
                total_steps=total_steps,
                max_grad_norm=max_grad_norm,
                max_layer_grad_norm=max_layer_grad_norm,
                scaler=scaler,
            )
        super().__init__(
            model,
            rule,
            schedule=schedule,
            batch_size=batch_size,
            micro_batches=micro_batches,
            layers=layers,
            optimizer=optimizer,
            scheduler=scheduler,
            total_steps=total_steps,
            update=update,
            max_grad_norm=max_grad_norm,
            max_layer_grad_norm=max_layer_grad_norm,
            scaler=scaler,
        )
        optimized = {parameter for item in self.optimizers for parameter in get_parameters(item)}
        if self._is_in_step_mode and optimized.isdisjoint(model.parameters()):
            raise ArgumentError(
                "update='step' sends layers when your loop calls optimizer.step(), but the context has no torch.optim "
                "optimizer with parameters of this model. Pass one, such as torch.optim.SGD(model.parameters())."
            )
        reject_mps(device_of(model), "lu.layup, which merges layers in a second thread")
        self._group = PeerGroup()
        self.rank = self._group.rank
        self.ranks = self._group.world_size
        self._method = LayUp(self.ranks, exchange=exchange, probability=probability)
        self._silence = number("silence", silence, 0, open_low=True)
        self._seed = positive_int("seed", seed, at_least=0)
        self._rng = make_worker_rng(self.rank, self._seed)
        self._average = average
        self._shared_settings = {
            "method": self._method,
            # Ranks may train for different numbers of steps, so their schedulers may differ.
            "optimizer": self.rule.rule if isinstance(self.rule, Scheduled) else self.rule,
            "average=": bool(average),
            "update=": update,
            "max_grad_norm=": max_grad_norm,
            "max_layer_grad_norm=": max_layer_grad_norm,
        }
        self._checks.other_mode = "update='step', or "
        self._warn_once = cache(warn)
        self._running: set[Optimizer] = set()  # Optimizers whose step() has begun and not ended.
        self._stepped = set(unwrap(self.optimizers))  # In the latest step. The first call of step() begins a new one.

    @property
    def global_steps(self) -> int:
        """The sum of ``steps`` over all ranks. Reading it never waits, so other ranks' latest steps may be missing."""
        return self.steps + sum(self._group.peer_steps)

    def __enter__(self) -> layup:
        select_device(device_of(self._model))
        self._group.connect(self._silence)
        try:
            self._group.synchronize(self._model, self._shared_settings)
            super().__enter__()
            try:
                self._group.wait_until_ready()
            except BaseException as error:
                super().__exit__(type(error), error, None)
                raise
        except BaseException as error:
            self._group.mesh.close_with_error(error)
            raise
        self._peer = self._choose_peer()
        self._enable_flattening = disable_flattening(self._model)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        try:
            if error is None:
                self._bindings.rebind()
                self._group.transport.finish()
                self._write_final_weights()
            else:
                self._group.mesh.close_with_error(error)
        finally:
            self._enable_flattening()
            self._group.mesh.close()
            super().__exit__(kind, error, where)
        if error is None:
            transport = self._group.transport
            warn_about_skipped_sends(sum(transport.sent + transport.skipped), sum(transport.sent))

    def _write_final_weights(self) -> None:
        if not self._is_in_step_mode:
            if self._average:
                self._group.average(self._replica.layers, self._replica.buffers())
            self._bindings.update_converted()
        elif self._average:
            self._group.average(self._replica.layers, [])
            # Besides buffers, this finds the parameters that the optimizer has trained outside the layers.
            self._group.average([], list_weights(self._model))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`, and continue this rank's sequence of peers from that step."""
        super().load_state_dict(state)
        self._rng = make_worker_rng(self.rank, self._seed)
        for _ in range(self.steps + 1):
            self._peer = self._choose_peer()

    def _create_replica(self, device: torch.device, memory: Memory, constant: set[str]) -> Replica:
        replica = Replica(
            self._model,
            self.rank,
            writers=WRITERS,
            layers=self._layers,
            device=device,
            memory=memory,
            constant=constant,
        )
        self._group.attach(replica, self._method.exchange_rule(), WRITERS, memory, self._update)
        return replica

    def _install_hooks(self, until: ExitStack) -> None:
        if not self._is_in_step_mode:
            return super()._install_hooks(until)
        # A loop may assign ``.data`` after each step. Unless the forward pass binds it again, it receives no merge.
        until.callback(ForwardHooks(self._model, before=self._on_forward_start).remove)
        for optimizer in unwrap(self.optimizers):  # The loop may compile optimizer.step().
            until.enter_context(optimizer.register_step_pre_hook(torch.compiler.disable(self._before_step)))
            until.enter_context(optimizer.register_step_post_hook(torch.compiler.disable(self._after_step)))

    def _rebuild(self, mismatch: str) -> None:
        fix = (
            "Exit the context, change the model on every rank and enter a new context. A parameter that is trainable "
            "on entry can be frozen and unfrozen inside."
        )
        if not self._is_in_step_mode:
            raise ArgumentError(f"{mismatch} Inside lu.layup, all ranks must keep the same layers. {fix}")
        if self.ranks > 1:
            self._warn_once(f"{mismatch} It trains, but the ranks do not exchange it inside this context. {fix}")

    def _on_forward_start(self) -> None:
        super()._on_forward_start()
        self._wait_for_sends()

    def _wait_for_sends(self) -> None:
        # On a GPU, the previous step's sends must finish reading the layers before this step updates them.
        wait_for(self._group.transport.side_streams.of(self.rank), self._replica.device)

    def _update_layers(self, grads: dict[int, Grads]) -> None:
        if not self._has_seen_forward and self._lr is None:
            self._wait_for_sends()
        super()._update_layers(grads)
        for index in grads:
            self._send(self._peer, index)

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._running.add(optimizer)
        self._wait_for_sends()

    def _after_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        """Send the layers of an optimizer that the loop has stepped, unless this step has already sent them."""
        if optimizer not in self._running:  # PyTorch runs the hooks twice if step() calls super().step().
            return
        self._running.remove(optimizer)
        self._bindings.rebind()

        if optimizer in self._stepped:
            self._stepped.clear()
            self._unsent = list(self._replica.layers)
            self._step_peer = self._peer
            self._on_step_end()
        self._stepped.add(optimizer)

        parameters = set(get_parameters(optimizer))
        for layer in list(self._unsent):
            if not parameters.isdisjoint(layer.parameters):
                self._unsent.remove(layer)
                self._send(self._step_peer, layer.index)

    def _send(self, peer: int | None, index: int) -> None:
        if peer is not None:
            with torch.no_grad():
                self._group.transport.send(peer, index, writer=0)

    def _on_step_end(self) -> None:
        super()._on_step_end()
        self._group.mesh.check()
        self._group.announce_steps(self.steps)
        self._peer = self._choose_peer()

    def _choose_peer(self) -> int | None:
        """Return the rank that receives the next step's layers, or None if that step sends nothing."""
        return self._method.choose_or_skip(self._group.mesh.live_peers, self._rng)
