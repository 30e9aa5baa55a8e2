"""Ranks pause together for an evaluation, whose callback can stop them and whose failure never blocks them."""

import math
from unittest import mock

import pytest
import rank_recipes
import torch
from ranks import TIMEOUT, check_agreement, outcome

import minilayup as lu
from minilayup.methods import DDP, SGP, DiLoCo, LocalSGD
from minilayup.trainer.torchrun.evaluation import RankEvaluator
from minilayup.weights.snapshot import Snapshot

slow = pytest.mark.slow


def test_training_loss_is_the_mean_over_batches_and_not_over_ranks():
    def make_report(loss, batches):
        return {"snapshot": vars(Snapshot(32, 4, 1.0, loss, [], [], [])), "batches": batches}

    leader = mock.MagicMock()
    with mock.patch("minilayup.trainer.torchrun.evaluation.asdict"):
        RankEvaluator._evaluate_on_leader(leader, [make_report(1.0, 3), make_report(5.0, 1), make_report(math.nan, 0)])
    assert leader.evaluate.call_args.args[0].loss == (1 + 1 + 1 + 5) / 4


@slow
def test_callback_runs_on_the_leader_and_stops_all_ranks_after_the_round():
    leader, other = lu.launch(rank_recipes.stop_at_third_point, 2, [lu.SyncSGD(2), LocalSGD(2, steps=4), lu.LayUp(2)])
    for report, other_report in zip(leader, other):
        assert sorted(set(report.pop("seen"))) == report["evaluated"]
        assert other_report.pop("seen") == []
        torch.testing.assert_close(report, other_report, rtol=0, atol=0)

    sync_sgd, local_sgd, layup = leader
    assert sync_sgd["evaluated"] == [0, 48, 96]
    assert local_sgd["evaluated"] == [0, 48, 96, 128]
    assert layup["samples"] <= layup["evaluated"][2] + 2 * 2 * 8  # A rank may take a batch before it halts.


@slow
def test_held_target_stops_all_ranks_under_a_moving_straggler():
    leader, other = lu.launch(rank_recipes.hold_target_with_moving_straggler, 2, [lu.SyncSGD(2), lu.LayUp(2)])
    assert leader[0]["evaluated"] == [0, 48, 96]
    for report, other_report in zip(leader, other):
        assert report["samples"] == other_report["samples"]
        assert 3 <= len(report["evaluated"]) <= 4  # Batches in flight may add a final evaluation.
        assert report["slowed"] == [0]
        assert math.isnan(report["worker0"])


@slow
def test_recipes_match_the_virtual_clock_across_checkpoints(tmp_path):
    whole_model = {"max_grad_norm": 0.5, "autocast": "float16"}
    per_layer = {"max_layer_grad_norm": 0.5, "autocast": "float16"}
    cases = [
        (lu.SyncSGD(2), {}, whole_model),
        (DiLoCo(2, steps=4), {"sparse": True}, per_layer),
        (SGP(2), {}, {"max_layer_grad_norm": 0.5}),
        (DDP(2), {}, whole_model),
        (lu.LayUp(2), {"sparse": True, "dropout": 0.2}, per_layer),
    ]
    leader, other = lu.launch(rank_recipes.use_recipes, 2, cases, tmp_path / "ranks.pt")
    initial = rank_recipes.make_task().model().state_dict()
    for (report, is_traced_once, is_shared), (other_report, _, is_shared_on_other) in zip(leader, other):
        torch.testing.assert_close(report, other_report, rtol=0, atol=0)
        assert is_traced_once
        assert is_shared
        assert is_shared_on_other
        assert torch.equal(report["weights"]["base.weight"], initial["base.weight"])
        torch.testing.assert_close(report["weights"]["head.0.bias"], initial["head.0.bias"])

    expected = [report for report, *_ in rank_recipes.use_recipes(cases[:3], tmp_path / "virtual.pt", "virtual")]
    assert expected[0]["overflows"] > 0
    torch.testing.assert_close(leader[0][0], expected[0])
    for (report, *_), virtual in zip(leader, [*expected, expected[0]]):
        for key in ("weights", "overflows", "evaluated"):
            torch.testing.assert_close(report[key], virtual[key])


@pytest.mark.ci_cases("LayUp()")
@slow
@pytest.mark.parametrize("method", [lu.SyncSGD(2), lu.LayUp(2)], ids=str)
def test_slow_evaluation_is_neither_training_time_nor_a_timeout(method):
    patience = 2
    assert max(lu.launch(rank_recipes.evaluate_slowly, 2, method, patience)) < 3.5 * patience


@slow
@pytest.mark.parametrize("fault", ["kill", pytest.param("exception", marks=slow), pytest.param("freeze", marks=slow)])
def test_next_rank_completes_the_evaluation_of_a_lost_leader(fault):
    silence = 3 if fault == "freeze" else TIMEOUT
    leader, *survivors = outcome(3, "average", evaluation_fault=fault, evaluate_every=80, silence=silence)
    assert leader["code"] != 0
    result = check_agreement(survivors)
    assert result["leader"] == 1
    assert list(result["lost"]) == ["0"]
    assert len(result["scores"]) >= 3


@slow
def test_synchronous_ranks_report_an_exception_in_the_callback():
    leader, other = outcome(2, "sync-sgd", evaluation_fault="exception", evaluate_every=80)
    assert leader["error"] == "KeyError"
    assert "rank 0 failed with KeyError" in other["message"]
