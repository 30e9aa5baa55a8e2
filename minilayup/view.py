"""One storage, many views: a `View` is a private module over a replica's storage.

It has leaves, ``.grad`` and hooks of its own and serves one batch in flight, so two backward passes never meet in one
``.grad``.  (One ``nn.Parameter`` shared by several threads whose hooks write it crashes the interpreter.)
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

from torch import Tensor, nn

from .budget import Batch
from .data.batches import split
from .hooks import Gradients, Grads
from .replica import Layer, Replica
from .threads import Program


class Observer:
    """Told of all that views do.  This one does nothing; in those of `minilayup.runtime.results.observers` time passes, and what
    happens is written down."""

    def joined(self, view: View) -> Callable[[int], None] | None:
        """There is a new view.  Returns what is to be told of each layer whose gradients are there; None: nothing."""
        return None

    def takes(self, view: View) -> None:
        """A view takes a new batch."""

    def began(self, view: View, kind: str) -> None:
        """A "forward" or "backward" pass begins; or "beside" them something else, such as a local loss."""

    def ended(self, view: View, kind: str) -> None:
        """It is complete."""

    def known(self, view: View, batch: Batch, loss: float) -> None:
        """The loss of a view's batch is known."""


class View:
    """A module over a replica's storage; it takes one batch at a time forward, then backward.

    Args:
        replica: whose weights it reads.
        loss: (module, data) -> scalar tensor.
        on_layer: (view, layer, gradients), called when a layer's gradients are to be written.
        done: called when a batch is written.
        observer: told of each pass.
        update: "layer" or "block", see `minilayup.hooks.Gradients`.
        weights: "live": each leaf is an alias of the storage, the backward pass uses the newest weights (LayUp,
            PD-ASGD), whatever the forward pass has used.
            "stashed": each leaf is a copy made at `begin`, the backward pass uses the forward pass's (PipeDream).
            The two cannot differ where autograd keeps a copy of its own: under autocast, with weight normalisation.
        micro_batches: equal parts in which a batch is computed; the gradients of all parts are written together.
            `forward` runs the backward passes of all but the last part, which only accumulate.

    Attributes:
        batch: the one in flight.
        block: the layers whose gradients are computed; None: all, see `train_only`.
        program: the one that works on it.
        stashed: whether the backward pass is to use copies of the weights.
        notes: the observer's.
    """

    notes: Any = None

    def __init__(
        self,
        replica: Replica,
        loss: Callable[[nn.Module, Any], Tensor],
        on_layer: Callable[[View, Layer, Grads], None],
        done: Callable[[View], None] = lambda view: None,
        observer: Observer | None = None,
        update: str = "layer",
        weights: str = "live",
        micro_batches: int = 1,
    ) -> None:
        self.replica, self.layers, self.micro_batches = replica, replica.layers, micro_batches
        self._loss, self._done = loss, done
        self.observer = Observer() if observer is None else observer
        self.stashed = weights == "stashed"
        self._stash = [layer.flat.clone() for layer in self.layers if self.stashed]
        self.module, self.leaves = self._over_storage()
        self.batch: Batch | None = None
        self.block: range | None = None
        self.program = Program(replica.worker, lambda: None)
        self._losses: list[Tensor] = []  # of the batch's parts
        self._gradients = Gradients(
            self.leaves,
            [layer.name for layer in self.layers],
            self.observer.joined(self),
            lambda index, grads: on_layer(self, self.layers[index], grads),
            update,
        )

    def _over_storage(self) -> tuple[nn.Module, list[list[nn.Parameter]]]:
        """A deep copy of the module whose trainable parameters are new leaves over the storage (or the stash), and
        whose buffers and frozen parameters are the replica's own."""
        original = self.replica.module
        memo: dict[int, Any] = {id(t): t for t in (*original.parameters(), *original.buffers())}
        leaves = []
        for index, layer in enumerate(self.layers):
            tensors = layer.over(self._stash[index]) if self.stashed else layer.tensors
            # .data: a version counter of its own, so that others may write between our forward and our backward
            leaves.append([nn.Parameter(tensor.data) for tensor in tensors])
            memo.update((id(p), leaf) for p, leaf in zip(layer.parameters, leaves[-1], strict=True))
        return copy.deepcopy(original, memo), leaves

    def wrap(self, kind: Callable[..., Callable[[Any], Tensor]]) -> None:
        """Have the loss computed by what ``kind`` makes of the module and its loss, such as DistributedDataParallel."""
        whole = kind(self.module, self._loss)
        self._loss = lambda module, data: whole(data)

    def train_only(self, block: range | None) -> None:
        """From the next batch on compute the gradients of these layers only; None: of all.

        The backward pass then ends at the lowest of them, and computes no weight gradients on the way there.
        """
        if block != self.block:
            self.block = block
            for index, own in enumerate(self.leaves):
                for leaf in own:
                    leaf.requires_grad_(block is None or index in block)

    def begin(self, batch: Batch) -> None:
        """Take a new batch: forget the last one, stash the weights if asked to."""
        self.batch, self._losses = batch, []
        self._gradients.clear()
        self.observer.takes(self)
        for copied, layer in zip(self._stash, self.layers):
            copied.copy_(layer.flat)

    def forward(self, batch: Batch) -> Tensor:
        """The loss of a batch, with its graph: a scalar tensor."""
        self.begin(batch)
        parts = split(batch.data, self.micro_batches) if self.micro_batches > 1 else [batch.data]
        for part in parts[:-1]:
            self.accumulate(self.compute(part) / len(parts))
        loss = self.compute(parts[-1])
        self.know(batch)
        return loss / len(parts) if len(parts) > 1 else loss

    def compute(self, part: Any) -> Tensor:
        """The loss of a part of the batch."""
        self.observer.began(self, "forward")
        loss = self._loss(self.module, part)
        self._losses.append(loss.detach())
        self.observer.ended(self, "forward")
        return loss

    def accumulate(self, loss: Any) -> None:
        """As `backward`, for a part that is not the batch's last: nothing is written yet."""
        self._gradients.accumulating = True
        self.observer.began(self, "backward")
        loss.backward()
        self._gradients.accumulating = False
        self._gradients.rewind()

    def know(self, batch: Batch) -> None:
        """The batch's loss is computed: say so."""
        self.observer.known(self, batch, sum(part.item() for part in self._losses) / len(self._losses))

    def backward(self, loss: Any) -> None:
        """Back-propagate what has a ``backward()``; each layer is written on the way (or at the end)."""
        self.observer.began(self, "backward")
        loss.backward()
        self._gradients.finish()
        self.observer.ended(self, "backward")
        self._written()

    def _written(self) -> None:
        """The batch is written: say so."""
        self._done(self)
