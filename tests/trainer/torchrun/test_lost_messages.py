"""No rank waits for a message that a lost rank will never send."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

import minilayup as lu
from minilayup.trainer import validation
from minilayup.trainer.torchrun.evaluation import RankClock, Status
from minilayup.trainer.torchrun.rank_state import assemble_rank


@pytest.fixture
def rank(monkeypatch):
    """Rank 1 of three in a run of 12 samples, with a mock in place of the network."""
    dry_run = MagicMock(wraps=validation.dry_run)
    monkeypatch.setattr(validation, "dry_run", dry_run)
    options = {"samples": 12, "batch_size": 1, "evaluate_every": 10, "engine": "virtual", "progress": False}
    lu.train(lu.tasks.quadratic(), lu.LayUp(3), **options)

    mesh = MagicMock(rank=1, ranks=3, leader=0, sequence=0, lost={2: "was killed"})
    assembly = assemble_rank(dry_run.call_args.args[0], 1, RankClock(), mesh)
    assembly.programs()
    assembly.run.transport.replica = assembly.run.replicas[1]
    return SimpleNamespace(run=assembly.run, evaluator=assembly.evaluator, mesh=mesh)


def test_rank_that_missed_the_last_progress_report_stops_asking_for_an_evaluation(rank):
    rank.run.add_remote_progress(2, samples=11, updates=11, batches=11)
    assert rank.evaluator.is_due
    # The leader has heard of a twelfth batch, so it postpones the evaluation to the end of the run.
    rank.mesh.agree.return_value = list(Status([0, 0, 12], 0.0, is_due=True, is_finished=False))
    rank.evaluator.on_pause()
    assert not rank.evaluator.is_due


def test_dropping_a_send_to_a_lost_rank_wakes_the_thread_that_waits_for_it(rank):
    rank.run.transport.send(2, layer=0, writer=1)
    assert sum(rank.run.transport.lost) == 1
    rank.mesh.changed.notify_all.assert_called()
