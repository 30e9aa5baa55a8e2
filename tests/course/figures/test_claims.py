"""Claims are judged by runs that came after them, and by nothing else."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

import minilayup as lu
from minilayup import ArgumentError
from minilayup.course.figures import claims
from minilayup.course.figures.claims import Card, Claim, Register, interval, verdict

CLAIM = Claim("b", "a", times=1.2, condition="mine", seeds=3)


@pytest.fixture(scope="module")
def race() -> lu.Comparison:
    """One worker and two on a bowl, on the virtual clock."""
    return lu.compare(
        lu.tasks.quadratic(), {"a": lu.SGD(), "b": lu.Hogwild(2)}, samples=200, seeds=3, target=2.0, title="mine",
        batch_size=4, rule=lu.rules.SGD(lr=0.1), engine="virtual", trace=False, progress=False, evaluate_every=20,
    )  # fmt: skip


@pytest.mark.parametrize(
    "ratios, said",
    [
        ([2.0, 2.2, 1.9], "holds"),
        ([0.9, 1.1, 1.0], "does not hold"),
        ([1.0, 2.0, 1.5], "cannot be told"),
        ([9.0], "cannot be told"),
        ([2.0, 2.2, None], "cannot be told"),
        ([1.5, 1.5], "holds"),
    ],
)
def test_three_verdicts(ratios, said):
    assert verdict(ratios, 1.5) == said
    assert said.split()[-1] in str(Card(replace(CLAIM, times=1.5, seeds=len(ratios)), tuple(ratios)))


def test_an_interval_catches_the_true_ratio_95_times_of_100():
    random = np.random.default_rng(0)
    found = [interval(np.exp(random.normal(np.log(1.3), 0.2, 5)).tolist()) for _ in range(2000)]
    assert 0.935 < np.mean([low <= 1.3 <= high for _, low, high in found]) < 0.965  # three standard errors


def test_the_register_judges_what_was_written_down_before(race):
    register = Register()
    with pytest.raises(ArgumentError, match="not written down before"):
        register.judge(CLAIM, race)
    card = register.judge(register.write(CLAIM), race)
    times = [[run.to_target(2.0) for run in race.results[name]] for name in "ab"]
    assert card.ratios == tuple(a / b for a, b in zip(*times)) and card.verdict == "holds"
    assert 'role="img"' in card._repr_html_() and "1.2 or more" in card._repr_html_()
    assert register.judge(CLAIM, race) == card  # once more is no other claim
    for other in (replace(CLAIM, times=1.5), replace(CLAIM, metric="samples"), replace(CLAIM, seeds=[2, 3, 4])):
        with pytest.raises(ArgumentError, match="not written down before"):
            register.judge(other, race)
        with pytest.raises(ArgumentError, match="have been seen before"):
            register.write(other)
    register.write(replace(CLAIM, times=1.5, seeds=[3, 4]))


def test_a_comparison_has_to_be_the_claimed_one(race):
    register = Register()
    register.write(CLAIM)
    for other, words in (
        (replace(race, title="another"), "the claim is about 'mine'"),
        (replace(race, target=None), "give target="),
        (replace(race, target=1e9), "before it had begun"),
        (replace(race, results={**race.results, "b": race.results["b"][:2]}), r"not finished in the comparison: \[2\]"),
    ):
        with pytest.raises(ArgumentError, match=words):
            register.judge(CLAIM, other)
    unknown = register.write(replace(CLAIM, better="c"))
    with pytest.raises(ArgumentError, match="better='c' is not known"):
        register.judge(unknown, race)


def test_stored_runs_have_been_seen():
    for seeds in (1, [7, 8], [100]):
        with pytest.raises(ArgumentError, match="have been seen before"):
            Register().write(Claim("LayUp", "SyncSGD", 1.3, "IID, equal", seeds))
    register = Register()
    for changed in ({"better": "Layup"}, {"condition": "IID, one 5x slower"}):
        claim = register.write(replace(Claim("LayUp", "SyncSGD", 1.3, "IID, equal", [8]), **changed))
        with pytest.raises(ArgumentError, match="Did you mean"):
            register.judge(claim)


def test_both_methods_are_under_the_condition():
    register = Register()
    with pytest.raises(ArgumentError, match="nothing of LPPSGD is slow"):
        register.judge(register.write(Claim("LPPSGD", "SyncSGD", 2, "IID, one 4x slower", [8])))


@pytest.mark.parametrize(
    "changed, words",
    [
        ({"times": 0}, "times=0"),
        ({"metric": "minutes"}, "Allowed: 'seconds', 'samples'"),
        ({"than": "b"}, "compares two"),
        ({"seeds": [1, 1]}, "twice"),
        ({"seeds": []}, "empty"),
    ],
)
def test_what_is_no_claim(changed, words):
    with pytest.raises(ArgumentError, match=words):
        replace(CLAIM, **changed)


def test_the_figure_s_claims_name_stored_methods():
    from minilayup.course.figures.claim_card import PUBLISHED

    assert {name for said in PUBLISHED.values() for name in (said.better, said.than)} <= set(claims.methods())
