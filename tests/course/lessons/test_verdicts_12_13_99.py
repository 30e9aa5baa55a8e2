"""Right answers that the checks of lessons 12, 13 and 99 must accept, and verdicts close to a limit."""

import math
import re
from dataclasses import replace
from itertools import product

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from scipy import stats

from minilayup import ArgumentError, Hogwild, course
from minilayup.course.figures.claims import Claim, Register
from tests.course.lessons.lesson_12 import buggy_learn
from tests.course.lessons.lesson_13 import flatten, iterate, through_backward, through_dot
from tests.course.lessons.lesson_99 import SHOWN
from tests.course.lessons.lessons import exercise_text, read_cells


def get_exercise(id):
    return course.open(id[:2]).exercises[id]


def list_variants(id):
    exercise = get_exercise(id)
    choices = product(*((asked.own, *asked.others) for asked in exercise.asked.values()))
    return [exercise.with_numbers(dict(zip(exercise.asked, values))) for values in choices]


# -- Lesson 12 ---------------------------------------------------------------------------------------------------------
def test_bubble_may_have_two_decimals_but_not_be_off_by_one():
    for variant in list_variants("12.1"):
        stages, parts = variant.asks.values()
        assert variant.grade(round((stages - 1) / (parts + stages - 1), 2)).passed
        for idle, total in set(product((-1, 0, 1), repeat=2)) - {(0, 0)}:
            assert not variant.grade((stages - 1 + idle) / (parts + stages - 1 + total)).passed


@pytest.mark.parametrize("answer", [0.12, 0.13, torch.tensor(0.12)])
def test_bubble_at_the_tolerance_passes(answer):
    assert get_exercise("12.1").with_numbers({"blocks": 2, "parts": 7}).grade(answer).passed


def learn_by_hand_in_float64(stages, feedback, x, y):
    for stage, layer in zip(stages, feedback):
        output = stage(x)
        x = output.detach()
        weight = layer.weight.detach().double()
        error = ((x.double() @ weight).softmax(1) - F.one_hot(y, layer.in_features)) / len(y)
        layer.weight.grad = (x.double().T @ error).float()
        output.backward((error @ weight.T).float())
    F.cross_entropy(stages[-1](x), y).backward()


@pytest.mark.parametrize("answer", [learn_by_hand_in_float64, buggy_learn(on_input=lambda x: x.data.requires_grad_())])
def test_block_learning_passes_in_any_style(answer):
    verdict = get_exercise("12.2").grade(answer)
    assert verdict.passed, str(verdict)


@pytest.mark.slow
def test_design_verdict_states_a_default_number_of_threads():
    assert get_exercise("12.3").grade((Hogwild(2), 1e9)).yours.startswith("Hogwild() with 2 threads")


# -- Lesson 13 ---------------------------------------------------------------------------------------------------------
def normalize_and_detach(vector):
    return (vector / vector.norm()).detach()


def through_grad_outputs(gradient, parameters, vector):
    """Multiply correctly even by an attached vector, because autograd does not differentiate ``grad_outputs``."""
    return flatten(torch.autograd.grad(gradient, parameters, vector, create_graph=True))


def through_functional_jvp(gradient, parameters, vector):
    def multiply(other):
        return through_grad_outputs(gradient, parameters, other)

    return torch.autograd.functional.jvp(multiply, torch.zeros_like(vector), vector)[1]


def through_vmap(gradient, parameters, vector):
    def multiply(row):
        return flatten(torch.autograd.grad(gradient, parameters, row, retain_graph=True))

    hessian = torch.func.vmap(multiply)(torch.eye(len(vector)))
    return torch.func.grad(lambda point: point @ hessian @ point / 2)(vector)


def through_batched_gradients(gradient, parameters, vector):
    rows = torch.autograd.grad(gradient, parameters, vector[None], create_graph=True, is_grads_batched=True)
    return flatten(rows).detach()


@pytest.mark.parametrize(
    "answer",
    [
        iterate(through_dot, normalize_and_detach),
        iterate(through_dot, normalize_and_detach, recompute=True),
        iterate(through_backward, normalize_and_detach),
        iterate(through_grad_outputs, iterations=300),
        iterate(through_functional_jvp),
        iterate(through_vmap),
        iterate(through_batched_gradients),
    ],
)
def test_products_may_have_a_graph_that_is_not_differentiated(answer):
    verdict = get_exercise("13.2").grade(answer)
    assert verdict.passed, str(verdict)


