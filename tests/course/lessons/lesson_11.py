"""What lesson 11 shows, and the mistakes that its checks must tell apart."""

import math

import torch

import minilayup as lu


def of(data, *keys):
    """The scores of some methods, seed by seed."""
    return zip(*(data["scores"][data["keys"].index(key)] for key in keys))


def bytes_buy_perplexity(data):
    """Whatever talks, but for DiLoCo, beats no exchange with every seed, and synchronous SGD, which puts most, all."""
    talking = [key for key in data["keys"] if key not in ("diloco20", "alone")]
    return all(max(own) < alone and min(own) == own[0] for *own, alone in of(data, *talking, "alone"))


def the_first_bytes_buy_most(data):
    """A fifth of synchronous SGD's bytes goes more than half of the way, with every seed."""
    put = {key: sum(own) for key, own in zip(data["keys"], data["MB"])}
    fifth = abs(put["local5"] / put["sync"] - 0.2) < 0.01
    return fifth and all(
        alone - local > 0.5 * (alone - sync) for alone, local, sync in of(data, "alone", "local5", "sync")
    )


def a_twentieth_is_enough(data):
    """It goes more than three quarters of the way from no exchange to synchronous SGD."""
    mean = dict(zip(data["keys"], data["means"]))
    return mean["alone"] - mean["local20"] > 0.75 * (mean["alone"] - mean["sync"]) > 0


GPT, CNN, EARLY = (
    f"BytesAndPerplexity trained='{trained} batches each' tested='mean model'"
    for trained in ("GPT, 200", "CNN, 200", "CNN, 40")
)

FINDINGS = [
    (GPT, bytes_buy_perplexity),
    (GPT, the_first_bytes_buy_most),
    (GPT, lambda data: not a_twentieth_is_enough(data)),
    (CNN, a_twentieth_is_enough),
    (EARLY, lambda data: not a_twentieth_is_enough(data)),
]


def averaged(weigh, exp=math.exp, last=lambda mean: mean):
    """A perplexity that takes ``exp`` of each batch's loss and ``last`` of their mean."""

    def perplexity(model, rows, batch_size):
        batches = rows.split(batch_size)
        with torch.no_grad():
            found = [exp(lu.tasks.language_model_loss(model, batch).item()) for batch in batches]
        weights = [len(batch) if weigh else 1 for batch in batches]
        return last(sum(w * value for w, value in zip(weights, found)) / sum(weights))

    return perplexity


def same(loss):
    return loss


SIZE = 0.496  # GB of 124 million weights
TRUE_GB = {"sync": 1_000 * 14 * SIZE, "local": 20 * 14 * SIZE, "layup": 8 * 1_000 * SIZE}

MUTANTS = {
    "11.1": {
        "who does not wait sends nothing": (TRUE_GB | {"layup": 0}, "not the same as not sending"),
        "weights for bytes": ({name: gb / 4 for name, gb in TRUE_GB.items()}, "four bytes"),
        "one worker's": ({name: gb / 8 for name, gb in TRUE_GB.items()}, "one worker"),
        "a push has no answer": (TRUE_GB | {"layup": TRUE_GB["layup"] / 2}, "answered"),
        "local steps do not matter": (TRUE_GB | {"local": TRUE_GB["sync"]}, "steps alone"),
        "everybody to everybody": (TRUE_GB | {"sync": 1_000 * 8 * 7 * SIZE}, "in parts"),
        "one copy each": (TRUE_GB | {"sync": 1_000 * 8 * SIZE}, "one copy"),
    },
    "11.2": {
        "as it stands": (averaged(weigh=False), "accuracies"),
        "rows are weighed, exps are averaged": (averaged(weigh=True), "mean of the exps"),
        "the last batch counts like the others": (averaged(False, same, math.exp), "single row"),
        "the loss": (averaged(True, same), "loss itself"),
        "bits": (averaged(True, same, lambda mean: 2**mean), "nats"),
        "a number": (8.0, "no function"),
    },
    "11.3": {
        "as many steps as the wire takes": (4, "too much"),
        "a tenth of the computing": (35, "fewer"),
        "the links send one after the other": (250, "at once"),
        "never": (10**9, "fewer"),
        "half a step": (31.5, "whole number"),
    },
}
