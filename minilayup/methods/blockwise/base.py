"""The base class of methods that split the model into blocks."""

from __future__ import annotations

from dataclasses import dataclass, fields

from ...errors import check_type, positive_int
from ...runtime.method import Method


@dataclass(frozen=True)
class BlockwiseMethod(Method):
    """A method that trains a single replica with one thread per block (pipeline stage).

    The blocks are assigned to the run's devices round-robin.

    Args:
        blocks: Number of blocks. See `minilayup.methods.blockwise.partition.partition_model`.
    """

    blocks: int = 4

    def __post_init__(self) -> None:
        positive_int("blocks", self.blocks)
        for field in fields(self):
            if isinstance(field.default, bool):
                check_type(field.name, getattr(self, field.name), bool, "True or False")

    @property
    def whole_model_update(self) -> bool:
        return self.blocks == 1  # Otherwise each block updates without waiting for the others' gradients.

    @property
    def threads(self) -> int:
        return self.blocks

    @property
    def replicas(self) -> int:
        return 1

    @property
    def max_devices(self) -> int:
        return self.blocks
