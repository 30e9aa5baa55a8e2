"""Tests that ``claim_sweep.js`` agrees with the claims table and the virtual clock."""

import re

import node
import pytest

import minilayup as lu
from minilayup.course.resources import stored
from minilayup.experiments.paper.claims import CLAIMS
from minilayup.experiments.paper.ratios import REACHED, Ratio

ROWS = {row["key"]: row for row in stored("claims")["simulated"]["rows"]}


@pytest.mark.node
def test_claimed_speedups_and_verdicts_match_the_library():
    judge_all = """Object.keys(data).flatMap(claim => Object.keys(data[claim]).flatMap(condition => {
      const {claimed, sweep} = figure.start({claim, condition}, data);
      return sweep.map(row => [claim, row, claimed, claim_sweepModule.verdict(row, claimed)]);
    }))"""
    keys = {"pd_asgd": "delayed-device", "layup_sync": "synchronous", "layup_efficient": "efficient"}
    judged = node.node("claim_sweep", judge_all)
    assert {verdict for *_, verdict in judged} == {"reached", "not reached in this setting", "inconclusive"}
    for claim, row, claimed, verdict in judged:
        assert claimed == CLAIMS[keys[claim]].up_to
        ratio = Ratio(*row["interval"], "≥" in row["ratio"], "≤" in row["ratio"], row["sets"])
        assert (verdict == "reached") == (REACHED in ratio.judge(claimed))
        assert (verdict == "not reached in this setting") == ratio.is_below(claimed)


@pytest.mark.node
@pytest.mark.parametrize("workers, slowdown", [(4, 4), (6, 16)])
def test_bound_matches_virtual_clock(workers, slowdown):
    seconds = 2 * 3 * slowdown  # Two batches of the straggler.
    options = {"batch_size": 1, "slow": {0: float(slowdown)}, "evaluate_every": 10**9, "progress": False, "lr": 0.01}

    def count_batches(method):
        run = lu.train(lu.tasks.quadratic(), method, seconds=seconds, engine=lu.Virtual(jitter=0), **options)
        return sum(event.layer == 0 and event.end <= seconds + 1e-6 for event in run.trace.events("backward"))

    gain = count_batches(lu.Hogwild(workers)) / count_batches(lu.SyncSGD(workers))
    assert node.node("claim_sweep", f"claim_sweepModule.bound({workers}, {slowdown})") == pytest.approx(gain)


@pytest.mark.node
def test_every_setting_draws_and_the_answer_is_hidden_at_first():
    draw_all = """Object.keys(data).flatMap(claim => Object.keys(figure.controls[1].options).flatMap(condition =>
      [false, true].map(narrow => {
        const settings = {claim, condition}, model = figure.start(settings, data);
        const view = {settings, data, narrow, guess: 10, bet: 10, told: true};
        figure.advance(model, figure.ends);
        return figure.draw(model, view) + figure.say(model, view);
      })))"""
    drawings, preview = node.node("claim_sweep", f"[{draw_all}, still(figure, data)]")
    assert not re.search("undefined|NaN|null|false|does not hold", " ".join(drawings))
    assert ROWS["pd_asgd_16x"]["ratio"] in drawings[0]
    assert ROWS["pd_asgd_16x"]["ratio"] not in preview
