"""A model as a line of modules, cut into blocks."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from torch import nn

from ...errors import ArgumentError, positive_int
from ...replica import trainable


def line_of(model: nn.Module) -> list[nn.Module]:
    """The modules that a model applies one after the other, each to the output of the one before.

    Known are `nn.Sequential`, also nested, and torchvision's ResNets.  Any other model can say it itself, by a method
    ``in_order()`` that returns them, as `minilayup.models.GPT` does.

    Raises: `ArgumentError` for a model that is no such line.
    """
    if callable(in_order := getattr(model, "in_order", None)):
        line = list(in_order())
        if others := [part for part in line if not isinstance(part, nn.Module)]:
            raise ArgumentError(f"in_order() must return modules, such as nn.ReLU(); {others[0]!r} is none")
        return line
    if isinstance(model, nn.Sequential):
        return list(_flat(model))
    from torchvision.models import ResNet  # here, because it takes a second

    if isinstance(model, ResNet):
        stem, stacks = [model.conv1, model.bn1, model.relu, model.maxpool], [model.layer1, model.layer2, model.layer3]
        return [*stem, *_flat(nn.Sequential(*stacks, model.layer4)), model.avgpool, nn.Flatten(), model.fc]
    raise ArgumentError(
        f"{type(model).__name__} cannot be cut into blocks: nothing says which of its modules follow one another. Give "
        "an nn.Sequential, a ResNet of torchvision, or a model with a method in_order() that returns them"
    )


def _flat(model: nn.Sequential) -> Iterator[nn.Module]:
    for module in model:
        if type(module) is nn.Sequential:
            yield from _flat(module)
        else:
            yield module


@dataclass(frozen=True)
class Block:
    """A piece of the line.

    index: its place, input side first.  last: whether the line ends with it.
    modules: their places in the line.  layers: those of the replica, see `minilayup.replica.trainable`.
    """

    index: int
    last: bool
    modules: range
    layers: range

    def of(self, model: nn.Module) -> nn.Sequential:
        """The block itself, in this copy of the model."""
        return nn.Sequential(*line_of(model)[self.modules.start : self.modules.stop])


def cut(model: nn.Module, blocks: int, layers: str | list[str] = "module") -> list[Block]:
    """Cut a model into blocks that hold about equally many layers.  A module without weights goes with the one before,
    but for `nn.Flatten`: so a block's output is a picture as long as it can be.

    For torchvision's ResNets and ``blocks=4``: the stem and layer1; layer2; layer3; layer4 and the classifier.

    Raises: `ArgumentError` if that cannot be done.
    """
    positive_int("blocks", blocks)
    line, parts = line_of(model), list(trainable(model, layers))
    place = {id(p): index for index, (_, _, own) in enumerate(parts) for p in own}
    held = [{place[id(p)] for p in module.parameters() if id(p) in place} for module in line]
    if left_out := set(range(len(parts))).difference(*held):
        raise ArgumentError(
            f"the model cannot be cut into blocks: '{parts[min(left_out)][0]}' is in none of the modules that "
            "in_order() returns, so nobody would train it. Make it part of one, or freeze it by requires_grad_(False)"
        )
    where = _divide([len(own.difference(*held[:index])) for index, own in enumerate(held)], blocks)
    for index in reversed(range(len(line) - 1)):
        if isinstance(line[index], nn.Flatten):
            where[index] = where[index + 1]
    found: list[Block] = []
    for index in range(blocks):
        modules = [place for place, block in enumerate(where) if block == index]
        inside = sorted(set().union(*(held[place] for place in modules)))
        if shared := [parts[layer][0] for layer in inside if any(layer in block.layers for block in found)]:
            raise ArgumentError(
                f"blocks={blocks}: two of them would share the weights of '{shared[0]}': untie these, or take fewer "
                "blocks"
            )
        if inside != list(range(inside[0], inside[-1] + 1)):
            raise ArgumentError(
                f"blocks={blocks}: the model cannot be cut so, since it defines its modules in another order than it "
                "applies them. In __init__, define them in the order of in_order()"
            )
        both = range(modules[0], modules[-1] + 1), range(inside[0], inside[-1] + 1)
        found.append(Block(index, index == blocks - 1, *both))
    return found


def _divide(new: list[int], blocks: int) -> list[int]:
    """The block of each module, given how many layers are used first in it."""
    left, done, at, where = sum(map(bool, new)), 0, -1, []
    if left < blocks:
        raise ArgumentError(f"blocks={blocks}: the model cannot be cut so often; {left} of its modules can be trained")
    for count in new:
        if count:
            even = int(blocks * (done + count / 2) / sum(new))
            at = max(min(even, at + 1), blocks - left)  # no block stays empty
            done, left = done + count, left - 1
        where.append(max(at, 0))
    return where
