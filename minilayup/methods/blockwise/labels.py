"""Access to class labels, for methods that give them to every block of a partitioned model."""

import torch
import torch.nn.functional as F
from torch import Tensor

from ...data.batches import tensors
from ...data.samples import get_label_field, to_labels
from ...errors import ArgumentError
from ...runtime.run import Run
from ...runtime.scheduling.budget import Batch
from .probe import load_first_samples


def count_classes(run: Run, logits: Tensor) -> int:
    """Return the number of classes of a classification task.

    Args:
        run: The current run.
        logits: An example of the model's output, of shape [batch, classes].

    Raises:
        ArgumentError: If the samples have no integer labels, or the model does not output one logit per class.
    """
    field = get_label_field(load_first_samples(run, 100))
    labels = None if field is None else to_labels(field, len(field))
    if labels is None or logits.dim() != 2 or int(labels.max()) >= logits.shape[1]:
        raise ArgumentError(
            f"{run.plan.method} needs class labels, but '{run.task.name}' is not a classification task. Provide (x, y) "
            "samples with an integer y and a model with one logit per class, or use Greedy() or "
            "DNI(conditioned=False), which need no labels."
        )
    return logits.shape[1]


def get_labels(batch: Batch) -> Tensor:
    """Return a batch's class labels as an int64 tensor of shape [batch], on the batch's device."""
    device = next((tensor.device for tensor in tensors(batch.data)), None)
    return torch.as_tensor(get_label_field(batch.data), device=device).long()  # `count_classes` has checked the task.


def one_hot(batch: Batch, classes: int) -> Tensor:
    """Return one-hot labels of shape [batch, classes]. A missing label (PyTorch's ignore index, -100) gives zeros."""
    shifted = get_labels(batch).clamp(min=-1) + 1  # Missing labels land in column 0, which is dropped.
    return F.one_hot(shifted, classes + 1)[:, 1:].float()
