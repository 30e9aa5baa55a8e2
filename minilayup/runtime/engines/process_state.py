"""What a whole process has but once, as a run needs it: random streams, environment variables."""

from __future__ import annotations

import multiprocessing
import os
import random
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import numpy as np
import torch

from ...threads import STREAMS, as_before
from ..gpu.streams import is_gpu


@contextmanager
def seeded(seed: int, devices: Iterable[torch.device] = ()) -> Iterator[None]:
    """Torch's default generators, Python's and NumPy's start at ``seed`` inside; afterwards all is `undisturbed`, also
    on GPUs among ``devices``."""
    with undisturbed(devices):
        with STREAMS:
            torch.manual_seed(seed)
            random.seed(seed)
            np.random.seed(seed % 2**32)
        yield


@contextmanager
def undisturbed(devices: Iterable[torch.device] = ()) -> Iterator[None]:
    """Afterwards all default random streams stand where they stood, and torch's number of threads is `as_before`."""
    with STREAMS:
        python, numpy = random.getstate(), np.random.get_state()
    try:
        with as_before([device for device in dict.fromkeys(devices) if is_gpu(device)]):
            yield
    finally:
        with STREAMS:
            random.setstate(python)
            np.random.set_state(numpy)


def begin_as_in(variables: dict[str, str]) -> None:
    """In a new process: have its parent's environment variables, and no others, and start processes in the usual way.

    A forkserver lives longer than a run: its children have the variables of the first one, and would start a
    DataLoader's workers as they were started themselves.
    """
    multiprocessing.set_start_method(None, force=True)
    for name in set(os.environ) - set(variables):
        del os.environ[name]
    os.environ.update(variables)
