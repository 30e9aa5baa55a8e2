"""The blocks of a run's one replica, with a queue from each to the next."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor

from ...budget import Batch
from ...data.batches import split
from ...errors import ArgumentError
from ...queues import Queue
from ...run import Run
from ...threads import Program
from .partition import cut
from .probe import examples
from .stage import Stage, input_of


class Line:
    """What the programs of blocks in a line have in common.

    Args:
        blocks: how many, each a program.
        places: batches that may wait before each block, so that a fast one does not run away; None: any number.
        parts: whether a batch may be cut into micro-batches; each is then passed on by itself.

    Attributes:
        outputs: what each block computes for the first training rows, as an example of its form.
    """

    def __init__(self, run: Run, blocks: int, places: int | None = 1, parts: bool = False) -> None:
        self._run = run
        self.blocks = cut(run.model, blocks, run.plan.layers)
        if run.plan.micro_batches > 1 and not parts:
            raise ArgumentError(f"micro_batches={run.plan.micro_batches}: blocks take each batch whole; leave it out")
        if run.device(0).type != "cpu":
            raise ArgumentError(
                "devices: a model in blocks is trained on the CPU, where each has a core of its own; leave devices out"
            )
        self.replica = run.replica()
        self.outputs = examples(run, self.blocks)
        self._up: list[Queue[tuple[Batch, Tensor]]] = [run.clock.queue() for _ in self.blocks]
        self._places: list[Queue[None]] = [run.clock.queue() for _ in self.blocks] if places else []
        for free in self._places:
            for _ in range(places or 0):
                free.put(None)

    def stage(self, k: int, **options: Any) -> Stage:
        """Block ``k`` for one batch at a time; options as for `Stage`."""
        return Stage(self._run, self.replica, self.blocks[k], **options)

    def inputs(self, k: int) -> Iterator[tuple[Batch, Tensor]]:
        """The batches that come to block ``k``, each with the block's input."""
        if k == 0:
            parts = self._run.plan.micro_batches
            for batch in self._run.batches(0):
                for part in split(batch.data, parts) if parts > 1 else [batch.data]:
                    yield replace(batch, data=part), input_of(self._run.task, part)
        else:
            for batch, x in self._up[k]:
                if self._places:
                    self._places[k].put(None)
                yield batch, x
        if k + 1 < len(self.blocks):
            self._up[k + 1].close()

    def waits(self, k: int) -> bool:
        """Whether an input is there for block ``k``."""
        return k == 0 or len(self._up[k]) > 0

    def pass_on(self, k: int, batch: Batch, output: Tensor) -> None:
        """Give what block ``k`` has computed to the next one, if there is one."""
        if k + 1 < len(self.blocks):
            if self._places:
                self._places[k + 1].get()
            self._up[k + 1].put((batch, output.detach()))

    def take_turns(self, k: int, backward: Callable[[Stage, Tensor], None], **options: Any) -> None:
        """Let block ``k`` take turns between forward and backward passes ("1F1B", Harlap, Narayanan et al. 2018, arXiv
        1806.03377), with as many batches under way as there are blocks from it to the end.

        Args:
            backward: called with a stage and its output, to back-propagate.
            options: as for `Stage`.
        """
        free = deque(self.stage(k, **options) for _ in range(len(self.blocks) - k))
        under_way: deque[tuple[Stage, Tensor]] = deque()

        def oldest() -> None:
            stage, output = under_way.popleft()
            backward(stage, output)
            free.append(stage)

        for batch, x in self.inputs(k):
            stage = free.popleft()
            output = stage.forward(batch, x)
            self.pass_on(k, batch, output)
            under_way.append((stage, output))
            if not free:
                oldest()
        while under_way:
            oldest()

    def programs(self, body: Callable[[int], None]) -> list[Program]:
        """One for each block, whose number its body is given."""
        return [Program(k, partial(body, k)) for k in range(len(self.blocks))]
