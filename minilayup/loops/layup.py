"""LayUp for a custom training loop: each rank updates its layers and sends them to a peer.

Each process is one rank, and trains its own replica.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from types import TracebackType
from typing import Any

import torch
from torch import nn
from torch.amp import GradScaler
from torch.optim import Optimizer

from ..errors import ArgumentError, check_type, number, positive_int
from ..gossip import make_worker_rng
from ..methods.layup import LayUp
from ..optimizers.schedulers import Scheduled
from ..rules import Rule, Schedule
from ..runtime.comm.transport import warn_about_skipped_sends
from ..runtime.gpu.streams import select_device, wait_for
from ..runtime.network.named_weights import name_weights
from ..weights.flattening import disable_flattening
from ..weights.hooks import Grads
from ..weights.model_checks import reject_mps
from ..weights.replica import Replica, device_of, trainable
from .bindings import HOW_TO_CHANGE
from .layerwise import _OPEN_CONTEXTS, layerwise
from .loop_checks import observe_ddp
from .shared_epoch import SharedEpoch
from .step_mode import StepMode, reject_options, wrap_optimizers

_SEEDS = itertools.count()  # With one seed for all contexts, every epoch would draw the same peers.


class layup(layerwise):
    """A context manager in which the ranks of a training loop gossip, in place of ``DistributedDataParallel``.

    Example::

        for epoch in range(epochs):
            sampler.set_epoch(epoch)
            with lu.layup(model, optimizer) as context:
                for index, (x, y) in context.enumerate(loader, on_step=scheduler.step):
                    optimizer.zero_grad()
                    F.cross_entropy(model(x), y).backward()
                    optimizer.step()

    The ranks are those of the initialized process group, or else those of torchrun or `minilayup.launch`. A process
    without either is the only rank.

    With ``update="step"``, as in the example, the context stays out of the backward pass. A parameter keeps its memory,
    and changes only in its own optimizer's ``step()``, and on entry and exit, because gossip works on two copies of the
    weights. The loop accumulates, clips, scales and schedules as in plain PyTorch, so the options for those raise an
    error. With several optimizers, a new step begins when one is stepped for the second time.

    The other modes update the layers inside ``backward()`` and merge on arrival, as the paper does. The loop may then
    need the changes in `layerwise`, and a merge can break a mixture of experts with activation checkpointing.

    All ranks start from the same weights. No rank waits for another's training until the context exits, when every
    rank receives the averaged model. Without `enumerate`, a loop therefore still waits there for a straggler's batches.
    With ``update="step"``, a rank also waits briefly for the reply of its peer's network thread.

    To validate or save the averaged model during training, use one context per epoch. Ranks wait 30 minutes for each
    other to enter it. Use no collective inside the context, because the ranks make different numbers of steps.

    If a node fails, the other nodes continue without it. Within a node, `minilayup.launch` and torchrun terminate all
    processes when one fails.

    Args:
        model: The model to train in place. Unless ``update`` is "step", its weights move into this rank's private flat
            storage, so other processes and earlier aliases no longer share them. With "step", weights move only if
            another rank's model has the same memory.
        rule: The optimizer, from `minilayup.rules` or in any form that ``optimizer`` takes. Default: ``rules.SGD()``.
        exchange: Name of the exchange rule that merges replicas. See `minilayup.methods.LayUp`.
        probability: Probability that a step sends its layers to a peer.
        seed: Seed for peer selection. By default, each context of a process has another one.
        average: Whether to average the replicas on exit. If False, each rank keeps its own weights.
        silence: Heartbeat timeout: seconds without a message before a rank counts as lost. The default is long because
            loading or sorting data can hold the GIL, and so block heartbeats, for many seconds. A process that exits
            is detected immediately.
        schedule: Function from the number of samples seen by this rank to a learning rate multiplier.
        batch_size: Samples per optimizer step on this rank. Required with ``schedule``.
        micro_batches: Calls of ``backward()`` per optimizer step. Gradients are summed.
        layers: How parameters are grouped into layers. See `minilayup.weights.replica.trainable`. With
            ``update="step"``, the built-in exchange rules send whole layers together, in buckets of about 4 MiB.
        optimizer: This rank's ``torch.optim`` optimizer, in any form that `layerwise` takes.
        scheduler: Function that creates a ``torch.optim`` scheduler, which follows this rank's steps.
        total_steps: The second argument of ``scheduler``, if it has one.
        update: When to update and send the layers: "layer" during the backward pass, "block" at its end, or "step" in
            the loop's ``optimizer.step()``. "step" needs a ``torch.optim`` optimizer, which may be of any kind.
            Default: "step" if you pass optimizer instances and no option of the other modes, and otherwise "layer".
        max_grad_norm: Limit on the L2 norm of all of this rank's gradients. Requires ``update="block"``.
        max_layer_grad_norm: Limit on the L2 norm of each layer's gradients.
        scaler: This rank's ``GradScaler``. See `layerwise`.

    Attributes:
        rank: This process's rank.
        ranks: Number of ranks.

    Raises:
        ArgumentError: If the ranks have different models or settings, or another job uses ``MASTER_PORT``.
        Diverged: On exit, on all ranks, if the weights are not finite although some rank's last update was.
        WorkerLost: If a rank fails to join, or this rank misses the heartbeat timeout.
    """

    _UPDATES = ("layer", "block", "step")

    def __init__(
        self,
        model: nn.Module,
        rule: Any = None,
        *,
        exchange: str = "average",
        probability: float = 1.0,
        seed: int | None = None,
        average: bool = True,
        silence: float = 60.0,
        schedule: Schedule | None = None,
        batch_size: int | None = None,
        micro_batches: int = 1,
        layers: str | list[str] = "module",
        optimizer: Any = None,
        scheduler: Any = None,
        total_steps: int | None = None,
        update: str | None = None,
        max_grad_norm: float | None = None,
        max_layer_grad_norm: float | None = None,
        scaler: GradScaler | None = None,
    ) -> None:
        from ..runtime.network.handshake import WEIGHT_ORDER  # Both are deferred because they load ZeroMQ.
        from .peer_group import PeerGroup

        options: dict[str, Any] = {  # The options of the modes that update inside backward().
            "schedule": schedule,
            "batch_size": batch_size,
            "micro_batches": None if micro_batches == 1 else micro_batches,
            "scheduler": scheduler,
            "total_steps": total_steps,
            "max_grad_norm": max_grad_norm,
            "max_layer_grad_norm": max_layer_grad_norm,
            "scaler": scaler,
        }
        options = {name: value for name, value in options.items() if value is not None}
        if update is None:
            given = rule if optimizer is None else optimizer
            items = given if isinstance(given, (list, tuple)) else [given]
            update = "step" if not options and all(isinstance(item, Optimizer) for item in items) else "layer"
        if update == "step":
            reject_options(options)
        _reject_sharded_model(model)
        super().__init__(model, rule, layers=layers, optimizer=optimizer, update=update, **options)
        reject_mps(device_of(model), "lu.layup, which merges layers in a second thread")
        self._group = PeerGroup()
        self.rank = self._group.rank
        self.ranks = self._group.world_size
        self._method = LayUp(self.ranks, exchange=exchange, probability=probability)
        self._silence = number("silence", silence, 0, open_low=True)
        self._seed = next(_SEEDS) if seed is None else positive_int("seed", seed, at_least=0)
        self._rng = make_worker_rng(self.rank, self._seed)
        self._average = average
        self._has_resumed = False
        self._epoch: SharedEpoch | None = None
        self._position = 0
        self._shared_settings = {
            "method": self._method,
            # Ranks may train for different numbers of steps, so their schedulers may differ.
            "optimizer": self.rule.rule if isinstance(self.rule, Scheduled) else self.rule,
            "average=": bool(average),
            "update=": update,
            "max_grad_norm=": max_grad_norm,
            "max_layer_grad_norm=": max_layer_grad_norm,
        }
        if update != "step":
            names = {tensor: name for name, tensor in name_weights(model).items()}
            order = [[names[parameter] for parameter in parameters] for *_, parameters in trainable(model, layers)]
            self._shared_settings |= {"set of trainable layers": sorted(map(sorted, order)), WEIGHT_ORDER: order}
        self._checks.other_mode = "update='step', or "

    @property
    def global_steps(self) -> int:
        """The sum of ``steps`` over all ranks. Reading it never waits, so other ranks' latest steps may be missing."""
        return self.steps + sum(self._group.peer_steps)

    @property
    def position(self) -> int:
        """The number of batches per rank in the steps for which the latest `enumerate` has called ``on_step``.

        To resume within an epoch, save it together with the scheduler, and pass it as ``start``. After the context, it
        is the same on all ranks.
        """
        return self._position if self._epoch is None else self._epoch.position

    def enumerate(
        self,
        loader: Iterable[Any],
        *,
        on_step: Callable[[], object] | None = None,
        accumulation: int = 1,
        start: int = 0,
        stop: int | None = None,
    ) -> Iterator[tuple[int, Any]]:
        """Yield ``(index, batch)`` for this rank's part of an epoch, in which a faster rank takes more batches.

        The index is the one that DDP has for the batch. It never decreases, but a fast rank repeats indices and a
        straggler skips them. No rank waits for another's training. If a rank is lost, the others finish the epoch, and
        only the batches that were claimed at that moment can be skipped or repeated. All ranks must call this method
        equally often, with the same options.

        Args:
            loader: A ``DataLoader`` or any other iterable with a length, which may be wrapped in ``tqdm``. With a
                ``DistributedSampler``, the ranks together get each of DDP's batches once, so they need the same
                dataset. Otherwise they get as many items as with DDP, and each rank repeats its own as needed.
            on_step: Function without arguments that every rank calls once for each step of DDP, between two batches.
                If the loop ends with ``break``, the context makes the missing calls on exit.
            accumulation: Batches per step of DDP. A rank gets these with consecutive indices. Fewer batches at the end
                of the epoch count as a step if the loop steps an optimizer after them.
            start: The first index, such as a saved `position`.
            stop: The index before which all ranks stop, if that is before the end of the epoch.

        Raises:
            ArgumentError: If the context is not open, the loader has no length, or the model runs collectives.
        """
        if self not in _OPEN_CONTEXTS:
            raise ArgumentError("context.enumerate needs an open context. Call it inside 'with lu.layup(...)'.")
        if self._epoch is not None:
            self._epoch.advance(self._epoch.trained_position)
        elif self.ranks > 1:
            observe_ddp(torch.compiler.disable(self._reject_collectives), self._hooks)
        for module in self._model.modules():
            if self.ranks > 1 and isinstance(module, nn.SyncBatchNorm):
                self._reject_collectives(module)
        self._epoch = SharedEpoch(self._group, lambda: self.steps, loader, on_step, accumulation, start, stop)
        return iter(self._epoch)

    def _reject_collectives(self, module: nn.Module) -> None:
        """Reject a part of the model, or a wrapper of it, that waits for all ranks in each training step."""
        is_ours = not {*module.modules()}.isdisjoint(self._model.modules())
        if is_ours and module.training and torch.is_grad_enabled():
            raise ArgumentError(
                f"{type(module).__name__} runs a collective in every step, which hangs if the ranks take different "
                "numbers of batches from context.enumerate. Remove the DDP wrapper, and use ordinary BatchNorm."
            )

    def __enter__(self) -> layup:
        from .state_gossip import StateGossip  # Deferred because it loads ZeroMQ.

        select_device(device_of(self._model))
        self._group.connect(self._silence)
        try:
            self._group.synchronize(self._model, self._shared_settings)
            self._state = StateGossip(self._model, self._group)
            for optimizer in self.optimizers:
                self._state.add(optimizer)
            self._state.combine(average=False)  # Master weights may be copies of the weights that were just replaced.
            super().__enter__()
        except BaseException as error:
            self._group.mesh.close_with_error(error)
            raise
        try:
            self._group.wait_until_ready()
        except BaseException as error:
            layup.__exit__(self, type(error), error, None)
            raise
        self._peer = self._choose_peer()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        try:
            if error is None:
                self._finish()
            else:
                self._group.mesh.close_with_error(error)
        finally:
            self._position = self.position
            self._epoch = None
            self._group.mesh.close()
            super().__exit__(kind, error, where)
        if error is None:
            transport = self._group.transport
            warn_about_skipped_sends(sum(transport.sent + transport.skipped), sum(transport.sent))

    def _finish_epoch(self) -> None:
        """Call ``on_step`` up to the same step on all ranks, which may have left their loops at different ones."""
        positions = self._group.mesh.all_gather(0 if self._epoch is None else self._epoch.trained_position)
        if self._epoch is not None:
            self._epoch.advance(max(positions.values()))

    def _finish(self) -> None:
        """Wait for the last merges, and write the final weights into the model."""
        if self._update != "step":
            self._bindings.rebind()
        self._state.flush()
        self._group.transport.finish()
        self._finish_epoch()
        if self._update == "step":
            return self._step_mode.finish(self._average)
        self._state.adopt()
        if self._average:
            self._group.average(self._replica.layers)
        self._bindings.update_converted()
        if self._average:
            self._group.combine_model(self._model)
            self._state.combine(average=True)
        is_finite = all(flat.isfinite().all() for flat in self._replica.flats)
        self._group.check_divergence(self.ranks > 1 and not self._last_gradient.isnan(), is_finite)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`, and continue this rank's sequence of peers from that step."""
        super().load_state_dict(state)
        self._has_resumed = True
        self._rng = make_worker_rng(self.rank, self._seed)
        for _ in range(self.steps + 1):
            self._peer = self._choose_peer()

    def _create_rule(self, rule: Any, optimizer: Any, scheduler: Any, total_steps: int | None) -> Rule:
        if self._update != "step":
            return super()._create_rule(rule, optimizer, scheduler, total_steps)
        return wrap_optimizers(self._model, rule, optimizer)

    def _start(self, until: ExitStack) -> None:
        exchange = self._method.exchange_rule()
        until.callback(self._state.release)
        if self._update == "step":
            self._parameters = [parameter for parameter in self._model.parameters() if parameter.requires_grad]
            self._step_mode = StepMode(self._model, self.optimizers, self._group, self._state, self._count_step)
            until.callback(delattr, self, "_step_mode")
            self._step_mode.start(exchange, self._layers, until)
        else:
            for name, parameter in self._model.named_parameters():
                if self.ranks > 1 and parameter.requires_grad and parameter.isinf().any():
                    raise ArgumentError(
                        f"Parameter '{name}' has infinite values, which a merge with update='{self._update}' would "
                        "turn into NaN. Use update='step', or a mask of -1e9."
                    )
            self._last_gradient = torch.zeros(())  # The sum of one of the latest step's gradients.
            super()._start(until)
            self._group.attach(self._replica, exchange, until)
            until.callback(disable_flattening(self._model))

    def _create_replica(self, device: torch.device, constant: set[str]) -> Replica:
        writers = self._group.WRITERS
        return Replica(self._model, self.rank, writers, layers=self._layers, device=device, constant=constant)

    def _rebuild(self, mismatch: str) -> None:
        raise ArgumentError(f"{mismatch} Inside lu.layup, all ranks must keep the same layers. {HOW_TO_CHANGE}")

    def _on_forward_start(self) -> None:
        super()._on_forward_start()
        self._wait_for_sends()

    def _wait_for_sends(self) -> None:
        # On a GPU, the previous step's sends must finish reading the layers before this step updates them.
        wait_for(self._group.transport.side_streams.of(self.rank), self._replica.device)

    def _update_layers(self, grads: dict[int, Grads]) -> None:
        if not self._has_seen_forward and self._lr is None:
            self._wait_for_sends()
        if self._lr is None:  # A NaN in the loss reaches the step's first gradient.
            first = next((grad for layer in grads.values() for grad in layer if grad is not None), self._last_gradient)
            self._last_gradient = first.detach().sum()
        super()._update_layers(grads)
        if self._peer is not None:
            with torch.no_grad():
                for index in grads:
                    self._group.transport.send(self._peer, index, writer=0)

    def _count_step(self) -> int | None:
        """Count a step that the loop has made itself, and return its peer."""
        peer = self._peer
        self._on_step_end()
        # If the ranks load their weights inside the context, a peer's copy lacks them until its first step.
        if self._has_resumed and peer is not None and not self._group.peer_steps[peer]:
            return None
        return peer

    def _on_step_end(self) -> None:
        super()._on_step_end()
        if self._update != "step":
            self._state.publish(self._peer)
            self._state.adopt()
        self._group.mesh.check()
        self._group.announce_steps(self.steps)
        self._peer = self._choose_peer()

    def _choose_peer(self) -> int | None:
        """Return the rank that receives the next step's layers, or None if that step sends nothing."""
        return self._method.choose_or_skip(self._group.mesh.live_peers, self._rng)


def _reject_sharded_model(model: nn.Module) -> None:
    """Raise `ArgumentError` if each rank has only a part of the weights. Importing the classes would be slow."""
    check_type("model", model, nn.Module, "an nn.Module")
    classes = {cls.__name__ for item in (*model.modules(), *model.parameters()) for cls in type(item).__mro__}
    if sharded := classes & {"DTensor", "FSDPModule", "FullyShardedDataParallel"}:
        raise ArgumentError(
            f"The model is sharded ({', '.join(sorted(sharded))}), but gossip needs the whole model on every rank. "
            "Remove the sharding. If the model does not fit on one device, stay with FSDP."
        )
