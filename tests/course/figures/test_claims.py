"""Tests of claim registration, confidence intervals and verdicts."""

from dataclasses import replace

import numpy as np
import pytest

import minilayup as lu
from minilayup import ArgumentError, course
from minilayup.course.figures.claims import Card, Claim, Register, interval, verdict
from minilayup.course.figures.verdict import VERDICT_TEXT

CLAIM = Claim("b", "a", times=1.2, condition="mine", seeds=3)


@pytest.fixture(scope="module")
def comparison() -> lu.Comparison:
    """Compare one worker with two on a quadratic, on the virtual clock."""
    return lu.compare(
        lu.tasks.quadratic(),
        {"a": lu.SGD(), "b": lu.Hogwild(2)},
        samples=200,
        seeds=3,
        target=2.0,
        title="mine",
        batch_size=4,
        rule=lu.rules.SGD(lr=0.1),
        engine="virtual",
        trace=False,
        progress=False,
        evaluate_every=20,
    )


@pytest.mark.parametrize(
    "ratios, expected",
    [
        ([2.0, 2.2, 1.9], "holds"),
        ([0.9, 1.1, 1.0], "does not hold"),
        ([1.0, 2.0, 1.5], "cannot be told"),
        ([9.0], "cannot be told"),
        ([2.0, 2.2, None], "cannot be told"),
        ([1.5, 1.5], "holds"),
    ],
)
def test_verdict_follows_confidence_interval(ratios, expected):
    assert verdict(ratios, 1.5) == expected
    card = Card(replace(CLAIM, times=1.5, seeds=len(ratios)), tuple(ratios))
    assert str(card).endswith(f"Verdict: {VERDICT_TEXT[expected]}.")


@pytest.mark.parametrize(
    "ratios, phrase", [((0.9, 1.0, 0.95), "not reached in this setting"), ((None, None, None), "missed the target")]
)
def test_card_is_an_image_and_refutes_nothing(ratios, phrase):
    page = Card(CLAIM, ratios)._repr_html_()
    assert '<img src="data:image/png' in page
    assert "<svg" not in page
    assert phrase in page
    assert "does not hold" not in page


def test_interval_has_95_percent_coverage():
    rng = np.random.default_rng(0)
    intervals = [interval(np.exp(rng.normal(np.log(1.3), 0.2, 5)).tolist()) for _ in range(2000)]
    assert 0.935 < np.mean([low <= 1.3 <= high for _, low, high in intervals]) < 0.965  # Three standard errors.


def test_register_judges_only_preregistered_claims(comparison):
    register = Register()
    with pytest.raises(ArgumentError, match="not registered"):
        register.judge(CLAIM, comparison)
    card = register.judge(register.write(CLAIM), comparison)
    times = [[run.to_target(2.0) for run in comparison.results[name]] for name in "ab"]
    assert card.ratios == tuple(a / b for a, b in zip(*times))
    assert card.verdict == "holds"
    assert "at least 1.2 times" in str(card)
    assert register.judge(CLAIM, comparison) == card  # The same claim may be judged again.

    for other in (replace(CLAIM, times=1.5), replace(CLAIM, metric="samples"), replace(CLAIM, seeds=[2, 3, 4])):
        with pytest.raises(ArgumentError, match="not registered"):
            register.judge(other, comparison)
        with pytest.raises(ArgumentError, match=r"seeds .*2 .*seen"):
            register.write(other)
    register.write(replace(CLAIM, times=1.5, seeds=[3, 4]))


def test_registering_and_judging_can_be_repeated(comparison):
    register = Register()
    assert register.judge(register.write(CLAIM), comparison) == register.judge(register.write(CLAIM), comparison)
    assert register.claims == [CLAIM]


def test_judging_a_comparison_reveals_all_its_methods(comparison):
    register = Register()
    register.judge(register.write(CLAIM), replace(comparison, results={**comparison.results, "c": []}))
    with pytest.raises(ArgumentError, match="seen"):
        register.write(replace(CLAIM, better="c"))


def test_comparison_must_match_claim(comparison):
    register = Register()
    register.write(CLAIM)
    for other, pattern in (
        (replace(comparison, title="another"), r"condition='mine'.*title='another'"),
        (replace(comparison, target=None), "target="),
        (replace(comparison, target=1e9), "too early to be timed"),
        (replace(comparison, results={**comparison.results, "b": comparison.results["b"][:2]}), r"seeds \[2\]"),
    ):
        with pytest.raises(ArgumentError, match=pattern):
            register.judge(CLAIM, other)
    unknown = register.write(replace(CLAIM, better="c"))
    with pytest.raises(ArgumentError, match="better='c'"):
        register.judge(unknown, comparison)


def test_stored_seeds_and_unknown_names_are_rejected():
    for seeds in (1, [7, 8], [100]):
        with pytest.raises(ArgumentError, match=r"seeds (0|7|100) .*seen"):
            Register().write(Claim("LayUp", "SyncSGD", 1.3, "IID, equal", seeds))
    register = Register()
    for changed in ({"better": "Layup"}, {"condition": "IID, one 5x slower"}):
        claim = register.write(replace(Claim("LayUp", "SyncSGD", 1.3, "IID, equal", [200]), **changed))
        with pytest.raises(ArgumentError, match="Did you mean"):
            register.judge(claim)


def test_condition_must_slow_both_methods():
    register = Register()
    with pytest.raises(ArgumentError, match=r"condition='IID, one 4x slower'.*LPPSGD"):
        register.judge(register.write(Claim("LPPSGD", "SyncSGD", 2, "IID, one 4x slower", [8])))


@pytest.mark.parametrize(
    "changed, pattern",
    [
        ({"times": 0}, "times=0"),
        ({"metric": "minutes"}, r"metric='minutes'.*'seconds', 'samples'"),
        ({"than": "b"}, r"than=.*'b'"),
        ({"seeds": [1, 1]}, r"seeds=\(1, 1\)"),
        ({"seeds": []}, "empty"),
    ],
)
def test_invalid_claim_is_rejected(changed, pattern):
    with pytest.raises(ArgumentError, match=pattern):
        replace(CLAIM, **changed)


def test_exercise_compares_each_outcome_with_its_key(monkeypatch):
    keys = ("reached", "not reached")
    ratios = {"IID, one 10x slower": (8.0, 8.2, 8.4), "IID, equal": (1.0, 1.1, 1.2)}
    monkeypatch.setattr("minilayup.course.lessons.lesson_99.measure", lambda claim: ratios[claim.condition])
    pair = [Claim("LayUp", "SyncSGD", 3, condition, range(20, 23)) for condition in ratios]
    lesson = course.open("99")
    assert lesson.grade("99.2", dict(zip(keys, pair))).passed
    assert "opposite" in lesson.grade("99.2", dict(zip(keys, reversed(pair)))).hint
