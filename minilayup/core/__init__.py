"""Asynchronous SGD from threads, hooks, layer-wise updates and gossip, using only PyTorch.

::

    def loss(model, batch):
        inputs, labels = batch
        return F.cross_entropy(model(inputs), labels)

    batches = zip(inputs.split(64), labels.split(64))
    trained = core.train(model, loss, batches, core.layup, workers=2, devices=["cuda:0", "cuda:1"])

A *worker* trains on its share of the batches, in one thread or, in PD-ASGD, in several. A *replica* is one copy of the
weights, divided into *layers*. A *view* is a module that computes the gradients of one batch with the weights of a
replica. A *method* decides what happens to each layer's gradients, and uses the operations of a *run* to do it.

Read the files in this order:

1. ``methods``: synchronous SGD, Hogwild!, PD-ASGD and LayUp, one function each.
2. ``run``: the operations that these functions call, and `train`.
3. ``replica`` and ``gossip``: the weights, and averaging a layer with a peer.
4. ``view`` and ``hooks``: computing with shared weights, and updates during the backward pass.
5. ``threads`` and ``all_reduce``: how threads start, wait and stop, and synchronous averaging.
6. ``gpu`` and ``batches``: the CUDA streams that let all of this overlap, and moving data to a GPU.

You can skip the folder ``support``, which deals with wrong arguments and unusual models. In a debugger, step over the
lines that call it.

This folder can be copied into another project. `minilayup.train` passes its own run, which has more features, to the
same four functions. Short helpers such as ``Layer._allocate`` exist so that subclasses outside this folder can
override them.
"""

from .methods import hogwild, layup, pd_asgd, sync_sgd
from .run import Run, train

__all__ = ["Run", "hogwild", "layup", "pd_asgd", "sync_sgd", "train"]
