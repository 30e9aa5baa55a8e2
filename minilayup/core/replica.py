"""Weight storage. A `Replica` is one copy of a model's weights, divided into layers that are updated in place."""

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

import torch
from torch import Tensor, nn

ALIGNMENT = 64  # Bytes, as in PyTorch's allocator. Matrix products can round differently at other alignments.


class Layer:
    """A group of parameters that are updated and sent together, such as the weight and bias of an ``nn.Linear``.

    Attributes:
        index: Position in the replica.
        name: Name of the module that has the parameters.
        parameters: The parameters in the replica's module.
        flat: One 1-D tensor that stores the values of all parameters, so that gossip sends one tensor per layer.
        layouts: Shape and stride of each parameter.
        tensors: One tensor per parameter, sharing the memory of ``flat``. Writing to either changes the weights.
        gossip_scale: 0.5 while the layer is being sent to a peer, and otherwise 1. It keeps two workers that send at
            once from swapping their weights, as the next file, ``gossip.py``, explains. It is a tensor because on a
            GPU, only the device knows when a send is in progress.
    """

    def __init__(self, index: int, name: str, parameters: list[nn.Parameter]) -> None:
        dtypes = {parameter.dtype for parameter in parameters}
        if len(dtypes) > 1:
            raise ValueError(f"Layer '{name}' mixes the dtypes {dtypes}. Use one dtype per layer.")

        self.index = index
        self.name = name
        self.parameters = parameters
        self.layouts = [(parameter.shape, parameter.stride()) for parameter in parameters]
        *self._offsets, size = _compute_offsets(parameters)

        self.flat = self._allocate(size)
        self.tensors = self.unflatten(self.flat)
        self.gossip_scale = self.flat.new_ones(())
        self._copy_parameters()

    def unflatten(self, flat: Tensor) -> list[Tensor]:
        """Split a tensor with the layout of ``self.flat`` into one tensor per parameter, without copying."""
        tensors = []
        for offset, (shape, stride) in zip(self._offsets, self.layouts):
            tensors.append(flat[offset:].as_strided(shape, stride))
        return tensors

    def _allocate(self, size: int) -> Tensor:
        return self.parameters[0].new_zeros(size)

    def _copy_parameters(self) -> None:
        for tensor, parameter in zip(self.tensors, self.parameters):
            tensor.copy_(parameter.detach())


def _compute_offsets(parameters: list[nn.Parameter]) -> list[int]:
    """Return where each parameter starts in a flat tensor, followed by that tensor's size."""
    alignment = ALIGNMENT // parameters[0].element_size()  # In elements.
    sizes = [math.ceil(parameter.numel() / alignment) * alignment for parameter in parameters]
    return list(accumulate(sizes, initial=0))


class Replica:
    """One copy of a model's weights, owned by one worker or shared by all. Threads compute on a `View` of it.

    Attributes:
        module: The model, whose trainable parameters share the memory of the layers.
        worker: Index of the worker whose device stores the replica.
        layers: The layers, in the order of ``module.parameters()``, which usually starts at the input.
    """

    def __init__(self, module: nn.Module, worker: int, layers: Iterable[Layer]) -> None:
        self.module = module
        self.worker = worker
        moved = []
        for layer in layers:  # One layer at a time, so that the weights never exist twice.
            _move_parameters_into(layer)
            moved.append(layer)
        self.layers: Sequence[Layer] = moved


def _move_parameters_into(layer: Layer) -> None:
    """Make a layer's parameters use the memory of ``layer.flat``, which frees their own."""
    for parameter, tensor in zip(layer.parameters, layer.tensors):
        parameter.data = tensor


def create_layers(model: nn.Module) -> Iterator[Layer]:
    """Yield a `Layer` for each module with trainable parameters. A tied parameter belongs to its first module."""
    by_module: dict[str, list[nn.Parameter]] = {}
    for name, parameter in model.named_parameters():
        if parameter.requires_grad:
            module_name = name.rpartition(".")[0]
            by_module.setdefault(module_name, []).append(parameter)
    for index, (name, parameters) in enumerate(by_module.items()):
        yield Layer(index, name, parameters)


def average_weights(replicas: Sequence[Replica], model: nn.Module) -> None:
    """Set the trainable parameters of a model to their mean over the replicas."""
    for name, parameter in replicas[0].module.named_parameters():
        if parameter.requires_grad:
            target = model.get_parameter(name).data
            copies = [replica.module.get_parameter(name).data.to(target.device) for replica in replicas]
            target.copy_(torch.stack(copies).mean(dim=0))
