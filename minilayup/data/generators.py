"""The seeding of a dataset's random generators. Without it, each copy of the dataset would draw the same numbers."""

import os
import pickle
import random
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import CellType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

from ..host.code_pickler import CodePickler

type Generator = torch.Generator | random.Random | np.random.BitGenerator  # NumPy's generators each hold one of these.

GENERATORS = (torch.Generator, random.Random, np.random.BitGenerator)


class Seeder:
    """A function that seeds the global RNGs and other generators, so that their numbers depend only on its argument.

    Args:
        generators: The other generators. Those with equal states stay equal, as for an image and its mask.
    """

    def __init__(self, generators: Sequence[Generator]) -> None:
        self._generators = generators
        positions: dict[float, int] = {}
        self._positions = [positions.setdefault(_draw(generator), len(positions)) for generator in generators]

    def __call__(self, key: tuple[int, ...]) -> None:
        # The three libraries share an algorithm, so equal seeds would give related numbers.
        sequence = np.random.SeedSequence(key[0], spawn_key=key[1:])
        torch_seed, python_seed, numpy_seed, *seeds = sequence.generate_state(3 + len(self._generators)).tolist()
        torch.default_generator.manual_seed(torch_seed)
        random.seed(python_seed)
        np.random.seed(numpy_seed)
        for generator, position in zip(self._generators, self._positions):
            _seed(generator, seeds[position])


def branch_generators(owner: object, key: tuple[int, ...]) -> Callable[[], None]:
    """Seed each generator that an object may use from its own state and ``key``. Return a function that undoes this."""
    generators: list[Any] = add_module_generators(Survey(owner).generators)
    states = [generator.__reduce__()[2] for generator in generators]
    for generator in generators:
        _seed(generator, random.Random(f"{_draw(generator)} {key}").getrandbits(63))

    def restore() -> None:
        for generator, state in zip(generators, states):
            generator.__setstate__(state)

    return restore


def add_module_generators(generators: list[Generator]) -> list[Generator]:
    """Return ``generators``, followed by those on the CPU that are global variables of the program's modules."""
    found = dict.fromkeys(generators)
    for name, module in sorted(sys.modules.copy().items()):
        package = name.partition(".")[0]
        if type(module) is ModuleType and package not in sys.stdlib_module_names and package not in ("torch", "numpy"):
            for value in vars(module).copy().values():
                if issubclass(type(value), (np.random.Generator, np.random.RandomState)):
                    found[value._bit_generator] = None
                elif _has_state(value) and (not isinstance(value, torch.Generator) or value.device.type == "cpu"):
                    found[value] = None
    return list(found)


class Survey(CodePickler):
    """A pickler that only finds the generators and the `copied_classes` of an object which is not sent anywhere."""

    def __init__(self, owner: object) -> None:
        self.generators: list[Generator] = []
        with open(os.devnull, "wb") as file, suppress(RecursionError):  # The rest is nested too deeply for pickle.
            super().__init__(file)
            self.dump(owner)

    def reducer_override(self, obj: Any) -> Any:
        is_data = isinstance(obj, torch.Tensor) or (isinstance(obj, np.ndarray) and not obj.dtype.hasobject)
        if _has_state(obj):
            self.generators.append(obj)
        elif not is_data:  # An array may map a file that exceeds the memory.
            with suppress(Exception):  # It is an open file, a lock or a connection, for example.
                reduction = super().reducer_override(obj)
                if reduction is not NotImplemented or isinstance(obj, (type, FunctionType, CellType)):
                    return reduction
                if isinstance(reduction := obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL), tuple):  # Not a global's name.
                    return tuple, *reduction[1:]  # Pickle would reject the constructor of a proxy.
        return tuple, ()


def _has_state(obj: object) -> bool:
    """Return whether an object is a generator that can be seeded. A lazy proxy is not asked for its class."""
    return issubclass(type(obj), GENERATORS) and not isinstance(obj, random.SystemRandom)


def _draw(generator: Generator) -> float:
    if isinstance(generator, torch.Generator):
        return torch.rand((), generator=generator, dtype=torch.float64, device=generator.device).item()
    return generator.random() if isinstance(generator, random.Random) else generator.random_raw()


def _seed(generator: Generator, seed: int) -> None:
    if isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    elif isinstance(generator, random.Random):
        generator.seed(seed)
    else:
        generator.state = type(generator)(seed).state
