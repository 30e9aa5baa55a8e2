"""Saving and restoring the RNG states of accelerators, from which dropout draws its masks on those devices."""

import random
from collections.abc import Iterable
from contextlib import nullcontext

import torch

from ...runtime.gpu.streams import get_device_module, is_gpu

DeviceRNGStates = dict[str, list[int]]


def get_device_rng_states(devices: Iterable[torch.device]) -> DeviceRNGStates:
    """Return the RNG state of each device other than the CPU, as plain values for a checkpoint."""
    return {
        key: get_device_module(device).get_rng_state(device).tolist() for key, device in _by_position(devices).items()
    }


def set_device_rng_states(devices: Iterable[torch.device], states: DeviceRNGStates | None, samples: int) -> None:
    """Restore the result of `get_device_rng_states`, possibly on other devices.

    A device without a saved state gets a new seed, so that it does not repeat the draws from the start of the run. In a
    new run, all devices but the first get one, because `torch.manual_seed` would give them the same dropout masks.

    Args:
        devices: The devices that this process trains on.
        states: The saved states, or None if there are none.
        samples: Samples trained on so far. A new seed derives from this and the CPU's seed. A new run passes 0.
    """
    for position, (key, device) in enumerate(_by_position(devices).items()):
        module = get_device_module(device)
        if states and key in states:
            module.set_rng_state(torch.tensor(states[key], dtype=torch.uint8), device)
        elif samples or position:
            with module.device(device) if is_gpu(device) else nullcontext():
                module.manual_seed(random.Random(f"{key} {torch.initial_seed()} {samples}").getrandbits(63))


def _by_position(devices: Iterable[torch.device]) -> dict[str, torch.device]:
    """Key the accelerators by type and position, because a resumed job may get GPUs with other indices."""
    accelerators = [device for device in dict.fromkeys(devices) if device.type not in ("cpu", "meta")]
    return {f"{device.type} {position}": device for position, device in enumerate(accelerators)}
