"""The context that `minilayup.layup` holds with ``update="layer"`` or ``"block"``, as in the paper."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn

from ..core.support.flattening import disable_flattening
from ..errors import ArgumentError
from ..runtime.gpu.streams import wait_for
from ..weights.copying import check_untied
from ..weights.hooks import Grads
from ..weights.replica import Replica
from .bindings import HOW_TO_CHANGE
from .context import Update
from .layerwise import layerwise
from .peer_group import PeerGroup
from .private_memory import copy_common_memory
from .state_gossip import StateGossip
from .torch_optimizers import get_state_tensors


class BackwardContext(layerwise):
    """A `layerwise` context that sends each layer to a peer after its update. Merges change the model on arrival.

    A loop that restores its weights from a backup, as sharpness-aware minimization does, therefore discards the merges
    since that backup. The loop cannot step an optimizer that it has not passed to the context.

    Args:
        model: The model to train in place.
        group: The connections to the other ranks.
        state: The exchange of the optimizers' state.
        before_update: Function that receives each layer's parameters and gradients before its update.
        **options: The other arguments of `layerwise`.
    """

    def __init__(
        self,
        model: nn.Module,
        group: PeerGroup,
        state: StateGossip,
        before_update: Callable[[Update], None],
        **options: Any,
    ) -> None:
        super().__init__(model, **options)
        self._group = group
        self._state = state
        self._before_update = before_update
        self._last_gradient = torch.zeros(())  # The sum of one of the latest step's gradients.
        self._checks.other_mode = "update='step', or "

    def finish(self, wait_for_merges: Callable[[], None], average: bool) -> None:
        """Write the final weights into the model, which are the ranks' average if requested. This is a collective."""
        self._bindings.rebind()
        wait_for_merges()
        self._state.adopt()
        if average:
            self._group.average(self._replica.layers)
        self._bindings.update_converted()
        if average:
            self._group.combine_model(self._model)
            self._state.combine(average=True)
        is_finite = all(flat.isfinite().all() for flat in self._replica.flats)
        self._group.check_divergence(self._group.world_size > 1 and not self._last_gradient.isnan(), is_finite)

    def _start(self, until: ExitStack) -> None:
        for name, parameter in self._model.named_parameters():
            if self._group.world_size > 1 and parameter.requires_grad and parameter.isinf().any():
                raise ArgumentError(
                    f"Parameter '{name}' has infinite values, which a merge with update='{self._update}' would "
                    "turn into NaN. Use update='step', or a mask of -1e9."
                )
        # The replica has private weights, but an optimizer that was an argument of the launcher has common state.
        copy_common_memory(self._model, set(get_state_tensors(self.optimizers)), self._group.mesh)
        super()._start(until)
        self._group.attach(self._replica, until)
        until.callback(disable_flattening(self._model))
        self._checks.unexchanged = {p: name for name, p in self._model.named_parameters() if not p.requires_grad}

    def _create_replica(self, device: torch.device, constant: set[str]) -> Replica:
        check_untied(self._model)
        group = self._group
        return Replica(self._model, group.rank, group.WRITERS, layers=self._layers, device=device, constant=constant)

    def _rebuild(self, mismatch: str) -> None:
        raise ArgumentError(
            f"{mismatch} Inside lu.layup, all ranks must keep the same layers. {HOW_TO_CHANGE} With update='step', "
            "so can one that is frozen on entry."
        )

    def _on_forward_start(self) -> None:
        super()._on_forward_start()
        self._wait_for_sends()

    def _wait_for_sends(self) -> None:
        # On a GPU, the previous step's sends must finish reading the layers before this step updates them.
        wait_for(self._group.transport.side_streams.of(self._group.rank), self._replica.device)

    def _update_layers(self, grads: dict[int, Grads]) -> None:
        for index, layer_grads in grads.items():
            self._before_update(zip(self._replica.layers[index].parameters, layer_grads))
        if not self._has_seen_forward and self._lr is None:
            self._wait_for_sends()
        if self._lr is None:  # A NaN in the loss reaches the step's first gradient.
            first = next((grad for layer in grads.values() for grad in layer if grad is not None), self._last_gradient)
            self._last_gradient = first.detach().sum()
        super()._update_layers(grads)
        if self._group.peer is not None:
            with torch.no_grad():
                for index in grads:
                    self._group.transport.send(self._group.peer, index, writer=0)

    def _can_return_grads(self) -> bool:
        return False  # An update outside the backward pass would be missing from the layers that this step has sent.

    def _on_step_end(self) -> None:
        super()._on_step_end()
        self._state.publish(self._group.peer)
        self._state.adopt()
        self._group.end_step(self.steps)
