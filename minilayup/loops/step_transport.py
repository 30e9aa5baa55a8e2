"""The transport of ``update="step"``, whose layers both the mesh thread and the training thread write under a lock."""

import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch import Tensor

from ..runtime.gpu.streams import PooledSideStreams, Streams, wait_for
from ..runtime.network.sockets import Frame, FrameType
from ..runtime.network.transport import MeshTransport
from ..weights.replica import Layer
from .loop_weights import compute_norm

EXPLOSION_RATIO = 1000  # Between the norms of a layer's merges and weights. Ranks that train together stay far below.
MAX_NORM = 1e19  # A larger norm can overflow float32, although the weights are finite.


class ExclusiveStreams(PooledSideStreams):
    """`PooledSideStreams` that admit one thread at a time on the CPU too. On a GPU, all threads share one stream."""

    def __call__(self, worker: int, *devices: torch.device) -> AbstractContextManager[object]:
        return self._use_exclusively(*devices)


class StepTransport(MeshTransport):
    """A `MeshTransport` that records what gossip has changed, and how long replies take.

    Attributes:
        baselines: The weights of each layer at its latest `set_baseline`. Do not modify them: they may be in flight.
        drops_explosions: Whether to drop merges with exploded weights.
        before_merge: Called on the mesh thread with the index of each layer that arrives. It may replace that layer.
    """

    before_merge: Callable[[int], None]

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.side_streams = ExclusiveStreams(Streams(), in_order=True)
        self.baselines: dict[Layer, Tensor] = {}
        self.drops_explosions = False
        self._versions: dict[Layer, tuple[int, int]] = {}  # Of the baselines.
        self._sent_at: dict[tuple[int, int], float] = {}  # Keyed by (peer, layer).
        self._reply_seconds: dict[tuple[int, int], float] = {}  # Of the latest reply, with the same keys.
        self._mesh.on[FrameType.RELOADED] = self._on_reloaded

    @contextmanager
    def lock(self, layer: Layer) -> Iterator[None]:
        """Keep merges out of a layer. On a GPU, the caller's later work runs after the enclosed work."""
        device = layer.flat.device
        with self.side_streams(self._mesh.rank, device):
            yield
        if stream := self.side_streams.get(self._mesh.rank).get(device):
            wait_for([stream], device)

    def set_baseline(self, layer: Layer) -> None:
        """Make a layer's current weights its baseline. Call this under the `lock`."""
        self.baselines[layer] = layer.flat.clone()
        self._versions[layer] = _get_version(layer)

    def has_changed(self, layer: Layer) -> bool:
        """Return whether the exchange rule has changed a layer since its latest `set_baseline`."""
        return self._versions[layer] != _get_version(layer)

    def has_reloaded(self, norms: dict[Layer, Tensor]) -> bool:
        """Return whether a layer's baseline has exploded in comparison with the given norm of the loop's weights."""
        flags = []
        for layer, norm in norms.items():
            with self.lock(layer):
                baseline_norm = compute_norm([self.baselines[layer]]).clamp(max=MAX_NORM)
                flags.append(has_exploded(baseline_norm, norm) & ~norm.isnan())
        return any(flags)  # Only this waits for a GPU, and it does not hold the lock.

    def announce_reload(self) -> None:
        """Make all ranks drop merges with exploded weights. A peer learns of it before this rank's next layer."""
        self.drops_explosions = True
        self._mesh.send_all(Frame(FrameType.RELOADED))

    def should_drop(self, merged: Tensor, own: list[Tensor]) -> bool:
        """Return whether to drop values from gossip, given this rank's own weights."""
        return self.drops_explosions and bool(has_exploded(compute_norm([merged]), compute_norm(own)))

    def find_late_explosions(self, trained_norms: Mapping[Layer, Tensor | float]) -> set[int]:
        """Return the ranks whose weights have exploded only since their last update. This is a collective.

        Args:
            trained_norms: The `LoopWeights.trained_norm` of each layer, in the same order on all ranks.
        """
        own = [(float(norm), float(compute_norm([layer.flat]))) for layer, norm in trained_norms.items()]
        reports = self._mesh.all_gather(own)
        norms = torch.tensor(list(reports.values()), dtype=torch.float64)  # Indexed [rank, layer, trained or final].
        smallest = norms[..., 1:].nan_to_num(nan=math.inf, posinf=math.inf).amin(dim=0)
        exploded = has_exploded(norms, smallest).any(dim=1).tolist()
        return {rank for rank, (before, after) in zip(reports, exploded) if after and not before}

    def wait_for_replies(self, peer: int, layers: list[Layer], timeout: float) -> None:
        """Wait up to ``timeout`` seconds for a peer's replies, unless these or the previous ones have taken longer."""
        keys = [key for layer in layers if (key := (peer, layer.index)) in self._unacknowledged]
        now = time.perf_counter()
        if all(max(now - self._sent_at[key], self._reply_seconds.get(key, 0.0)) < timeout for key in keys):
            self._mesh.wait(lambda: not any(key in self._unacknowledged for key in keys), timeout)

    def release(self) -> None:
        super().release()
        del self.before_merge
        self.baselines.clear()
        self._versions.clear()

    def _copy_to_host(self, peer: int, layer: Layer, flat: Tensor) -> Tensor:
        self._sent_at[peer, layer.index] = time.perf_counter()
        if flat is layer.flat and flat.is_cpu and not self.has_changed(layer):
            return self.baselines[layer]
        # The steps stay finite, so that they work again after a reload. Their message gets any NaN of the weights.
        if layer.steps is not None and flat.shape == layer.flat.shape:
            flat = flat + 0 * layer.flat
        # A buffer for reuse would be one more copy of the model per peer.
        return self._allocate_on_host(flat, (FrameType.LAYER, layer.index)).copy_(flat, non_blocking=True)

    @contextmanager
    def _merging(self, frame: Frame) -> Iterator[tuple[Layer, Tensor]]:
        self.before_merge(frame.number)
        with super()._merging(frame) as (layer, flat):
            yield layer, flat
            if self.should_drop(layer.flat, [self.baselines[layer]]):
                layer.flat.copy_(self.baselines[layer])

    def _on_reloaded(self, peer: int, frame: Frame) -> None:
        self.drops_explosions = True

    def _on_reply(self, peer: int, frame: Frame) -> None:
        key = (peer, frame.number)
        # A mere acknowledgment, as in push-sum, is never worth a wait.
        self._reply_seconds[key] = time.perf_counter() - self._sent_at[key] if len(frame.data) else math.inf
        super()._on_reply(peer, frame)


def has_exploded(norm: Tensor, reference: Tensor) -> Tensor:
    """Return whether a norm is NaN, or vastly larger than both 1 and a reference norm."""
    return ~(norm <= EXPLOSION_RATIO * reference.clamp(min=1))


def _get_version(layer: Layer) -> tuple[int, int]:
    """Return the counts of merges and of in-place operations. A user's rule may also change the layer that it sends."""
    return layer.version, layer.flat._version
