"""Gossip of optimizer steps that the context does not make itself, for ``update="step"``."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor

from ..multinode.sockets import Frame
from ..multinode.transport import MeshTransport
from ..replica import Layer


class StepTransport(MeshTransport):
    """A transport for exchange rules that send steps. A step is any change of the weights that no merge has made.

    Comparing the weights before and after ``optimizer.step()`` would not do. It takes so long that merges arrive
    in between, and those would be sent back as if they were this rank's steps.

    Attributes:
        baselines: What each layer's weights would be without this rank's steps since the layer's last send.
    """

    baselines: dict[Layer, Tensor]

    def _enqueue_layer(self, peer: int, layer: Layer, writer: int) -> None:
        assert layer.steps is not None
        step = layer.flat - self.baselines[layer]
        layer.steps += step
        self.baselines[layer].add_(step)
        super()._enqueue_layer(peer, layer, writer)

    @contextmanager
    def _merging(self, frame: Frame) -> Iterator[tuple[Layer, Tensor]]:
        with super()._merging(frame) as (layer, incoming):
            before = layer.flat.clone()
            private = copy.copy(layer)  # The optimizer may be updating the layer itself.
            private.flat = before.clone()
            yield private, incoming
            change = private.flat - before
            layer.flat += change
            self.baselines[layer].add_(change)