def test_rejections_do_not_print_a_number_within_the_tolerance():
    for id, answer, pattern, target in (
        ("13.3", 0.06196, r"floor is ([\d.]+)", 0.03),
        ("13.4", 0.0952, r": ([\d.]+) times the drift", 1),
    ):
        verdict = get_exercise(id).grade(answer)
        assert not verdict.passed
        assert float(re.search(pattern, verdict.yours)[1]) > 1.02001 * target


# -- Lesson 99 ---------------------------------------------------------------------------------------------------------
def test_rejected_seed_counts_print_two_different_numbers():
    for variant, seeds in product(list_variants("99.1"), range(2, 70)):
        assert len(set(re.findall(r"\d\.\d+", variant.grade(seeds).yours))) == 2


@pytest.mark.parametrize(
    "changed, is_fresh",
    [
        ({"seeds": range(200, 203)}, True),
        ({"seeds": range(13, 16)}, True),
        ({"better": "Hogwild!"}, True),
        ({"condition": "skewed, one 4x slower"}, True),
        ({"condition": "IID, equal", "seeds": range(20, 23)}, True),
        ({"condition": "IID, equal", "seeds": range(73_164, 73_167)}, True),
        ({}, False),
        ({"metric": "samples"}, False),
        ({"better": "SyncSGD", "than": "LayUp"}, False),
        ({"seeds": range(12, 15)}, False),
        ({"better": "Hogwild!", "seeds": range(7, 10)}, False),
        ({"better": "Hogwild!", "seeds": range(101, 104)}, False),
        ({"condition": "IID, equal", "seeds": range(73_098, 73_101)}, False),
        ({"condition": "IID, equal", "seeds": range(73_163, 73_166)}, False),
    ],
)
def test_register_and_check_agree_on_fresh_seeds(changed, is_fresh, monkeypatch):
    claim = replace(SHOWN, times=2, **changed)
    other = replace(claim, condition="IID, one 10x slower", seeds=range(200, 203))

    def measure(replication):
        return (8.0, 8.2, 8.4) if replication.condition == other.condition else (1.0, 1.1, 1.2)

    monkeypatch.setattr("minilayup.course.lessons.lesson_99.measure", measure)
    monkeypatch.setattr("minilayup.course.figures.claims.measure", measure)
    assert ("fresh seeds" not in get_exercise("99.2").grade({"reached": other, "not reached": claim}).hint) == is_fresh

    after_lesson = Register()
    after_lesson.judge(after_lesson.write(SHOWN))
    for register in (Register(), after_lesson):
        if is_fresh:
            register.write(claim)
        else:
            with pytest.raises(ArgumentError, match="seen"):
                register.write(claim)


@pytest.mark.parametrize("count", [3, 5])
def test_lesson_can_register_its_own_claim(count):
    Register().write(replace(SHOWN, seeds=range(8, 8 + count)))


def test_lesson_labels_and_excludes_the_seeds_that_it_plots():
    runs = course.open("99").results()["fresh"]["no_straggler"]
    seeds = range(runs["first_seed"], runs["first_seed"] + runs["seeds"])
    assert f"seeds={seeds}" in read_cells("99")["fresh"]
    assert f"{seeds[0]} to {seeds[-1]}" in exercise_text("99.2")
    with pytest.raises(ArgumentError, match=", ".join(map(str, seeds))):
        Register().write(Claim("LayUp", "SyncSGD", 1.32, "IID, equal", seeds))


def test_inconclusive_runs_print_the_threshold_inside_the_interval(monkeypatch):
    monkeypatch.setattr("minilayup.course.lessons.lesson_99.measure", lambda claim: (2.999, 3.0, 3.001))
    claim = replace(SHOWN, times=3, seeds=range(200, 203))
    verdict = get_exercise("99.2").grade({"reached": claim, "not reached": replace(claim, condition="IID, equal")})
    low, high = re.search(r"([\d.]+) to ([\d.]+)", verdict.hint).groups()
    assert float(low) < 3 < float(high)


OWN_RUNS = {"holds": (9.0, 9.1, 9.2), "does not hold": (1.0, 1.1, 1.2), "cannot be told": (1.0, 3.0, 9.0)}


