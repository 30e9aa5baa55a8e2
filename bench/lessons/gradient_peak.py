"""The peak gradient memory of one backward pass, which lesson 05 quotes."""

from itertools import accumulate

from torch import Tensor, nn

from minilayup.data.batches import get_nbytes
from minilayup.weights.hooks import Gradients, Grads
from minilayup.weights.replica import trainable


def gradient_memory(model: nn.Module, loss: Tensor, update: str) -> int:
    """Run a backward pass with minilayup's gradient hooks, and return the peak bytes of gradients.

    Only finished parameter gradients count, not autograd's intermediate results. The weights do not change.

    Args:
        model: The model that computed ``loss``.
        loss: The scalar to differentiate.
        update: "layer" releases each layer's gradients once they are ready. "block" holds them until the pass ends.
    """
    names, _, leaves = map(list, zip(*trainable(model)))
    changes = []

    def on_accumulate(leaf: Tensor) -> None:
        assert leaf.grad is not None
        changes.append(get_nbytes(leaf.grad))

    def on_update(index: int, grads: Grads) -> None:
        changes.append(-sum(get_nbytes(grad) for grad in grads if grad is not None))

    handles = [leaf.register_post_accumulate_grad_hook(on_accumulate) for layer in leaves for leaf in layer]
    gradients = Gradients(leaves, names, None, on_update, update)  # Its hooks run after `on_accumulate`.
    loss.backward()
    gradients.finish()
    for handle in (*handles, gradients):
        handle.remove()
    return max(accumulate(changes, initial=0))
