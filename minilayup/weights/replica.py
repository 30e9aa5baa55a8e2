"""The layers and replicas of `minilayup.core.replica`, stored in a run's `Memory` and with version counters."""

import copy
from collections import defaultdict
from collections.abc import Callable, Container, Iterator
from functools import partial, update_wrapper
from typing import Any

import torch
from torch import Tensor, nn

from ..core import replica as core
from ..errors import ArgumentError, choose
from .copying import is_compiled, is_dense
from .gradients import LossScale
from .memory import Memory, SparseCounters


class Layer(core.Layer):
    """A `minilayup.core.replica.Layer` that checkpoints and other processes can access.

    Attributes:
        name: Name of the module, block or parameter that forms the layer.
        names: Qualified name of each parameter, as in ``named_parameters()``. The `Replica` sets them.
        state: Optimizer state, such as momentum buffers. None until it is set from `Rule.begin`.
        writes: Number of updates and merges by each thread. Separate counters lose no increment in a race.
        get_version: Function that returns `version` without a Python call, for code that runs for every layer.
        steps: Running sum of this worker's optimizer steps. None unless the exchange rule sends steps.
    """

    def __init__(
        self, index: int, name: str, parameters: list[nn.Parameter], writers: int, device: torch.device, memory: Memory
    ) -> None:
        for parameter in parameters:
            if not is_dense(parameter):
                parameter.data = parameter.data.contiguous()

        self._device = device
        self._memory = memory
        try:
            super().__init__(index, name, parameters)
        except ValueError as error:
            raise ArgumentError(*error.args) from None
        del self._memory  # It has a lock, which would prevent copying the layer.

        self.gossip_scale = memory.exclude_from_checkpoints(memory.clone(self.gossip_scale))
        self.names: list[str] = []
        self.state: Any = None
        self.writes = memory.counters(writers)
        self.get_version = self.writes.total if isinstance(self.writes, SparseCounters) else partial(sum, self.writes)
        self.steps: Tensor | None = None

    over = core.Layer.unflatten

    def _allocate(self, size: int) -> Tensor:
        return self._memory.zeros((size,), self.parameters[0].dtype, self._device)

    def _copy_parameters(self) -> None:
        if self._memory.fresh:
            super()._copy_parameters()

    @property
    def version(self) -> int:
        """The number of optimizer steps and gossip merges applied to this layer. Staleness is measured in versions."""
        return self.get_version()


def trainable(
    model: nn.Module, layers: str | list[str] = "module"
) -> Iterator[tuple[str, nn.Module, list[nn.Parameter]]]:
    """Divide a model's trainable parameters into layers, input side first. A tied parameter counts once.

    Args:
        model: Model to divide.
        layers: What forms a layer. "module": the direct parameters of one module. "parameter": a single parameter.
            A list of module names: all parameters of each named block, with the rest divided by module. "block": the
            same, for every child of a `Sequential` or `ModuleList` that has submodules, as in a GPT or a ResNet.

    Yields:
        The name of each layer, the module that reads it, and its parameters.

    Raises:
        ArgumentError: If ``layers`` is invalid or names a module that the model does not have.
    """
    modules = dict(model.named_modules())
    blocks = _find_blocks(modules, layers)
    found: dict[str, tuple[nn.Module, list[nn.Parameter]]] = {}
    for name, parameter in nn.Module.named_parameters(model):  # An override may rename them.
        if parameter.requires_grad:
            enclosing = [block for block in blocks if name.startswith(f"{block}.")]
            owner = min(enclosing, key=len, default=name.rpartition(".")[0])
            _, parameters = found.setdefault(name if layers == "parameter" else owner, (modules[owner], []))
            parameters.append(parameter)
    for name, (module, parameters) in found.items():
        yield name or "(root)", module, parameters


def _find_blocks(modules: dict[str, nn.Module], layers: str | list[str]) -> list[str]:
    """Validate ``layers`` and return the names of the modules that form one layer together with their submodules."""
    if isinstance(layers, (list, tuple)):
        return [choose("layers", block, filter(None, modules)) for block in layers]
    if not isinstance(layers, str):
        raise ArgumentError(
            f"layers={layers!r} is not allowed. Pass 'module', 'parameter', 'block' or a list of names."
        )
    choose("layers", layers, ("module", "parameter", "block"), "a list of names")
    if layers != "block":
        return []

    blocks = []
    for name, module in modules.items():
        if isinstance(module, (nn.Sequential, nn.ModuleList)):
            for child_name, child in module.named_children():
                if any(child.children()):
                    blocks.append(f"{name}.{child_name}".lstrip("."))
    return blocks


def get_frozen_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Return the nonempty parameters that do not require gradients."""
    return [parameter for parameter in model.parameters() if not parameter.requires_grad and parameter.numel()]


def non_trainable_tensors(model: nn.Module) -> list[Tensor]:
    """Return a model's buffers (such as BatchNorm statistics), followed by its frozen parameters.

    Frozen parameters are included because a model may modify them in place, as it does its buffers.
    """
    return [*model.buffers(), *(parameter for parameter in model.parameters() if not parameter.requires_grad)]


def find_statistics(model: nn.Module) -> set[Tensor]:
    """Return the running means and variances of a model's normalization layers, the only buffers that are averaged."""
    norms = [module for module in model.modules() if hasattr(module, "track_running_stats")]
    buffers = [pair for norm in norms for pair in norm.named_buffers(recurse=False)]
    return {buffer for name, buffer in buffers if name in ("running_mean", "running_var")}


