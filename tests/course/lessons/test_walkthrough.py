"""Tests that the lessons show the core's source and train with the student's code."""

import inspect
import re
from statistics import fmean

import pytest
import torch
from torch import nn

from minilayup import core, course
from minilayup.course import curves
from minilayup.course.lesson import LESSONS
from minilayup.display import plotting
from tests.course.lessons.lessons import read_cells

MAIN_EXERCISES = ["02.4", "04.4", "07.5", "09.5", "10.4"]


def test_listing_marks_only_new_code():
    listing = course.Listing(core.hogwild, since=core.sync_sgd)
    new = [line[1:].strip() for line in repr(listing).splitlines() if line.startswith("+")]
    assert new[0].startswith("def hogwild")
    assert [line.partition("(")[0] for line in new[1:]] == [
        "replica = run.replica",
        "view = run.view",
        "for batch in run.batches",
    ]
    assert listing._repr_html_().count("<ins") == 4
    assert "<ins" not in course.Listing(core.hogwild, core.Run.put)._repr_html_()


@pytest.mark.parametrize("id", [*MAIN_EXERCISES, "05.2", "07.4", "08.2", "09.4"])
def test_listing_follows_the_exercise_that_it_gives_away(id):
    order = list(read_cells(id[:2]))
    assert order.index(f"check-{id.replace('.', '-')}") < order.index("listing")


@pytest.mark.parametrize("number", LESSONS)
def test_results_precede_the_exercises_which_are_in_order(number):
    order = list(read_cells(number))
    exercises = [id for id in order if id.startswith("exercise-")]
    assert exercises == sorted(exercises)
    homework = order[order.index(exercises[0]) :]
    assert not [id for id in homework if id.startswith(("widget", "timeline", "hardware")) or id.endswith("figure")]


@pytest.mark.exhaustive
def test_whole_model_gossip_keeps_up_with_layup_and_no_exchange_does_not():
    cells, namespace = read_cells("09"), {}
    exec(f"{cells['setup']}\n{cells['scratch']}", namespace)
    score = {name: fmean(scores[-8:]) for name, (_, scores) in namespace["curves"].items()}
    assert score["whole-model gossip"] == pytest.approx(score["LayUp"], abs=0.05)
    assert score["no exchange"] < score["LayUp"] - 0.08


def test_lines_that_lesson_09_compares_are_in_the_source():
    rows = [line.split("|") for line in read_cells("09")["listing-notes"].splitlines() if line.startswith("|")][2:]
    assert len(rows) == 4
    for row in rows:
        for cell, method in zip(row[1:], (core.sync_sgd, core.layup)):
            assert all(code in inspect.getsource(method) for code in re.findall("`(.*?)`", cell))


def test_overview_uses_the_tuned_learning_rates():
    rates = re.findall(r"\(lu\.(\w+)\(.*\), ([\d.]+)\)", read_cells("00")["overview"])
    assert {name: float(rate) for name, rate in rates} == course.stored("lesson00")["rates"]


def test_only_the_answer_that_passed_last_is_raced(capsys):
    lesson = course.open("04")
    assert not lesson.has_passed("04.1", ...)
    assert "Make its check pass" in capsys.readouterr().out
    answer = next(n for n in range(1, 20) if lesson.grade("04.1", n).passed)
    assert lesson.has_passed("04.1", answer)
    assert not lesson.has_passed("04.1", answer + 1)


def test_every_function_gets_the_same_weights_and_batches():
    def train(model: nn.Module, batches):
        return core.train(model, course.small_task().loss, batches, core.hogwild, lr=0.1)

    (seconds, first), (_, second) = (curves.measure_curve(train, batches=20) for _ in range(2))
    assert first == second
    assert first[-1] > first[0]
    assert seconds == sorted(seconds)


@pytest.mark.ci_cases("04.4", "07.5", "10.4")
@pytest.mark.slow
@pytest.mark.parametrize("id", MAIN_EXERCISES)
def test_race_trains_with_the_reference_solution(id, monkeypatch):
    monkeypatch.setattr(curves.measure_curve, "__defaults__", (120,))
    cells, shown, namespace = read_cells(id[:2]), [], {}
    exec(cells["setup"], namespace)
    namespace |= {"display": shown.append, "task": course.small_task()}
    exec(namespace["lesson"].solution(id), namespace)
    if id[:2] in ("04", "07", "09"):
        exec(cells["library"], namespace)
    exec(cells[f"check-{id.replace('.', '-')}"], namespace)
    exec(cells[f"race-{id.replace('.', '-')}"], namespace)

    (chart,) = shown
    if id == "10.4":
        assert "take 43 ms" in chart.caption
    else:
        assert chart.caption.startswith("yours")
        scores = [int(score) for score in re.findall(r"(\d+)%", chart.caption)]
        if id == "09.5":
            without_gossip = scores.pop()
            assert without_gossip < min(scores) - 15
        assert min(scores) > 40


@pytest.mark.exhaustive
def test_lesson_10_loses_accuracy_without_gossip(capsys, monkeypatch):
    monkeypatch.delenv("MINILAYUP_FAST", raising=False)
    cells = read_cells("10")
    exec(f"{cells['setup']}\n{cells['hardware-core']}", {})
    with_gossip, without = map(int, re.findall(r"(\d+)%", capsys.readouterr().out))
    assert with_gossip > max(70, without + 5)


def test_crossed_exchange_swaps_unless_it_is_halved(capsys):
    cells = read_cells("08")
    exec(f"{cells['setup']}\n{cells['crossed']}", {})
    assert re.findall("become (.*)", capsys.readouterr().out) == ["1.0 and 0.0", "0.5 and 0.5"]


def test_views_have_their_own_version_counters_unless_they_use_detach():
    """Check what lessons 04 and 07 say about autograd."""
    cells, namespace = read_cells("07"), {}
    namespace["task"] = course.small_task()
    hook_without_data = cells["scratch"].replace("parameter.data.add_(", "with torch.no_grad(): parameter.add_(")
    assert hook_without_data != cells["scratch"]
    exec(f"{cells['setup']}\n{hook_without_data}", namespace)

    def update_between_passes(mine, theirs):
        loss = (mine**2).sum()
        with torch.no_grad():
            theirs.add_(1)
        loss.backward()

    shared = torch.ones(1)
    update_between_passes(nn.Parameter(shared.data), nn.Parameter(shared.data))
    with pytest.raises(RuntimeError, match="inplace operation"):
        update_between_passes(nn.Parameter(shared.detach()), nn.Parameter(shared.detach()))


def test_more_than_five_curves_have_distinct_styles():
    assert "curve 6: 60%" in repr(curves.Curves({f"curve {k}": ([0, 1], [0, k / 10]) for k in range(7)}))
    assert len({str(plotting.get_line_style(k)) for k in range(25)}) == 25
