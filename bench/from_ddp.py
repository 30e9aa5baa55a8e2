"""Time the LayUp script of ``docs/from-ddp.md``, with each value of ``update``, against its DDP script.

The scripts train the built-in CNN with batches of 128. They do not clip, because ``update="layer"`` cannot clip as the
others do. For each batch, the straggler makes three more forward and backward passes on a spare model.
"""

import os
import re
import sys
import time
import warnings
from importlib import import_module
from statistics import median
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import torch.nn.functional as F
from guide_runs import read_script
from torch.utils.data import TensorDataset

import minilayup as lu
from minilayup.data import load_fashion_mnist

METHODS = ["DDP", "layer", "block", "step"]
EPOCHS = 3
ROUNDS = 12


def compute_loss(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def read_timed_script(method):
    """Return the source of the guide's script for DDP or for a value of ``update``."""
    update = {} if method == "DDP" else {"lu.layup(model, optimizer": f'lu.layup(model, optimizer, update="{method}"'}
    source = read_script(method != "DDP", {"batch_size=32": "batch_size=128", **update})
    return re.sub(r".*clip_grad_norm_.*\n", "", source)


def measure(method, slowdown):
    """Return the seconds that one rank takes, and the test loss of the final model."""
    train_set, test_set = (TensorDataset(*tensors) for tensors in load_fashion_mnist())
    spare = lu.models.cnn()
    extra_passes = slowdown - 1 if os.environ["RANK"] == "1" else 0

    def compute_slowly(model, batch):
        for _ in range(extra_passes):
            compute_loss(spare, batch).backward()
        return compute_loss(model, batch)

    sys.modules["script"] = SimpleNamespace(compute_loss=compute_slowly, make_model=lu.models.cnn, test_set=test_set)
    warnings.simplefilter("error", UserWarning)  # A run that skips most of its sends would be faster for that reason.
    import_module("torch._dynamo")  # The first optimizer would import it on the clock.
    namespace = {}
    exec(read_timed_script(method), namespace)
    start = time.perf_counter()
    model = namespace["train"](train_set, EPOCHS)
    return time.perf_counter() - start, compute_loss(model.eval(), test_set.tensors).item()


def describe_ratio(rounds, method, baseline):
    """Return the median and the range of a method's throughput relative to a baseline in the same round."""
    ratios = [runs[baseline][0] / runs[method][0] for runs in rounds]
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def main():
    for slowdown in (1, 4):
        rounds = []
        for index in range(ROUNDS):
            order = METHODS[index % len(METHODS) :] + METHODS[: index % len(METHODS)]
            rounds.append({method: max(lu.launch(measure, 2, method, slowdown)) for method in order})
        print(f"Slowdown {slowdown}: step against block {describe_ratio(rounds, 'step', 'block')}")
        for method in METHODS:
            loss = median(runs[method][1] for runs in rounds)
            print(f"  {method:5}  throughput {describe_ratio(rounds, method, 'DDP')}, test loss {loss:.3f}", flush=True)


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        os.chdir(folder)  # The scripts save checkpoints.
        main()
