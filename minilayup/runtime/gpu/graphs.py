"""CUDA graphs, which launch the kernels of a pass without running its Python code.

During a *capture*, a stream records kernels instead of executing them. The result is a graph, and one *replay* launches
all of its kernels again, on the same memory. Weights are updated in place, so a replay reads the newest ones. A batch
must be copied to where the captured batch was, and the loss and the gradients appear where they did the first time.

A graph cannot call ``on_layer``. So the capture is *cut* in each layer's gradient hook: one graph ends there, and the
next one begins. Between their replays, Python updates and sends that layer, exactly as it does inside the hook.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from ...core.gpu import synchronize
from ...core.support.flattening import disable_flattening
from ...core.view import Loss, View
from ...data.batches import clone, get_signature, map_tensors, tensors
from ...errors import ignore_warnings
from ...weights.copying import copy_model, stop_sharing
from ...weights.hooks import Grads
from ...weights.replica import Replica, wrap_layers
from .streams import get_device_module, use_generator

WARM_UP_PASSES = 3  # As in torch.cuda.make_graphed_callables.


class GraphSequence[Event]:
    """The kernels of one pass, as graphs with events between them.

    Args:
        cuda: The module that provides graphs, such as ``torch.cuda``.
        pool: The memory pool for the tensors that the pass creates.
        is_cut: Whether to cut the pass at each event. Otherwise it is one graph, and all events follow it.

    Attributes:
        segments: Each graph, with the events that follow it.
    """

    def __init__(self, cuda: Any, pool: Any, is_cut: bool) -> None:
        self._cuda = cuda
        self._pool = pool
        self._is_cut = is_cut
        self._is_capturing = False
        self.segments: list[tuple[Any, list[Event]]] = []

    @contextmanager
    def capture(self) -> Iterator[None]:
        """Record the kernels that the enclosed code launches on the current stream, without executing them."""
        with ignore_warnings("The CUDA Graph is empty"):  # There need not be a kernel between two events.
            self._begin_graph()
            try:
                yield
            finally:
                self._end_graph()

    def cut(self, event: Event) -> None:
        """Record an event at this point of a capture. Outside a capture, do nothing."""
        if self._is_capturing:
            _, events = self.segments[-1]
            events.append(event)
            if self._is_cut:
                self._end_graph()
                self._begin_graph()

    def replay(self) -> Iterator[Event]:
        """Launch the graphs on the current stream. Yield each event before the kernels after it are launched."""
        for graph, events in self.segments:
            graph.replay()
            yield from events

    def _begin_graph(self) -> None:
        graph = self._cuda.CUDAGraph()
        graph.capture_begin(pool=self._pool, capture_error_mode="thread_local")  # Other threads may be pinning batches.
        self.segments.append((graph, []))
        self._is_capturing = True

    def _end_graph(self) -> None:
        if self._is_capturing:
            self._is_capturing = False
            graph, _ = self.segments[-1]
            graph.capture_end()


class CapturedPasses(View):
    """A view whose passes can be captured and replayed. Its `forward` and `backward` still run them eagerly.

    Args:
        replica: Replica whose weights the passes read.
        loss: Function ``(module, batch)`` that returns a scalar tensor.
        weights: Weights for the backward pass, "live" or "stashed".
        cut_forward: Whether to cut the forward pass before each layer, so that the layer can be timed.
        cut_backward: Whether to cut the backward pass after each layer, so that the layer can be updated or timed.

    Attributes:
        forward_graphs: The forward pass. Its events are the indices of the layers that it reads next.
        backward_graphs: The backward pass. Its events are the index and the gradients of a layer.
        signature: The `get_signature` of the batches that the graphs can read.
        loss: The loss that the graphs write.
    """

    def __init__(self, replica: Replica, loss: Loss, weights: str, cut_forward: bool, cut_backward: bool) -> None:
        self._cuda = get_device_module(replica.device)
        pool = self._cuda.graph_pool_handle()  # The passes never overlap, so they can reuse each other's memory.
        self.forward_graphs = GraphSequence[Sequence[int]](self._cuda, pool, cut_forward)
        self.backward_graphs = GraphSequence[tuple[int, Grads]](self._cuda, pool, cut_backward)
        self._generator = self._cuda.default_generators[replica.device.index].clone_state()
        self._device = replica.device

        super().__init__(replica, loss, lambda view, layer, grads: None, "layer", weights)
        disable_flattening(self.module)
        if cut_forward:
            wrap_layers(self.module, replica, self._call_layer)

    def capture(self, example: Any) -> None:
        """Capture both passes on the current stream, for batches like ``example``. This also runs them eagerly."""
        self.signature = get_signature(example)
        self._batch = clone(example)
        self._inputs = [tensor.detach() for tensor in tensors(self._batch)]
        for parameter in self.module.parameters():
            stop_sharing(parameter)  # Frozen weights are copy-on-write, so their address could still change.

        # Random operations use the default generator. A graph keeps the state that it had, so swap in a private one.
        with use_generator(self._device, self._generator):
            for _ in range(WARM_UP_PASSES):  # Libraries cannot load and choose their kernels during a capture.
                self.backward(self.forward(self._alias_batch()))
            synchronize([self._device])
            self._cuda.empty_cache()  # The graphs' pool cannot use the memory that these passes have freed.

            with self.forward_graphs.capture():
                loss = self.forward(self._alias_batch())
            with self.backward_graphs.capture():
                self.backward(loss)
        self.loss = loss.detach()

    def replay_forward(self, inputs: list[Tensor], seed: int) -> Iterator[Sequence[int]]:
        """Replay the forward pass on the tensors of a batch, with the random numbers that follow from ``seed``."""
        torch._foreach_copy_(self._inputs, inputs)
        self._generator.manual_seed(seed)
        return self.forward_graphs.replay()

    def release(self) -> None:
        """Free the graphs and their memory, once the GPU is done with them."""
        synchronize([self._device])
        for sequence in (self.forward_graphs, self.backward_graphs):
            while sequence.segments:
                graph, _ = sequence.segments.pop()
                graph.reset()

    def _call_layer(self, indices: Sequence[int], forward: Any, /, *args: Any, **kwargs: Any) -> Any:
        is_first_call = all(indices not in events for _, events in self.forward_graphs.segments)
        if is_first_call:
            self.forward_graphs.cut(indices)
        return forward(*args, **kwargs)

    def _on_gradients(self, index: int, grads: Grads) -> None:
        self.backward_graphs.cut((index, grads))  # The event also keeps other tensors out of the gradients' memory.

    def _alias_batch(self) -> Any:
        """Return the batch in new containers and tensor objects, which the loss may modify."""
        return map_tensors(lambda tensor: tensor.detach().requires_grad_(tensor.requires_grad), self._batch)

    def _copy_module(self, replacements: dict[int, Tensor]) -> nn.Module:
        return copy_model(self.replica.module, memo=replacements)
