"""Tests that ``stationary.js`` matches the virtual clock and `minilayup.theory`."""

import math
import re
from functools import partial

import node
import pytest
import torch

import minilayup as lu
from minilayup import theory

pytestmark = pytest.mark.node


@pytest.mark.sampled
@pytest.mark.parametrize("eta, tau", [(0.3, 0), (0.2, 1), (0.1, 12)])
def test_runs_match_virtual_clock(eta, tau):
    """Each run is one coordinate of a quadratic task, whose training samples are the figure's noise."""
    updates = 40
    run = f"""(model => [
      model.recent.at(-1),
      livingModule.range({updates}).map(k => stationaryModule.noise(k + 1)),
      figure.advance(model, {updates}).recent.at(-1),
    ])(figure.start({{eta: {eta}, tau: {tau}}}))"""
    start, noise, end = (torch.tensor(values, dtype=torch.float64) for values in node.node("stationary", run))

    model = partial(lu.tasks.Quadratic, torch.eye(len(start), dtype=torch.float64), start, noise=1.0)
    result = lu.train(
        lu.Task(model, noise, noise[:1], lu.tasks.quadratic_loss),
        lu.PDASGD(1, 1, slack=tau - 1, weights="stashed") if tau else lu.SGD(),
        samples=updates,
        batch_size=1,
        lr=eta,
        shuffle=False,
        engine=lu.Virtual(forward=0.01, jitter=0),  # The queue fills before the first update.
        progress=False,
    )
    torch.testing.assert_close(result.model.theta.detach(), end, rtol=0, atol=1e-12)


def test_curves_and_answer_match_theory():
    settings = [{"eta": eta / 100, "tau": tau} for eta in range(2, 31) for tau in range(21)]
    curves = f"{settings}.map(s => [stationaryModule.sdeVariance(s), String(stationaryModule.exactVariance(s))])"
    variances, answer = node.node("stationary", f"[{curves}, figure.bet.outcome()]")
    for setting, (sde, exact) in zip(settings, variances, strict=True):
        eta, tau = setting.values()
        assert sde == pytest.approx(theory.sde_variance(eta, 1, 1, stale_noise=eta * math.sqrt(tau)))
        assert float(exact) == pytest.approx(theory.delayed_variance(eta, 1, 1, tau))
    assert answer == pytest.approx(theory.delayed_variance(0.1, 1, 1, 12) / theory.delayed_variance(0.1, 1, 1, 0))


def test_displayed_runs_are_representative():
    cases = [{"eta": 0.1, "tau": 12}, {"eta": 0.1, "tau": 0}, {"eta": 0.05, "tau": 12}, {"eta": 0.3, "tau": 3}]
    histories = node.node("stationary", f"{cases}.map(s => figure.advance(figure.start(s), figure.ends).variances)")
    for case, history in zip(cases, histories, strict=True):
        expected = theory.delayed_variance(case["eta"], 1, 1, case["tau"])
        assert sum(history[200:]) / len(history[200:]) == pytest.approx(expected, rel=0.1)


def test_extreme_settings_draw_valid_numbers():
    cases = [{"eta": eta, "tau": tau} for eta in (0.02, 0.3) for tau in (0, 20)]
    show = """settings => {
      const model = figure.advance(figure.start(settings), figure.ends);
      const view = {settings, guess: 4, bet: 4, told: true, narrow: true};
      return figure.draw(model, view) + figure.say(model, view);
    }"""
    outputs = node.node("stationary", f"{cases}.map({show})")
    assert not re.search(r"undefined|NaN|Infinity|\de\+", "".join(outputs))
    assert ["the runs diverge" in output for output in outputs] == [False, False, False, True]


def test_prediction_can_be_dragged_in_both_layouts():
    drag = "([y, narrow]) => figure.touch(null, {y, on: 'prediction'}, {narrow}).bet"
    guesses = node.node("stationary", f"[[185, false], [447, true], [0, false], [650, true]].map({drag})")
    assert guesses == [4, 4, 7, 1]


def describe(eta, tau):
    """Return the plot and the description at the end of a run."""
    model = f"figure.advance(figure.start({{eta: {eta}, tau: {tau}}}), figure.ends)"
    return node.node(
        "stationary", f"((m, view) => figure.draw(m, view) + figure.say(m, view))({model}, {{told: true}})"
    )


@pytest.mark.parametrize("eta", [0.1, 0.3])
def test_both_predictions_are_one_without_staleness(eta):
    assert re.findall(r": ([\d.]+)×<", describe(eta, 0)) == ["1.0", "1.0"]


def test_runs_that_have_not_settled_are_compared_with_the_theory_for_their_length():
    measured, expected = re.search(r"is ([\d.]+) times.*predicts ([\d.]+)×.* 94.4× only", describe(0.1, 15)).groups()
    assert float(measured) == pytest.approx(float(expected), rel=0.1)
    assert "still growing" not in describe(0.1, 12)
    limit = node.node("stationary", "stationaryModule.expectedVariances({eta: 0.1, tau: 15}, 20000).at(-1)")
    assert limit == pytest.approx(theory.delayed_variance(0.1, 1, 1, 15))
