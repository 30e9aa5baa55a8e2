"""Test data for lesson 11: the wrong answers that its checks must recognize."""

import math

import torch

import minilayup as lu


def averaged(weigh, exp=math.exp, last=lambda mean: mean):
    """Return a perplexity function that applies ``exp`` to each batch's loss and ``last`` to the mean."""

    def perplexity(model, sequences, batch_size):
        batches = sequences.split(batch_size)
        with torch.no_grad():
            values = [exp(lu.tasks.language_model_loss(model, batch).item()) for batch in batches]
        weights = [len(batch) if weigh else 1 for batch in batches]
        return last(sum(w * value for w, value in zip(weights, values)) / sum(weights))

    return perplexity


def identity(loss):
    return loss


def with_batch_size(size):
    """Return a correct perplexity function that uses this batch size instead of the one that it receives."""
    return lambda model, sequences, batch_size: averaged(True, identity, math.exp)(model, sequences, size)


SIZE = 0.496  # GB of 124 million weights
TRUE_GB = {"sync": 1_000 * 14 * SIZE, "local": 20 * 14 * SIZE, "layup": 8 * 1_000 * SIZE}

MUTANTS = {
    "11.1": {
        "asynchronous methods send nothing": (TRUE_GB | {"layup": 0}, "not the same as not sending"),
        "parameters instead of bytes": ({name: gb / 4 for name, gb in TRUE_GB.items()}, "four bytes"),
        "traffic of one worker": ({name: gb / 8 for name, gb in TRUE_GB.items()}, "one worker"),
        "bytes": ({name: gb * 1e9 for name, gb in TRUE_GB.items()}, "1 GB = 10⁹ bytes"),
        "megabytes": ({name: gb * 1e3 for name, gb in TRUE_GB.items()}, "1 GB = 10⁹ bytes"),
        "gibibytes": ({name: gb * 1e9 / 2**30 for name, gb in TRUE_GB.items()}, "1 GB = 10⁹ bytes"),
        "another number of local steps": (TRUE_GB | {"local": TRUE_GB["sync"] / 20}, "'local'. It is too high"),
        "replies are not counted": (TRUE_GB | {"layup": TRUE_GB["layup"] / 2}, "answered"),
        "local steps do not matter": (TRUE_GB | {"local": TRUE_GB["sync"]}, "local steps"),
        "all-to-all instead of a ring": (TRUE_GB | {"sync": 1_000 * 8 * 7 * SIZE}, "in parts"),
        "one copy each": (TRUE_GB | {"sync": 1_000 * 8 * SIZE}, "one copy"),
    },
    "11.2": {
        "unrepaired": (averaged(weigh=False), "five equal batches"),
        "weighted mean of perplexities": (averaged(weigh=True), "five equal batches do not"),
        "the last batch counts like the others": (averaged(False, identity, math.exp), "single sequence"),
        "the loss": (averaged(True, identity), "loss itself"),
        "bits": (averaged(True, identity, lambda mean: 2**mean), "nats"),
        "the batch size is ignored": (with_batch_size(1_000), "50 sequences at once"),
        "a fixed batch size": (with_batch_size(8), "8 sequences at once with batch size 7"),
        "no return": (averaged(True, identity, lambda mean: None), "returns None"),
        "a pair": (averaged(True, identity, lambda mean: (mean, math.exp(mean))), "one number"),
        "a number": (8.0, "not a function"),
    },
    "11.3": {
        "compute time equals communication time": (4, "too much"),
        "a tenth of the computing": (35, "fewer"),
        "the links send one after the other": (250, "not the smallest"),
        "never": (10**9, "fewer"),
        "half a step": (31.5, "positive integer"),
    },
}
