"""Reproducible data augmentation.

An augmentation for `minilayup.Task` is a function ``(batch, seed, index) -> batch``. It draws from a generator seeded
with the run's seed and the batch index, so a batch is the same whichever worker loads it, and when it is replayed.
"""

from typing import Any

import torch
import torch.nn.functional as F

from .batches import upload
from .sampler import derive_generator


def generator(seed: int, index: int) -> torch.Generator:
    """Create the random number generator for augmenting batch ``index`` of a run with this seed.

    It is a CPU generator, because few numbers are needed and they must not depend on the batch's device.
    """
    # The string makes these draws independent of the data order, which derives from the same seed.
    return derive_generator(seed, index, *b"augment")


def flip_and_crop(batch: Any, seed: int, index: int, padding: int = 4) -> Any:
    """Flip each image horizontally with probability 0.5, pad it, and take a random crop of the original size.

    This is the standard CIFAR augmentation (He et al. 2016, arXiv 1512.03385, section 4.2). It runs on the batch's
    device without synchronizing. It draws separately for each image, whereas torchvision's transforms draw once per
    batch.

    Args:
        batch: A tuple or list that starts with images [B, C, H, W]. Its other items are passed through.
        seed: Seed of the run.
        index: Index of the batch in the run.
        padding: Pixels of zero padding on each side. In normalized images, zero is the mean color.
    """
    images, *rest = batch
    rng = generator(seed, index)
    count, _, height, width = images.shape
    device = images.device
    is_flipped = upload(torch.rand(count, generator=rng) < 0.5, device)
    top, left = upload(torch.randint(2 * padding + 1, (2, count), generator=rng), device)

    images = torch.where(is_flipped[:, None, None, None], images.flip(3), images)
    # A view of all possible crops: [B, C, 2 * padding + 1, 2 * padding + 1, H, W].
    crops = F.pad(images, [padding] * 4).unfold(2, height, 1).unfold(3, width, 1)
    images = crops[torch.arange(count, device=device), :, top, left]
    return type(batch)([images, *rest])
