"""Partitioning a sequential model into blocks of consecutive modules."""

from collections.abc import Iterator
from dataclasses import dataclass

from torch import Tensor, nn
lazy from torchvision.models import ResNet  # The import takes about a second.

from ...errors import ArgumentError, positive_int
from ...weights.replica import trainable


def sequential_modules(model: nn.Module) -> list[nn.Module]:
    """Return a model's modules in execution order, such that each takes the previous one's output.

    `nn.Sequential` (including nested ones) and torchvision's ResNets are supported directly. Any other model must
    return its modules from an ``in_order()`` method, as `minilayup.models.GPT` does.

    Raises:
        ArgumentError: If the order is unknown, or ``in_order()`` returns something other than modules.
    """
    if callable(in_order := getattr(model, "in_order", None)):
        modules = list(in_order())
        for module in modules:
            if not isinstance(module, nn.Module):
                raise ArgumentError(
                    f"in_order() returned {module!r}, which is not an nn.Module. Use a module, such as nn.ReLU()."
                )
        return modules
    if isinstance(model, nn.Sequential):
        return list(_flatten_sequential(model))

    if isinstance(model, ResNet):
        stem = [model.conv1, model.bn1, model.relu, model.maxpool]
        stages = nn.Sequential(model.layer1, model.layer2, model.layer3, model.layer4)
        return [*stem, *_flatten_sequential(stages), model.avgpool, nn.Flatten(), model.fc]
    raise ArgumentError(
        f"{type(model).__name__} cannot be split into blocks because the order of its modules is unknown. Use an "
        "nn.Sequential or a torchvision ResNet, or add an in_order() method that returns the modules in order."
    )


def _flatten_sequential(model: nn.Sequential) -> Iterator[nn.Module]:
    for module in model:
        if type(module) is nn.Sequential:
            yield from _flatten_sequential(module)
        else:
            yield module


@dataclass(frozen=True)
class ModuleRange:
    """A range of consecutive modules of a model.

    Attributes:
        index: Position of the block, counted from the input.
        last: Whether the block produces the model's output.
        modules: Indices of its modules in the list from `sequential_modules`.
        layers: Indices of its layers in `Replica.layers`.
    """

    index: int
    last: bool
    modules: range
    layers: range

    def extract(self, model: nn.Module) -> nn.Sequential:
        """Return this block's modules from the given copy of the model."""
        return nn.Sequential(*sequential_modules(model)[self.modules.start : self.modules.stop])


def partition_model(model: nn.Module, blocks: int, layers: str | list[str] = "module") -> list[ModuleRange]:
    """Split a model into blocks with about the same number of layers.

    A module without parameters joins the preceding block. `nn.Flatten` joins the following one instead, so that block
    outputs keep their spatial dimensions. With ``blocks=4``, a torchvision ResNet splits into the stem with layer1,
    layer2, layer3, and layer4 with the classifier.

    Args:
        model: A model that `sequential_modules` supports.
        blocks: Number of blocks.
        layers: How parameters are grouped into layers, as in `minilayup.train`.

    Raises:
        ArgumentError: If the model cannot be split into that many independent blocks.
    """
    positive_int("blocks", blocks)
    modules = sequential_modules(model)
    layer_names, module_layers = _find_module_layers(model, modules, layers)
    assignment = _assign_blocks(modules, module_layers, blocks)

    partition = []
    assigned_layers: set[int] = set()
    for index in range(blocks):
        positions = [position for position, block in enumerate(assignment) if block == index]
        block_layers = {layer for position in positions for layer in module_layers[position]}
        if shared := block_layers & assigned_layers:
            raise ArgumentError(
                f"With blocks={blocks}, two blocks would share the weights of '{layer_names[min(shared)]}'. "
                "Untie these weights or use fewer blocks."
            )
        assigned_layers |= block_layers

        layer_range = range(min(block_layers), max(block_layers) + 1)
        if len(layer_range) != len(block_layers):
            raise ArgumentError(
                f"The model cannot be split with blocks={blocks} because it defines its modules in a different order "
                "than it runs them. Define them in __init__ in the order that in_order() returns."
            )
        module_range = range(positions[0], positions[-1] + 1)
        partition.append(ModuleRange(index, last=index == blocks - 1, modules=module_range, layers=layer_range))
    return partition


def _find_module_layers(
    model: nn.Module, modules: list[nn.Module], layers: str | list[str]
) -> tuple[list[str], list[set[int]]]:
    """Return the names of the model's trainable layers and, for each module, the indices of the layers it uses."""
    names = []
    layer_of: dict[Tensor, int] = {}
    for index, (name, _, parameters) in enumerate(trainable(model, layers)):
        names.append(name)
        layer_of.update(dict.fromkeys(parameters, index))

    module_layers = []
    for module in modules:
        module_layers.append({layer_of[parameter] for parameter in module.parameters() if parameter in layer_of})

    if missing := set(range(len(names))).difference(*module_layers):
        raise ArgumentError(
            f"Layer '{names[min(missing)]}' is missing from the modules that in_order() returns, so no block would "
            "train it. Include it in one of them, or freeze it with requires_grad_(False)."
        )
    return names, module_layers


def _assign_blocks(modules: list[nn.Module], module_layers: list[set[int]], blocks: int) -> list[int]:
    """Return the block index of each module, balancing the number of layers per block."""
    # A shared layer counts only for the first module that uses it.
    counts = [len(layers.difference(*module_layers[:position])) for position, layers in enumerate(module_layers)]
    remaining_modules = sum(count > 0 for count in counts)
    if remaining_modules < blocks:
        raise ArgumentError(
            f"blocks={blocks} exceeds the model's number of trainable modules, {remaining_modules}. Use fewer blocks."
        )

    assignment = []
    preceding_layers = 0
    block = -1
    for count in counts:
        if count:
            balanced = int(blocks * (preceding_layers + count / 2) / sum(counts))
            block = max(min(balanced, block + 1), blocks - remaining_modules)  # Leave no block empty.
            preceding_layers += count
            remaining_modules -= 1
        assignment.append(max(block, 0))

    for position in reversed(range(len(modules) - 1)):
        if isinstance(modules[position], nn.Flatten):
            assignment[position] = assignment[position + 1]
    return assignment
