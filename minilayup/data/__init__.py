"""Training data: indexed samples, batch samplers, sharding, built-in datasets and augmentation."""

from .batches import map_tensors, split, to_device
from .datasets import load_fashion_mnist, load_torchvision
from .sampler import Stream, shards
from .samples import Rows

__all__ = ["Rows", "Stream", "load_fashion_mnist", "load_torchvision", "map_tensors", "shards", "split", "to_device"]