@pytest.mark.parametrize(
    "times, own_verdict, passes",
    [  # With one 4x slower worker, the practice runs give 3.86, with an interval from about 3.1 to 4.8.
        (2, "holds", True),
        (2, "cannot be told", True),
        (3.6, "holds", True),
        (3.6, "cannot be told", False),
        (3.6, "does not hold", False),
        (4.2, "holds", False),
        (6, "holds", False),
    ],
)
def test_practice_runs_overrule_the_luck_of_the_seeds(times, own_verdict, passes, monkeypatch):
    claim = Claim("PD-ASGD 1F:3B", "SyncSGD", times, "IID, one 4x slower", np.arange(230, 233))
    other = replace(claim, condition="IID, equal")
    runs = {claim: OWN_RUNS[own_verdict], other: OWN_RUNS["does not hold"]}
    monkeypatch.setattr("minilayup.course.lessons.lesson_99.measure", runs.get)
    assert get_exercise("99.2").grade({"reached": claim, "not reached": other}).passed == passes


@pytest.mark.parametrize("metric, passes", [("seconds", True), ("samples", False)])
def test_practice_runs_are_converted_to_the_metric(metric, passes, monkeypatch):
    def measure(claim):
        throughput = 3.25 if claim.metric == "seconds" and "slower" in claim.condition else 1
        return tuple(throughput * ratio for ratio in (0.5, 1.0, 2.0))

    monkeypatch.setattr("minilayup.course.lessons.lesson_99.measure", measure)
    claim = Claim("LayUp", "SyncSGD", 2, "IID, one 4x slower", range(200, 203), metric)
    answer = {"reached": claim, "not reached": replace(claim, condition="IID, equal")}
    assert get_exercise("99.2").grade(answer).passed == passes


@pytest.mark.parametrize("ratios", [(None, None, None), (None, 9.0, 9.0), (9.0, 9.0, 9.0)])
def test_method_that_misses_the_target_gives_no_verdict(ratios, monkeypatch):
    monkeypatch.setattr("minilayup.course.lessons.lesson_99.measure", lambda claim: ratios)
    claim = Claim("GoSGD", "SyncSGD", 2, "skewed, one 4x slower", range(200, 203))
    answer = {"reached": claim, "not reached": replace(claim, condition="IID, equal")}
    assert "misses the target" in get_exercise("99.2").grade(answer).hint


@pytest.mark.slow
@pytest.mark.exhaustive
def test_true_claim_that_its_own_runs_confirm_passes():
    claim = Claim("PD-ASGD 1F:3B", "SyncSGD", 2, "IID, one 4x slower", range(210, 214))
    other = replace(claim, condition="IID, equal", seeds=range(220, 224))
    assert get_exercise("99.2").grade({"reached": claim, "not reached": other}).passed


@pytest.mark.parametrize("seeds", [np.arange(230, 233), list(np.arange(230, 233)), torch.arange(230, 233)])
def test_arrays_are_seeds(seeds):
    assert replace(SHOWN, seeds=seeds) == replace(SHOWN, seeds=range(230, 233))


def t_test(level, *looks):
    """Return a one-sided t-test that is repeated after each of the given numbers of seeds."""
    quantiles = {count: stats.t.ppf(1 - level, count - 1) for count in looks}

    def answer(ratio, times):
        logs = np.log([ratio(seed) / times for seed in range(20)])
        return any(logs[:n].mean() >= t * logs[:n].std(ddof=1) / math.sqrt(n) for n, t in quantiles.items())

    return answer


@pytest.mark.parametrize(
    "answer, passes",
    [  # The comments give the true false positive rate and power, from 600,000 experiments.
        (t_test(0.05, 20), True),  # 5.0%, 100%
        (t_test(0.05, 8), True),  # 5.0%, 95.3%
        (t_test(0.025, 10), True),  # 2.5%, 95.7%
        (t_test(0.025, 10, 15, 20), True),  # 5.0%, 100%
        (t_test(0.025, 9), False),  # 2.5%, 93.0%
        (t_test(0.025, *range(12, 21)), False),  # 5.8%, 100%
    ],
)
def test_significance_test_is_judged_by_its_true_error_rates(answer, passes):
    assert get_exercise("99.3").grade(answer).passed == passes
