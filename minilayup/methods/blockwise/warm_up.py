"""The trial passes with which the blocks' threads prepare their GPUs before the clock starts."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from ...runtime.gpu.formats import autocasting, to_channels_last
from ...runtime.run import Run
from ...weights.hooks import remove_backward_hooks
from ...weights.replica import Replica
from .channel import hand_off
from .partition import ModuleRange
from .placement import copy_block
from .stage import PrecomputedModel, extract_model_input


class BlockWarmUp:
    """One micro-batch that passes through a copy of each block, as the threads warm up from the first to the last."""

    def __init__(self, run: Run, replica: Replica) -> None:
        self._run = run
        self._replica = replica
        self._receive: Callable[[], tuple[Any, Tensor]] = self._load_input

    def __call__(self, block: ModuleRange) -> None:
        run = self._run
        device = run.device(block.index)
        module = copy_block(self._replica.module, block, device)
        remove_backward_hooks(*module.modules(), *module.parameters())
        data, x = self._receive()
        with autocasting(device, run.plan.autocast):
            output = module(x.detach().requires_grad_(block.index > 0))
            if block.last:
                output = run.task.loss(PrecomputedModel(output), data)
        self._receive = self._load_input if block.last else hand_off(run, (data, output.detach()))

        remove_backward_hooks(output)
        output.backward(torch.zeros_like(output))

    def _load_input(self) -> tuple[Any, Tensor]:
        run = self._run
        data = run.plan.load_trial_batch(run.device(0))
        x = extract_model_input(run.task, data)
        return data, to_channels_last(x) if run.plan.channels_last else x