def copy_non_trainable(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a buffer or a frozen parameter to a device."""
    values = tensor.detach().to(device, copy=True)
    return nn.Parameter(values, requires_grad=False) if isinstance(tensor, nn.Parameter) else values


class Replica(core.Replica):
    """A `minilayup.core.replica.Replica` in a run's `Memory`, with a choice of how to divide it into layers.

    Args:
        model: Model to take ownership of. Its parameters and buffers are moved into ``memory``.
        worker: Index of the worker that owns the replica.
        writers: Number of threads that may update the replica, including those of peers.
        layers: How to divide the model into layers, see `trainable`.
        device: Device that stores the weights.
        memory: Allocator for weights and counters. Defaults to process-local memory.
        constant: Names of frozen parameters that keep their storage, which other replicas may share.
        is_placed: Whether each tensor stays on the device that it is on. ``device`` then only receives the input.

    Attributes:
        device: The device of the weights, or "meta" for a replica on a remote rank. See also `devices`.
        layer_spec: The ``layers`` argument.
        loss_scale: The loss scale for float16 training, or None.
    """

    layers: list[Layer]
    _layer_class = Layer

    def __init__(
        self,
        model: nn.Module,
        worker: int = 0,
        writers: int = 1,
        layers: str | list[str] = "module",
        device: str | torch.device = "cpu",
        memory: Memory | None = None,
        constant: Container[str | None] = (),
        is_placed: bool = False,
    ) -> None:
        memory = Memory() if memory is None else memory
        module = model if is_placed else model.to(device)
        self.layer_spec = layers
        self.loss_scale: LossScale | None = None
        self._batches = memory.integers(1)

        names: dict[Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
        new_layers = (  # One at a time, so that only one layer's weights exist twice.
            self._layer_class(index, name, parameters, writers, parameters[0].device, memory)
            for index, (name, _, parameters) in enumerate(trainable(model, layers))
        )
        super().__init__(module, worker, new_layers)
        self.device = torch.device(device) if is_placed or not self.layers else self.layers[0].flat.device
        for layer in self.layers:
            layer.names = [names[parameter] for parameter in layer.parameters]

        for buffer in self.buffers():
            buffer.data = memory.adopt(buffer.data) if names.get(buffer) in constant else memory.clone(buffer)

    @property
    def batches(self) -> int:
        """The number of batches that this replica's worker has completed."""
        return self._batches[0]

    def count_batch(self) -> None:
        """Increment the completed-batch count."""
        self._batches[0] += 1

    def set_batch_count(self, batches: int) -> None:
        """Set the completed-batch count of a remote replica, as reported by its rank."""
        self._batches[0] = batches

    @property
    def flats(self) -> list[Tensor]:
        """The flattened 1-D parameter tensor of each layer."""
        return [layer.flat for layer in self.layers]

    @property
    def devices(self) -> list[torch.device]:
        """The devices of all layers. Only a model split into blocks has several, and `device` is its first block's."""
        return list(dict.fromkeys(layer.flat.device for layer in self.layers))

    @property
    def is_local(self) -> bool:
        """Whether the weights are accessible in this process, rather than stored on a remote rank."""
        return self.device.type != "meta"

    def select(self, layers: range) -> Replica:
        """Return an alias of the replica that trains only the given layers, which must be on one device."""
        alias = copy.copy(self)
        alias.layers = self.layers[layers.start : layers.stop]
        alias.device = self.layers[layers.start].flat.device
        return alias

    def buffers(self) -> list[Tensor]:
        """Return the module's buffers and frozen parameters, which every `View` of this replica shares."""
        return non_trainable_tensors(self.module)


def wrap_layers(model: nn.Module, replica: Replica, call: Callable[..., Any]) -> None:
    """Route the ``forward`` of each layer in a view's model through ``call(indices, forward, *args, **kwargs)``.

    ``indices`` are the positions in ``replica.layers`` of the layers that the module reads. A forward pre-hook would
    cost several times more.
    """
    first = replica.layers[0].index
    modules = [module for _, module, _ in trainable(model, replica.layer_spec)]
    # A call inside a compiled block would break its graph or be skipped, so the block reads its layers on entry.
    blocks = [block for block in model.modules() if is_compiled(block)]
    enclosing = {module: block for block in reversed(blocks) for module in block.modules()}
    indices = defaultdict(list)
    for index, module in enumerate(modules[first : first + len(replica.layers)]):
        indices[enclosing.get(module, module)].append(index)
    for module, own in indices.items():
        forward = module.forward
        vars(module)["forward"] = update_wrapper(partial(call, own, forward), forward, (), ())


def device_of(model: nn.Module) -> torch.device:
    """Return the device of a model's first parameter, or the CPU if it has no parameters."""
    return next((parameter.device for parameter in model.parameters()), torch.device("cpu"))
