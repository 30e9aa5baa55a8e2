"""The leader combines the snapshots of all ranks."""

from types import SimpleNamespace

import torch

from minilayup.memory import Memory
from minilayup.runtime.multinode.gather import DistributedEvaluator
from minilayup.runtime.multinode.serialization import pack
from minilayup.runtime.multinode.sockets import Frame, FrameType
from minilayup.runtime.results.snapshot import Snapshot


def test_evaluation_does_not_wait_for_a_rank_that_skipped_it_or_is_lost():
    mesh = SimpleNamespace(rank=0, leader=0, live_ranks=[0, 1], on={})
    run = SimpleNamespace(memory=Memory(), writers=2, identical=False)
    evaluator = DistributedEvaluator(run, every=100, on_the_fly=True, mesh=mesh)
    evaluated = []
    evaluator.evaluate = lambda snapshot: evaluated.append([int(layer) for (layer,) in snapshot.layers])

    def add_snapshot(rank, index):
        layer = torch.tensor([10.0 * rank + index])
        snapshot = Snapshot(
            samples=100 * index, updates=index, seconds=0.0, loss=0.0, layers=[[layer]], buffers=[[]], weights=[[1.0]]
        )
        if rank == 0:
            evaluator.keep(snapshot)
        else:
            frame = Frame(FrameType.SNAPSHOT, data=pack({"index": index, "snapshot": vars(snapshot)}))
            mesh.on[FrameType.SNAPSHOT](rank, frame)
        evaluator.merge(at_end=False)

    for rank, index in [(0, 0), (1, 0), (0, 1), (0, 2)]:
        add_snapshot(rank, index)
    assert evaluated == [[0, 10]]

    add_snapshot(rank=1, index=2)  # Rank 1 skips index 1.
    assert evaluated == [[0, 10], [1, 10], [2, 12]]

    add_snapshot(rank=0, index=3)
    mesh.live_ranks = [0]
    add_snapshot(rank=0, index=4)
    evaluator.merge(at_end=True)
    assert evaluated[3:] == [[3], [4]]
