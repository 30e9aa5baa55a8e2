"""A CLI entry point whose third training run never ends, for testing Ctrl-C."""

import itertools
from dataclasses import replace
from typing import Any

import torch
from torch import nn

import minilayup as lu
from minilayup.cli import app
from minilayup.experiments import trials
from minilayup.experiments.race import preview


def main(*arguments: str) -> None:
    train = trials.train
    runs = itertools.count(1)
    batches = itertools.count(1)

    def train_third_run_forever(task: lu.Task, method: lu.Method, **options: Any) -> lu.Result:
        if next(runs) != 3:
            return train(task, method, **options)

        def announcing_loss(module: nn.Module, batch: Any) -> torch.Tensor:
            if next(batches) == 20:
                print("third run started", flush=True)
            return task.loss(module, batch)

        return train(replace(task, loss=announcing_loss), method, **{**options, "samples": 10**9, "target": None})

    preview.TARGET = 0.3  # Keeps the first two runs short.
    trials.train = train_third_run_forever
    app(list(arguments))
