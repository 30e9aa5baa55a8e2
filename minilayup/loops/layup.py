"""LayUp for a custom training loop: each rank updates its layers and sends them to a peer.

Each process is one rank, and trains its own replica.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from types import TracebackType
from typing import Any

import torch
from torch import nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from tqdm import tqdm

from ..errors import ArgumentError, check_type, choose, number, positive_int
from ..optimizers.schedulers import Scheduled
from ..rules import Schedule
from ..runtime.comm.transport import warn_about_skipped_sends
from ..runtime.gpu.streams import select_device
from ..runtime.network.named_weights import get_weight_names
from ..weights.model_checks import reject_mps
from ..weights.replica import device_of, trainable
from .context import OPEN_CONTEXTS, Update
from .epoch import Epoch, SizedIterator
from .epoch_batches import EpochBatches
from .epoch_checks import AccumulationCheck
from .loop_checks import observe_ddp
from .rate_check import RateCheck, call_unobserved, check_reports
from .torch_optimizers import TorchOptimizers
lazy from ..runtime.network.handshake import WEIGHT_ORDER  # The lazy imports load ZeroMQ.
lazy from .backward_context import BackwardContext
lazy from .peer_group import PeerGroup
lazy from .state_gossip import StateGossip
lazy from .step_context import StepContext

_SEEDS = itertools.count()  # With one seed for all contexts, every epoch would draw the same peers.


def _forward(name: str, doc: str) -> Any:
    """Return a property of `layup` that reads and writes an attribute of the context that it holds."""
    return property(
        lambda self: getattr(self._context, name), lambda self, value: setattr(self._context, name, value), doc=doc
    )


class layup:
    """A context manager in which the ranks of a training loop gossip, in place of ``DistributedDataParallel``.

    To port a DDP script, remove the wrapper, put each epoch into a context, and take the batches from `enumerate`.

    Example::

        for epoch in range(epochs):
            sampler.set_epoch(epoch)
            with lu.layup(model, optimizer) as context:
                for index, batch in context.enumerate(loader, on_step=scheduler.step):
                    x, y = batch  # The loop's body is the same as with DDP, except that it steps no scheduler.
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

    steps = _forward("steps", "The number of optimizer steps that this rank has completed.")
    optimizers = _forward("optimizers", "The ``torch.optim`` optimizers that ``optimizer=`` has passed or created.")
    rule = _forward("rule", "The optimizer, as a `Rule`.")
    schedule = _forward("schedule", "The function that ``schedule=`` has passed, or else a constant one.")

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
        if rule is not None and optimizer is not None:
            raise ArgumentError("rule= and optimizer= both set the optimizer. Pass only one.")
        optimizer = rule if optimizer is None else optimizer
        if update is None:
            items = optimizer if isinstance(optimizer, (list, tuple)) else [optimizer]
            update = "step" if not options and all(isinstance(item, Optimizer) for item in items) else "layer"
        _reject_sharded_model(model)
        reject_mps(device_of(model), "lu.layup, which merges layers in a second thread")

        self._model = model
        self._silence = number("silence", silence, 0, open_low=True)
        self._average = average
        seed = next(_SEEDS) if seed is None else positive_int("seed", seed, at_least=0)
        self._group = PeerGroup(exchange, probability, seed)
        self.rank = self._group.rank
        self.ranks = self._group.world_size
        self._state = StateGossip(model, self._group)
        self._epochs: list[Epoch] = []  # The calls of `enumerate` whose end the ranks have yet to agree on.
        self._rate_checks: dict[Epoch, RateCheck] = {}  # Of the same calls, if there are several ranks.
        self._position = 0
        self._until_exit = ExitStack()

        self._context: StepContext | BackwardContext
        check_update = partial(_check_update, self._epochs)  # A method would keep this object alive.
        layout = {}
        if choose("update", update, ("layer", "block", "step")) == "step":
            self._context = StepContext(model, self._group, self._state, check_update, optimizer, layers, **options)
        else:
            options |= {"optimizer": optimizer, "layers": layers, "update": update}
            self._context = BackwardContext(model, self._group, self._state, check_update, **options)
            names = get_weight_names(model)
            order = [[names[parameter] for parameter in parameters] for *_, parameters in trainable(model, layers)]
            layout = {"set of trainable layers": sorted(map(sorted, order)), WEIGHT_ORDER: order}
        self._shared_settings = {
            "method": self._group.method,
            # Ranks may train for different numbers of steps, so their schedulers may differ.
            "optimizer": self.rule.rule if isinstance(self.rule, Scheduled) else self.rule,
            "average=": bool(average),
            "update=": update,
            "max_grad_norm=": max_grad_norm,
            "max_layer_grad_norm=": max_layer_grad_norm,
            **layout,
        }

    @property
    def global_steps(self) -> int:
        """The sum of ``steps`` over all ranks. Reading it never waits, so other ranks' latest steps may be missing."""
        return self._context.steps + sum(self._group.peer_steps)

    @property
    def position(self) -> int:
        """The number of batches per rank in the steps for which the latest `enumerate` has called ``on_step``.

        To resume within an epoch, save it together with the scheduler, and pass it as ``start``, with a ``stop``. After
        the context, it is the same on all ranks. After a ``break``, resuming from it skips the few batches that were
        claimed but not yet trained on.
        """
        return self._epochs[0].position if self._epochs else self._position

    def enumerate(
        self,
        loader: Iterable[Any],
        start: int | None = None,
        *,
        on_step: Callable[[], object] | None = None,
        accumulation: int = 1,
        stop: int | None = None,
    ) -> Iterator[tuple[int, Any]]:
        """Yield ``(index, batch)`` for this rank's part of an epoch, in which a faster rank takes more batches.

        The index is the one that DDP has for the batch. It never decreases, but a fast rank repeats indices and a
        straggler skips them. If a rank is lost, the others finish the epoch, and only about as many batches as
        the ranks prefetch can be skipped or repeated. All ranks must iterate over this method's result equally often,
        with the same options. They wait for each other before the first batch, and not again until the epoch has ended.

        A straggler finishes the batches that its loader's workers have prefetched, for which the other ranks wait on
        exit. It never takes more than with DDP, but an epoch that is prefetched whole is divided equally. Lightning
        Fabric's loader counts each context as an epoch, so ``stop`` changes the order of its later epochs.

        Args:
            loader: A ``DataLoader``, a wrapper around one, or any other iterable. The ranks share their batches if
                their datasets have equal lengths, and their samplers declare the rank and the number of ranks, as a
                ``DistributedSampler`` does. Otherwise each rank trains on its own batches. With ``range(steps)``, they
                share the steps, and the loop fetches its own batches.
            start: The index up to which batches are skipped, such as a saved `position`. Unlike the built-in's, it does
                not renumber them, and it requires ``stop``. If the previous call with this loader ended there, its
                epoch continues in the same order. A rank that trains on its own batches continues that call's iterator,
                whose workers therefore keep running.
            on_step: Function without arguments that every rank calls once for each step of DDP, between two batches.
                After a ``break``, the missing calls follow on exit, or before the next epoch's first batch.
            accumulation: Batches per step of DDP. A rank gets these with consecutive indices. Fewer batches at the end
                of the epoch count as a step if the loop steps an optimizer after them.
            stop: The index before which all ranks stop, if that is before the end of the epoch. It is rounded up to the
                end of a step.

        Raises:
            ArgumentError: If the context is not open, the model runs collectives, or ``start`` cannot continue the
                epoch. Also during the loop, if an update has the gradients of more than ``accumulation`` batches, a
                wrapper drops or adds shared batches, or ``start`` or ``stop`` meets an inexact ``len(loader)``.
                With several ranks, a loop whose body steps a scheduler ends after that batch, and all ranks raise this
                error on exit, or when they begin another epoch.
        """
        if self._context not in OPEN_CONTEXTS:
            raise ArgumentError("context.enumerate needs an open context. Call it inside 'with lu.layup(...)'.")
        if start is not None and stop is None:  # Even 0, so that start=epoch * len(loader) fails in the first epoch.
            raise ArgumentError(
                f"start={start!r} needs stop=, because context.enumerate skips the batches before start, whereas "
                "Python's enumerate only renumbers them. To count from 1 or across epochs, remove start and use "
                "index + 1 or epoch * len(loader) + index. To resume an epoch, pass your saved context.position as "
                "start=, with stop=len(loader)."
            )
        if on_step is not None and not callable(on_step):
            raise ArgumentError(f"on_step={on_step!r} is not a function. Pass one, such as on_step=scheduler.step.")
        for module in self._model.modules():
            if self.ranks > 1 and isinstance(module, nn.SyncBatchNorm):
                self._reject_collectives(module)
        bar = loader if isinstance(loader, tqdm) else None
        start = 0 if start is None else start
        batches = EpochBatches(self._group, loader if bar is None else bar.iterable, accumulation, start, stop)

        if not self._epochs:  # Otherwise it is not yet known where the previous call ends.
            batches.check_start()
            if self.ranks > 1:
                observe_ddp(torch.compiler.disable(self._reject_collectives), self._until_exit)
        check = AccumulationCheck(self._model, batches.accumulation)
        on_step = None if on_step is None else partial(call_unobserved, on_step)
        epoch = Epoch(batches, check, lambda: self.steps, on_step, bar)
        self._epochs.append(epoch)
        items = epoch.iterate(before_start=lambda: self._finish_epochs_before(epoch))
        if self.ranks == 1:
            return items
        has_schedulers = isinstance(self.rule, TorchOptimizers) and self.rule.schedulers  # They follow this rank.
        self._rate_checks[epoch] = RateCheck([] if has_schedulers else self.optimizers, batches.accumulation, check)
        return SizedIterator(self._rate_checks[epoch].observe(items), batches)

    def _finish_epochs_before(self, epoch: Epoch) -> None:
        if count := self._epochs.index(epoch):
            self._finish_epochs(self._gather_positions("begin another epoch", count))

    def _gather_positions(self, purpose: str, count: int) -> list[tuple[int, int]]:
        """Return the largest `Epoch.trained_position` and `Epoch.position` of all ranks, for the oldest epochs.

        Raises:
            ArgumentError: On all ranks, if the body of one of these loops has advanced the learning rate schedule.
        """
        own = []
        for epoch in self._epochs[:count]:
            rates = self._rate_checks[epoch].report() if self.ranks > 1 else None
            own.append((epoch.trained_position, epoch.position, rates))
        positions = []
        for reports in zip(*self._group.gather(purpose, own).values()):
            trained, reached, all_rates = zip(*reports)
            if self.ranks > 1:
                check_reports(all_rates)
            positions.append((max(trained), max(reached)))
        return positions

    def _finish_epochs(self, positions: list[tuple[int, int]]) -> None:
        for trained, reached in positions:
            self._epochs[0].finish(trained, reached)
            if rate_check := self._rate_checks.pop(self._epochs[0], None):
                rate_check.close()
            self._position = self._epochs.pop(0).position

    def _reject_collectives(self, module: nn.Module) -> None:
        """Reject a part of the model, or a wrapper of it, that waits for all ranks in each training step."""
        is_ours = not {*module.modules()}.isdisjoint(self._model.modules())
        if is_ours and module.training and torch.is_grad_enabled():
            raise ArgumentError(
                f"{type(module).__name__} runs a collective in every step, which hangs if the ranks take different "
                "numbers of batches from context.enumerate. Remove the DDP wrapper, and use ordinary BatchNorm."
            )

    def __enter__(self) -> layup:
        select_device(device_of(self._model))
        self._group.connect(self._silence)
        try:
            self._group.synchronize(self._model, self._shared_settings)
            self._state.start(self.optimizers)
            self._context.__enter__()
        except BaseException as error:
            self._group.mesh.close_with_error(error)
            raise
        try:
            self._group.wait_until_ready()
        except BaseException as error:
            layup.__exit__(self, type(error), error, None)
            raise
        self._group.seek(0)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        try:
            if error is None:
                self._context.finish(self._wait_for_merges, self._average)
            else:
                self._group.mesh.close_with_error(error)
        finally:
            self._position = self.position
            while self._epochs:
                self._epochs.pop().close()
            while self._rate_checks:
                self._rate_checks.popitem()[1].close()
            self._group.close()
            self._state.release()
            self._until_exit.close()
            self._context.__exit__(kind, error, where)
        if error is None:
            transport = self._group.transport
            warn_about_skipped_sends(sum(transport.sent + transport.skipped), sum(transport.sent))

    def _wait_for_merges(self) -> None:
        """Wait for the last merges, and call ``on_step`` up to the latest step at which any rank has left its loop."""
        self._state.flush()
        self._group.transport.end_sends()
        positions = self._gather_positions("exit the context", len(self._epochs))
        self._group.transport.wait_for_peers()
        self._finish_epochs(positions)

    def state_dict(self) -> dict[str, Any]:
        """Return the step count and a copy of the state of the optimizer, ``scheduler`` and ``scaler``.

        Call this between steps, and save the model's weights separately.
        """
        return self._context.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`, and continue this rank's sequence of peers from that step.

        Call this inside the context.

        Raises:
            DataError: If the state belongs to a different model or optimizer.
        """
        self._context.load_state_dict(state)
        self._group.seek(self.steps)


def _check_update(epochs: list[Epoch], update: Update) -> None:
    if epochs:
        epochs[0].before_update(update)


def _reject_sharded_model(model: nn.Module) -> None:
    """Raise `ArgumentError` if each rank has only a part of the weights. Importing the classes would be slow."""
    check_type("model", model, nn.Module, "an nn.Module")
    classes = {cls.__name__ for item in (*model.modules(), *model.parameters()) for cls in type(item).__mro__}
    if sharded := classes & {"DTensor", "FSDPModule", "FullyShardedDataParallel"}:
        raise ArgumentError(
            f"The model is sharded ({', '.join(sorted(sharded))}), but gossip needs the whole model on every rank. "
            "Remove the sharding. If the model does not fit on one device, stay with FSDP."
        )
