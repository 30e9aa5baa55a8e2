"""One rank's part of a run on GPUs, as torchrun starts it; prints what came of it as JSON."""

import json
import os
import sys

import torch
from gpus import LEARNING, RANKED, small_task, weights

import minilayup as lu
from minilayup.runtime.gpu.streams import is_gpu


def main(name, where):
    """Train by a method of `RANKED`, or in a loop of one's own."""
    if name == "lu.layup":
        return own_loop(where)
    run = lu.train(small_task(), RANKED[name], engine=lu.Torchrun(), devices=where, **LEARNING)
    say(run.model, samples=run.samples, score=run.score, merges=run.merges, weights=weights(run).tolist())


def own_loop(where):
    """`lu.layup` around a loop on this rank's GPU."""
    rank, task = int(os.environ["RANK"]), small_task()
    device = torch.device(where[rank % len(where)])
    model, rows = task.model().to(device), task.train.on(device)
    with lu.layup(model, lu.rules.SGD(0.05), probability=1.0):
        for step in range(40):
            task.loss(model, rows.batch(torch.arange(16) + 16 * (step % 30))).backward()
    numbers = [value.double().flatten().cpu() for value in model.state_dict().values()]
    say(model, weights=torch.cat(numbers).tolist(), loss=float(task.loss(model, rows.batch(torch.arange(512)))))


def say(model, **what):
    there = is_gpu(next(model.parameters()).device)
    sys.stdout.write(json.dumps({"rank": int(os.environ["RANK"]), "on a GPU": there, **what}) + "\n")
