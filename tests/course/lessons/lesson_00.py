"""Test data for lesson 00: the wrong answers that its checks must recognize."""

import itertools

import minilayup as lu

seeds = itertools.count()
task = lu.tasks.fashion_mnist("mlp")
settings = {"samples": 640, "batch_size": 32, "progress": False}

MUTANTS = {
    "00.1": {
        "all workers run at the straggler's speed": (25, "no worker waits"),
        "a straggler contributes nothing": (87.5, "not gone"),
        "asynchronous training loses no throughput": (100, "itself does less"),
        "all workers slow down equally": (60.0, "each of the others"),
        "the sum is not divided": (725, "total without a straggler"),
        "a fraction instead of a percentage": (0.90625, "100 times"),
    },
    "00.2": {
        "real threads": (lambda: lu.train(task, lu.Hogwild(3), slow={0: 4.0}, **settings), "real threads"),
        "another seed each time": (
            lambda: lu.train(task, lu.Hogwild(3), slow={0: 4.0}, seed=next(seeds), engine="virtual", **settings),
            "seed",
        ),
        "the wrong worker": (
            lambda: lu.train(task, lu.Hogwild(3), slow={1: 4.0}, engine="virtual", **settings),
            "only straggler",
        ),
        "two stragglers": (
            lambda: lu.train(task, lu.Hogwild(3), slow={0: 4.0, 1: 4.0, 2: 1.0}, engine="virtual", **settings),
            "only straggler",
        ),
        "the result of the call": (lu.train(task, lu.Hogwild(3), engine="virtual", **settings), "result of a run"),
        "a synchronous method": (
            lambda: lu.train(task, lu.SyncSGD(3), slow={0: 4.0}, engine="virtual", **settings),
            "SyncSGD",
        ),
    },
    "00.3": {
        "few workers": ((4, 10), "fraction of the cluster"),
        "exactly 95%": ((18, 10), "95.0% if asynchronous"),
        "just below 95%": ((18, 10.1), "94.99% if asynchronous"),
        "exactly 20%": ((20, 5), "slower"),
        "part of a worker": ((20.5, 6), "whole number"),
        "hardly slower": ((100, 4), "slower"),
        "swapped values": ((6, 20), "fraction of the cluster"),
    },
}
