"""The seeding of a loading process, by which a batch's random numbers do not depend on who loads it, or when."""

import random
from collections.abc import Sequence

import numpy as np
import torch

type Generator = torch.Generator | random.Random | np.random.BitGenerator  # NumPy's generators each hold one of these.


class Seeder:
    """A function that seeds the global RNGs and those that a dataset holds.

    Without it, every loading process would draw the same numbers from its copies of the latter.

    Args:
        generators: The dataset's generators. Those with equal states stay equal, as for an image and its mask.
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
