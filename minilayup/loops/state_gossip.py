"""Gossip for the state of optimizers from outside ``torch.optim``, which may contain a copy of the weights.

An optimizer that computes the weights from master weights, or from a schedule-free sequence, undoes every merge that
does not reach that copy too. Nothing says which tensor is one, so the ranks average all floating-point state that has
its parameter's shape. State appears during training, and not on all ranks at once. A message therefore names its
tensors, and the receiver merges those that it has too.

The state is always averaged in pairs and as float32, whatever the exchange rule. The ranks start from rank 0's state
and end with the mean. That costs bandwidth, and host memory for two copies.

A copy of the weights that an optimizer keeps outside its ``state`` is not exchanged.
"""

import threading
from collections.abc import Callable, Container
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ..host.packing import pack, unpack
from ..runtime.network.named_weights import get_weight_names
from ..runtime.network.sockets import Frame, FrameType
from .peer_group import PeerGroup
from .step_transport import has_exploded
from .torch_optimizers import get_inner_optimizers

Key = tuple[str, str]  # A kind of state, such as "Lion.exp_avg", and the name of its parameter.


class StateGossip:
    """Pairwise averaging of optimizer state, on a float32 copy in host memory. All ranks start it before any sends."""

    def __init__(self, model: nn.Module, group: PeerGroup) -> None:
        self._group = group
        self._model = model
        self._optimizers: WeakKeyDictionary[Optimizer, None] = WeakKeyDictionary()  # A later one replaces another.
        self._lock = threading.Lock()
        self._copies: dict[Key, Tensor] = {}  # The state at its latest `publish`, plus all merges since.
        self._merges: dict[Key, Tensor] = {}  # Those that the state has yet to `adopt`.
        self._partner: int | None = None  # The rank whose reply is due.
        self._signed: set[str] = set()  # The kinds of state that have had a negative value.

    def start(self, optimizers: list[Optimizer]) -> None:
        """Exchange the state of these optimizers, starting from the lowest rank's. This is a collective."""
        self._names = get_weight_names(self._model)
        self._group.mesh.on[FrameType.STATE] = self._on_state
        self._group.mesh.on[FrameType.STATE_REPLY] = self._on_reply
        for optimizer in optimizers:
            self.add(optimizer)
        self.combine(average=False)  # Master weights may be copies of weights that the lowest rank's have replaced.

    def add(self, optimizer: Optimizer) -> None:
        """Exchange the state of an optimizer, and of those that it wraps, unless it is one of ``torch.optim``."""
        inner = get_inner_optimizers(optimizer)
        for item in inner:
            self.add(item)
        has_own_state = hasattr(optimizer, "state") and all(optimizer.state is not item.state for item in inner)
        if has_own_state and self._group.world_size > 1 and not type(optimizer).__module__.startswith("torch.optim."):
            self._optimizers[optimizer] = None

    def publish(self, peer: int | None) -> None:
        """Update the copy, and send it to a peer unless the previous one has yet to reply."""
        copies = {key: tensor.to("cpu", torch.float32, copy=True).flatten() for key, tensor in self._find().items()}
        self._signed.update(kind for (kind, _), flat in copies.items() if kind not in self._signed and flat.lt(0).any())
        with self._lock:
            for key in copies.keys() & self._merges:
                copies[key] += self._merges[key]
            self._copies = copies
            if copies and peer is not None and not self._is_awaiting_reply():
                self._partner = peer
                self._group.mesh.send(peer, Frame(FrameType.STATE, data=_encode(copies)))

    def adopt(self, should_drop: Callable[[Tensor, list[Tensor]], bool] = lambda merge, own: False) -> None:
        """Add the merges that have arrived to the state, except for those that a function rejects."""
        with self._lock:
            merges, self._merges = self._merges, {}
        state = self._find() if merges else {}
        unsigned = {kind for kind, _ in state} - self._signed
        # State without negative values is no copy of weights that have some, and may be a variance.
        names = {name for _, name in state}  # The loop may freeze the weights before each step.
        weights = (weight for weight, name in self._names.items() if weight.requires_grad or name in names)
        is_variance = bool(unsigned) and any(weight.real.lt(0).any() for weight in weights)
        for key in state.keys() & merges:
            tensor = state[key]
            merge = merges[key].view(tensor.shape).to(tensor.device)
            if is_variance and key[0] in unsigned:  # It may have decayed since, and must not become negative.
                merge = merge.clamp(min=-tensor / 2)
            if not should_drop(merge, [tensor]):
                tensor.add_(merge)

    def flush(self) -> None:
        """Wait for the reply that is due."""
        self._group.mesh.wait(lambda: not self._is_awaiting_reply())

    def combine(self, average: bool, excluded: Container[int] = ()) -> None:
        """Give all ranks their mean state, or else the lowest rank's. This is a collective."""
        state = {" ".join(key): tensor for key, tensor in self._find().items()}
        self._group.combine(state, set(state.values() if average else ()), excluded)

    def release(self) -> None:
        """Free the copy. Close the mesh first."""
        self._copies.clear()
        self._merges.clear()

    def _find(self) -> dict[Key, Tensor]:
        return {
            (f"{type(optimizer).__name__}.{name}", self._names[parameter]): value.data
            for optimizer in self._optimizers
            for parameter, state in optimizer.state.items()
            if parameter in self._names and isinstance(state, dict)
            for name, value in state.items()
            if name != "step" and _can_be_copy(value, parameter)  # A count has the shape of a scalar parameter.
        }

    def _is_awaiting_reply(self) -> bool:
        return self._partner in self._group.mesh.live_peers

    def _on_state(self, peer: int, frame: Frame) -> None:
        differences = {}
        incoming = _decode(frame)
        with self._lock:
            scale = 0.5 if self._is_awaiting_reply() else 1.0  # The rule of `minilayup.core.gossip` for crossing.
            keys = incoming.keys() & self._copies
            # An explosion or a NaN spreads through the weights. Here it would outlast a reload, or replace a mask.
            if any(_is_far(incoming[key], self._copies[key]) for key in keys):
                keys = set()
            for key in keys:
                differences[key] = (incoming[key] - self._copies[key]).mul_(scale).nan_to_num_(0, 0, 0)
                self._record(key, differences[key], 0.5)
        self._group.mesh.send(peer, Frame(FrameType.STATE_REPLY, data=_encode(differences)))

    def _on_reply(self, peer: int, frame: Frame) -> None:
        differences = _decode(frame)
        with self._lock:
            for key in differences.keys() & self._copies:
                self._record(key, differences[key], -0.5)
            self._partner = None

    def _record(self, key: Key, difference: Tensor, share: float) -> None:
        if key not in self._merges:
            self._merges[key] = torch.zeros_like(difference)
        self._merges[key].add_(difference, alpha=share)
        self._copies[key].add_(difference, alpha=share)


def _can_be_copy(value: Any, parameter: Tensor) -> bool:
    """Return whether a value of a parameter's state is a separate, ordinary tensor that could hold its weights."""
    if not isinstance(value, Tensor) or type(value) not in (Tensor, nn.Parameter) or value.layout != torch.strided:
        return False
    return value.is_floating_point() and value.shape == parameter.shape and value.data_ptr() != parameter.data_ptr()


def _is_far(first: Tensor, second: Tensor) -> bool:
    """Return whether the finite part of one tensor has exploded in comparison with the other's."""
    norms = [flat.nan_to_num(0, 0, 0).norm() for flat in (first, second)]
    return bool(has_exploded(max(norms), min(norms)))


def _encode(flats: dict[Key, Tensor]) -> bytes:
    """Serialize flat tensors as one, which is much faster than many."""
    return pack(
        ({key: len(flat) for key, flat in flats.items()}, torch.cat([torch.empty(0, device="cpu"), *flats.values()]))
    )


def _decode(frame: Frame) -> dict[Key, Tensor]:
    sizes, flat = unpack(bytes(frame.data))
    return dict(zip(sizes, flat.split(list(sizes.values()))))
