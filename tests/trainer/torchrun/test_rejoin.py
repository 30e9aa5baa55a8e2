"""The state in which a lost rank restarts, checked without a network."""

import importlib
from functools import partial

import fault_task
import pytest
import torch

import minilayup as lu
from minilayup.gossip import EXCHANGES
from minilayup.methods import ADPSGD, GoSGD
from minilayup.trainer.torchrun.rank_state import Counts, save_rank_state, update_peer_counts
from minilayup.trainer.torchrun.rejoin import _load, rejoin_lost_ranks

METHODS = [*(lu.LayUp(4, exchange=name) for name in EXCHANGES), GoSGD(4), ADPSGD(4)]
OPTIMIZERS = [{"rule": lu.rules.AdamW()}, {"optimizer": partial(torch.optim.Adam, lr=0.01)}]
BATCHES = [5, 6, 7, 8]
LOST = [0, 2]


def send(runs, i, j):
    """Send rank i's first layer to rank j, which may be lost."""
    message = runs[i].transport.exchange.send(i, j, runs[i].replicas[i].layers[0])
    if message is not None and j in runs:
        runs[j].transport.exchange.receive(i, j, runs[j].replicas[j].layers[0], message)


def get_weights(runs, rank):
    return runs[rank].replicas[rank].flats[0]


@pytest.fixture
def lose_and_rejoin(monkeypatch):
    """Return a function that gives the runs of the survivors before a checkpoint, and of all ranks after it."""
    monkeypatch.setattr(
        importlib.import_module("minilayup.trainer.train"), "run_plan", lambda plan, *args, **kwargs: plan
    )

    def run(method, **options):
        torch.manual_seed(0)
        plan = lu.train(fault_task.task(16), method, samples=800, batch_size=8, **options)  # Layers without padding.
        runs = {rank: _load(plan, rank).run for rank in range(4)}
        for rank in runs:
            replica = runs[rank].replicas[rank]
            replica.buffers()[0].fill_(rank)
            replica.flats[0].add_(rank + 1)
            if replica.layers[0].steps is not None:
                replica.layers[0].steps.add_(rank + 1)
        for i, j in [(0, 1), (1, 3), (3, 2)]:
            send(runs, i, j)

        state = {"lost": dict.fromkeys(LOST, "failed"), "ranks": {}}
        survivors = {rank: run for rank, run in runs.items() if rank not in LOST}
        for rank, run in survivors.items():
            known = [Counts()] * 4
            for peer, batches in enumerate(BATCHES):
                # As in earlier releases, the survivors disagree about lost ranks and count their unfinished batches.
                done = batches - (peer in LOST and rank == 1)
                update_peer_counts(run, known, peer, Counts(done + (peer in LOST), 8 * done, done))
            state["ranks"][str(rank)] = save_rank_state(run, known, {})
        states = {rank: rejoin_lost_ranks(plan, state, rank)["ranks"][str(rank)] for rank in runs}
        return survivors, {rank: _load(plan, rank, states[rank]).run for rank in runs}

    return run


@pytest.mark.sampled
@pytest.mark.parametrize("method", METHODS, ids=str)
@pytest.mark.parametrize("options", OPTIMIZERS, ids=["rule", "optimizer"])
def test_lost_ranks_restart_from_the_averaged_model(lose_and_rejoin, method, options):
    before, after = lose_and_rejoin(method, **options)
    masses = {rank: run.transport.exchange.weight(0, rank) for rank, run in before.items()}
    mean = sum(mass * get_weights(before, rank) for rank, mass in masses.items()) / sum(masses.values())

    total_mass = 0
    for rank, run in after.items():
        torch.testing.assert_close(get_weights(after, rank), mean if rank in LOST else get_weights(before, rank))
        assert run.replicas[rank].buffers()[0].tolist() == [2 if rank in LOST else rank] * 16
        assert run.samples == 8 * run.budget.taken == 8 * sum(BATCHES)
        assert [replica.batches for replica in run.replicas] == BATCHES
        exchange = run.transport.exchange
        total_mass += exchange.weight(0, rank) + (exchange.waiting(rank, 0).mass if exchange.waits else 0)
    assert total_mass == 4
    for rank in LOST:
        assert after[rank].budget.index(0) == rank + 4 * BATCHES[rank]
        assert after[rank]._shard_positions[rank] == BATCHES[rank]


def test_cumulative_steps_are_neither_repeated_nor_undone(lose_and_rejoin):
    _, runs = lose_and_rejoin(lu.LayUp(4, exchange="cumulative"))
    expected = get_weights(runs, 1).clone()
    send(runs, 0, 1)
    assert torch.equal(get_weights(runs, 1), expected)

    for i, j in [(1, 0), (3, 0), (1, 3), (3, 1)]:
        send(runs, i, j)
    torch.testing.assert_close(get_weights(runs, 0), (get_weights(runs, 1) + get_weights(runs, 3)) / 2)
