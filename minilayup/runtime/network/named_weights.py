"""The weights that ranks compare and exchange before and after training."""

from operator import itemgetter

from torch import Tensor, nn

from ...weights.copying import hash_tensors


def get_weight_names(model: nn.Module) -> dict[Tensor, str]:
    """Return a name for each parameter and buffer that does not depend on the order of their registration."""
    pairs = [*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)]
    # A tied tensor has several names, and one rank may be compiled.
    return {tensor: name.replace("_orig_mod.", "") for name, tensor in sorted(pairs, key=itemgetter(0))}


def name_weights(model: nn.Module) -> dict[str, Tensor]:
    """Return a model's parameters and buffers by their `get_weight_names`."""
    return {name: tensor for tensor, name in get_weight_names(model).items()}


def hash_by_name(tensors: dict[str, Tensor]) -> dict[str, str]:
    """Return a digest of each tensor's values."""
    return dict(zip(tensors, hash_tensors(list(tensors.values()))))


def find_differences(digests: dict[int, dict[str, str]]) -> list[str]:
    """Return the names of the tensors that differ between ranks, given each rank's result of `hash_by_name`."""
    names = sorted(set().union(*digests.values()))
    return [name for name in names if len({report[name] for report in digests.values() if name in report}) > 1]
