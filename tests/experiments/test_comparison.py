"""Tests for the verdicts, tables, plots and files of a `Comparison`."""

import csv
import json
import math
import re
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

import minilayup as lu
from minilayup.display.table import Table
from minilayup.experiments.race.report import curves
from tests.experiments.helpers import METHODS, compare, runs_with_scores, runs_with_times, toy_task

COLUMNS = ["method", "threads", "s to 80%", "samples/virtual s", "final accuracy"]
ROWS = [["SGD", "1", "12.3 ± 4.5", "1,234", "82.1% ± 0.3"], ["PD-ASGD 1F:1B", "2", "never", "99", "7.0% ± 0.3"]]


def find_numbers(text: str) -> list[float]:
    return [float(number) for number in re.findall(r"\d+(?:\.\d+)?", text)]


def find_misses(text: str) -> dict[str, tuple[int, int]]:
    """Return the missed and the total runs of each method that is said to have missed its target."""
    found = re.findall(r"(\S+) missed .*?(\d+) of (\d+)", text)
    return {name: (int(missed), int(total)) for name, missed, total in found}


def test_verdicts_separate_significant_differences_from_noise() -> None:
    rising = [[0, 0.1, score] for score in (0.8, 0.81, 0.79, 0.8)]
    comparison = lu.Comparison(
        "four seeds",
        {
            "quick": runs_with_scores(*rising, seconds=1.0),
            "slow": runs_with_scores(*rising, seconds=10.0),
            "similar": runs_with_scores(*([0, 0.1, score] for score in (0.83, 0.77, 0.79, 0.8)), seconds=1.0),
            "late": runs_with_scores(*([0, 0.1, score] for score in (0.8, 0.2, 0.8, 0.8))),
        },
        target=0.5,
    )
    verdicts = comparison.verdicts()
    assert set(verdicts) == {"quick", "slow", "similar"}  # "late" misses the target with one seed.
    assert verdicts["slow"].startswith("slower, p ")
    assert {verdicts["quick"], verdicts["similar"]} & {"fastest"}
    assert [verdict for verdict in verdicts.values() if verdict.startswith("unclear, p ")]
    comparison.target = None
    assert comparison.verdicts()["late"].startswith("unclear")
    assert lu.Comparison("one seed", {"a": runs_with_scores([0.5]), "b": runs_with_scores([0.6])}).verdicts() == {}


@pytest.mark.parametrize(("metric", "best"), [("accuracy", "high"), ("loss", "low")])
def test_best_final_score_depends_on_the_metric(metric: str, best: str) -> None:
    runs = {"low": runs_with_scores([0.2], [0.21]), "high": runs_with_scores([0.8], [0.82])}
    results = {name: [replace(run, metric=metric) for run in each] for name, each in runs.items()}
    assert next(iter(lu.Comparison("two seeds", results).rank())) == best


@pytest.mark.slow
def test_table_has_one_row_per_method_and_explains_caveats() -> None:
    comparison = compare(METHODS, target=0.99)
    table = comparison.table()
    assert table.columns == [
        "method",
        "threads",
        "lr",
        "virtual s to 99%",
        "samples to 99%",
        "against the best",
        "final accuracy",
        "samples/virtual s",
        "waiting",
        "staleness",
        "max",
        "drift",
        "MB put",
    ]
    assert [row[0] for row in table.rows] == [str(method) for method in METHODS]
    assert all(len(row) == len(table.columns) for row in table.rows)
    assert all(row[3:5] == ["never"] * 2 for row in table.rows)
    text = str(table)
    assert any(all(fact in note for fact in ("standard deviation", "2 seeds", "virtual s")) for note in table.notes)
    assert "differ in updates per sample" in text  # Because of SyncSGD.
    (note,) = [note for note in table.notes if "number of threads" in note]
    assert [str(method) for method in METHODS if re.search(rf"\b{re.escape(str(method))}", note)] == ["SGD()"]
    assert find_numbers(note) == [2, 1]  # The usual number of threads, and that of SGD.
    lines = text.splitlines()
    assert len({len(line) for line in lines[2:9]}) == 1  # The columns are aligned.
    assert "One seed; times in virtual s." in str(compare([lu.SGD()], seeds=1).table())
    assert "not traced" in str(compare([lu.SGD()], seeds=1, trace=False).table())


def test_table_counts_the_runs_that_reached_the_target() -> None:
    both = runs_with_scores([0, 0.1, 0.5], [0, 0.1, 0.9])
    row = lu.Comparison("two seeds", {"m": both}, target=0.66).table().rows[0]
    assert row[3:5] == ["3.40 (1 of 2)", "170 (1 of 2)"]
    row = lu.Comparison("two seeds", {"m": both}, target=0.34).table().rows[0]
    assert row[4] == "145 ± 21"
    assert row[6] == "70.0% ± 28.3"
    with_divergence = lu.Comparison("three seeds", {"m": both}, target=0.34, diverged={"m": ["seed 2: far"]}).table()
    assert with_divergence.rows[0][4] == "145 ± 21 (2 of 3)"


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("early", "cell", "phrase"),
    [
        ([[0.1, 0.6, 0.7], [0.1, 0.4, 0.6]], "≤ 125", "reached 50% accuracy in ≤ 2.50 virtual s"),
        ([[0.5, 0.6, 0.7], [0.1, 0.4, 0.6]], "≤ 75", "before training in 1 of 2 runs"),
        ([[0.5, 0.6, 0.7], [0.6, 0.6, 0.7]], "before training", "before training in 2 of 2 runs"),
    ],
)
def test_unresolved_time_gives_a_bound_and_no_ratio(early, cell: str, phrase: str, order: int) -> None:
    late = runs_with_scores([0.1, 0.2, 0.6], [0.1, 0.3, 0.6])
    results = [("early", runs_with_scores(*early)), ("late", late), ("also late", late)][::order]
    comparison = lu.Comparison("title", dict(results), target=0.5)
    assert comparison.reached("early", "samples") == cell
    assert comparison.verdicts() == {}
    (sentence,) = [line for line in repr(comparison).splitlines() if "its final" in line and line.startswith("early")]
    assert phrase in sentence
    assert "times" not in sentence
    assert ("times as fast" in repr(comparison)) == (order == -1)  # The two other methods have a ratio.
    assert "upper bound" in str(comparison.table())
    assert {row["method"] for row in comparison.rows() if row["is_upper_bound"]} == {"early"}

    sweep = lu.Sweep("sweep", {"only": comparison})
    assert [name for name, _, mean in sweep.table().rows if mean == "–"] == ["early"]
    assert sweep.summary()["early"]["only"]["has_upper_bound"]
    markers = [line.get_marker() for line in sweep.plot().axes[0].lines if len(line.get_xdata())]
    assert markers.count("<") == cell.count("≤")


@pytest.mark.parametrize(
    ("metric", "target", "text"),
    [
        ("accuracy", 0.975, "97.5%"),
        ("accuracy", 0.07, "7%"),
        ("accuracy", 0.99999, "99.999%"),
        ("loss", 1.2345678, "1.2345678"),
    ],
)
def test_target_is_printed_exactly(metric: str, target: float, text: str) -> None:
    (run,) = runs_with_scores([0.0, 0.01])
    assert lu.Comparison("title", {"m": [replace(run, metric=metric)]}, target).format_target() == text


def test_curve_over_time_ends_with_the_slowest_seed_at_the_final_score() -> None:
    runs = runs_with_scores([0.1, 0.5, 0.7], seconds=1.0) + runs_with_scores([0.1, 0.3, 0.9], seconds=4.0)
    grid, mean, low, high = lu.Comparison("title", {"m": runs}).mean_curve("m", "seconds")
    assert (grid[-1], mean[-1], low[-1], high[-1]) == pytest.approx((8.0, 0.8, 0.7, 0.9))


def test_curve_shows_the_early_evaluations() -> None:
    comparison = compare([lu.SGD()], samples=640, seeds=1, target=0.9, evaluate_every=None)
    grid, mean, _, _ = comparison.mean_curve("SGD()")
    assert (list(grid), list(mean)) == comparison.first_run.curve()


def test_comparison_in_which_every_run_diverged_shows_the_errors() -> None:
    comparison = lu.Comparison("title", {"m": []}, target=5.0, diverged={"m": ["seed 0: the loss is nan"]})
    assert "the loss is nan" in repr(comparison)
    assert "the loss is nan" in comparison._repr_html_()
    for show in (comparison.plot, lambda: curves(comparison)):
        with pytest.raises(lu.Diverged, match="the loss is nan"):
            show()


def test_table_reports_that_no_run_finished() -> None:
    assert "no run finished" in str(lu.Comparison("t", {"SGD()": []}).table())


class TextCollector(HTMLParser):
    def __init__(self, page: str) -> None:
        super().__init__()
        self.tags: list[str] = []
        self.texts: list[str] = []
        self.feed(page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)

    def handle_data(self, data: str) -> None:
        self.texts.append(data.strip())


def test_html_is_escaped() -> None:
    markup = "<script>alert('1 & 2')</script>"
    page = Table(markup, [markup, markup], [[markup, markup]], [markup])._repr_html_()
    parsed = TextCollector(page)
    assert "script" not in parsed.tags
    assert parsed.texts.count(markup) == 6
    comparison = compare({markup: lu.SGD()}, toy_task(name=markup), seeds=1)
    assert "script" not in TextCollector(comparison.table()._repr_html_()).tags


@pytest.mark.slow
def test_plot_gives_each_method_a_distinct_style() -> None:
    from matplotlib import pyplot as plt

    plt.switch_backend("Agg")
    axes = compare({str(k): lu.SGD() for k in range(12)}, seeds=1).plot("seconds")
    assert (axes.get_xlabel(), axes.get_ylabel()) == ("time (virtual s)", "test accuracy of the averaged model")
    assert [text.get_text() for text in axes.get_legend().get_texts()] == [str(k) for k in range(12)]
    styles = {(line.get_marker(), str(line.get_linestyle()), line.get_color()) for line in axes.lines}
    assert len(styles) == 12
    plt.close("all")


@pytest.mark.slow
def test_json_and_csv_contain_every_run(tmp_path: Path) -> None:
    comparison = compare(METHODS, target=0.2)
    saved = json.loads(comparison.to_json(tmp_path / "all.json").read_text("utf-8"), parse_constant=pytest.fail)
    assert set(saved["results"]) == {str(method) for method in METHODS}
    assert saved["target"] == 0.2
    with comparison.to_csv(tmp_path / "runs.csv").open(newline="", encoding="utf-8") as file:
        rows = list(csv.DictReader(file))
    assert [(row["method"], row["seed"]) for row in rows] == [(str(m), str(s)) for m in METHODS for s in range(2)]
    run = comparison.results["LayUp()"][1]
    assert float(rows[-1]["accuracy"]) == run.score
    assert float(rows[-1]["seconds"]) == run.seconds
    assert float(rows[-1]["seconds_to_target"] or math.inf) == run.to_target(0.2)


@pytest.mark.parametrize("width", [120, 80, 40, 20])
def test_table_fits_the_terminal(width: int) -> None:
    brief = ["method", "s to 80%", "final accuracy", "threads"]
    table = Table("five methods", COLUMNS, ROWS, ["A sentence that is longer than a narrow terminal."], brief)
    text = table.fitted(width)
    assert max(map(len, text.splitlines())) <= width
    assert "PD-ASGD 1F:1B" in text
    assert ("12.3 ± 4.5" in text) == (width > 20)
    assert "1,234" not in text
    assert "1,234" in str(table)
    assert "1,234" in table._repr_html_()


@pytest.mark.parametrize(
    ("times", "is_conclusive", "measure", "misses", "numbers"),
    [
        # The numbers are the ratio, its interval and, for an inconclusive result, the seeds that would decide it.
        ([2.0, 2.0, 2.0], True, "as fast", {}, [2.0, 2.0, 2.0]),
        ([8.0, 9.0, 10.0], True, "as fast", {}, [0.45, 0.34, 0.59]),
        ([2.0, 4.0, 8.0], False, "as fast", {}, [1.0, 0.18, 5.59, 58]),
        ([2.0], False, "as fast", {}, [2.0, 10]),
        ([3.96, 4.0, 4.04], False, "as fast", {}, [1.0, 0.98, 1.03, 2]),
        ([2.0, 2.0, math.inf], False, "throughput", {"<b>": (1, 3)}, [1.17, 0.12, 11.76, 102]),
        ([math.inf] * 3, True, "throughput", {"<b>": (3, 3)}, [0.4, 0.4, 0.4]),
    ],
)
def test_display_starts_with_each_ratio_to_the_first_method(times, is_conclusive, measure, misses, numbers) -> None:
    runs = [runs_with_times(time)[0] if time < 100 else runs_with_scores([0.0, 0.1])[0] for time in times]
    runs = [replace(run, settings={**run.settings, "seed": seed}) for seed, run in enumerate(runs)]
    comparison = lu.Comparison("title", {"a": runs_with_times(4.0, 4.0, 4.0), "<b>": runs}, target=0.5)
    baseline, sentence, *_ = repr(comparison).splitlines()
    assert re.match(r"a .*baseline.*100\.0% ± 0\.0", baseline)
    assert sentence.startswith("<b> ")
    assert ("inconclusive" not in sentence) == is_conclusive
    assert measure in sentence
    assert find_misses(sentence) == misses
    assert find_numbers(re.sub(r"[\d.]+%( ± [\d.]+)?|\d+ of \d+", "", sentence)) == numbers
    assert ("sufficed" in sentence) == (not is_conclusive and numbers[-1] <= len(times))
    assert comparison._repr_html_().startswith(f"<p>{baseline}</p><p>&lt;b&gt; ")


def test_verdict_names_a_baseline_that_missed_the_target() -> None:
    missed = [
        replace(run, settings={**run.settings, "seed": seed})
        for seed, run in enumerate(2 * runs_with_scores([0.0, 0.1]))
    ]
    comparison = lu.Comparison("title", {"a": missed, "b": runs_with_times(4.0, 4.0)}, target=0.5)
    baseline, sentence, *_ = repr(comparison).splitlines()
    assert re.match(r"a .*baseline.*missed.* 2 of 2", baseline)
    assert find_misses(sentence) == {"a": (2, 2)}
    assert re.match(r"b .*2\.50 .*throughput", sentence)


def test_erratic_method_does_not_widen_the_interval_of_a_steady_lead() -> None:
    def describe(rival):
        times = {"DDP": (0.94, 0.97, 0.68, 0.94), "LayUp": (0.52, 0.56, 0.43, 0.59), "rival": rival}
        times |= {"a": (0.95, 1.0, 0.7, 0.99), "b": (1.0, 1.1, 0.8, 1.1)}
        return str(lu.Comparison("title", {name: runs_with_times(*each) for name, each in times.items()}, target=0.5))

    logs = np.log([(0.94, 0.97, 0.68, 0.94), (0.52, 0.56, 0.43, 0.59)])
    low, high = np.exp(stats.ttest_rel(*logs).confidence_interval(1 - 0.05 / 10))
    for rival in (1.2, 1.3, 0.9, 1.3), (0.4, 3.0, 0.5, 2.0):
        (sentence,) = [line for line in describe(rival).splitlines() if line.startswith("LayUp") and "DDP" in line]
        assert {1.68, round(low, 2), round(high, 2)} <= set(find_numbers(sentence))
        assert "inconclusive" not in sentence


@pytest.mark.parametrize(
    ("baseline", "verdict", "sentence"),
    [
        ((44, 50, 83), "unclear", "LayUp against DDP is inconclusive"),  # Without the correction, p is 0.02.
        ((44, 60, 83), "slower", "LayUp is 1.70 times"),
    ],
)
def test_sentences_and_table_follow_from_one_test(baseline, verdict, sentence) -> None:
    times = {"DDP": baseline, "PD-ASGD": (105, 160, 230), "LayUp": (24, 35, 53)}
    comparison = lu.Comparison("title", {name: runs_with_times(*each) for name, each in times.items()}, target=0.5)
    assert comparison.verdicts()["DDP"].startswith(verdict)
    assert comparison.verdicts()["DDP"] in str(comparison.table())
    assert sentence in str(comparison)
    assert sentence in comparison._repr_html_()
    comparison.diverged["LayUp"] = ["seed 3: far"]
    (line,) = [line for line in str(comparison).splitlines() if line.startswith("LayUp") and "DDP" in line]
    assert find_misses(line) == {"LayUp": (1, 4)}
    assert re.search("inconclusive.*diverged", line)


@pytest.mark.parametrize(("hold", "lost"), [(1, "2 of 3"), (2, "1 of 3")])
def test_verdict_names_the_metric_and_the_runs_that_lost_the_target_again(hold, lost) -> None:
    curves = {"a": [[20, 12, 7, 6, 5, 5]] * 3, "b": [[20, 12, 7, 9, 7, 6], [20, 12, 7, 7, 7, 11], [20, 12, 7, 6, 5, 5]]}
    results = {name: [replace(run, metric="loss") for run in runs_with_scores(*each)] for name, each in curves.items()}
    steady, fallen, *notes = repr(lu.Comparison("title", results, target=8.0, hold=hold)).splitlines()
    assert "lost" not in steady
    assert "as fast to a loss of 8 (" in fallen
    assert re.search(f"lost .*{lost}", fallen)
    assert "first reached the target" in notes[-1]


def test_cell_keeps_a_mean_on_one_line_with_its_deviation() -> None:
    assert ">12.3&nbsp;±&nbsp;4.5<" in Table("title", COLUMNS, ROWS)._repr_html_()


def test_display_without_a_target_compares_throughput_and_states_the_step_time() -> None:
    engine = lu.Virtual(forward=0.002, backward=0.004, jitter=0)
    text = str(compare([lu.SGD(), lu.LayUp(2)], engine=engine))
    assert "LayUp() has 2.00 times the throughput of SGD()" in text
    assert len(re.findall(r"cpu.*Virtual.*step.*0\.006 virtual s", text)) == 1
    assert str(lu.Comparison("empty", {"a": []})).startswith("a has no finished run")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "differs"),
    [(lu.LayUp(4), False), (lu.LocalSGD(4, steps=3), False), (lu.BackupSGD(4, backup=0), False), (lu.Hogwild(4), True)],
)
def test_note_on_updates_counts_them_per_replica(method, differs) -> None:
    assert ("learn less" in str(compare([lu.DDP(4), method], seeds=1).table())) == differs


@pytest.mark.parametrize(
    ("rival", "labels"),
    [
        ([[0.1, 0.6, 0.7]] * 2, ["not ranked", "upper bound"]),
        ([[0.1, 0.2, 0.3]] * 2, ["not ranked", "runs that missed the target"]),
        ([[0.1, 0.2, 0.9]], ["not ranked"]),
        ([[0.1, 0.2, 0.5]] * 2, ["fastest, or not significantly slower", "significantly slower, or some runs missed"]),
    ],
    ids=["bound", "ranked by final score", "one seed", "ranked by time"],
)
def test_sweep_shows_only_verdicts_on_measured_times(rival, labels) -> None:
    results = {"timed": runs_with_scores(*[[0.1, 0.4, 0.6]] * len(rival)), "rival": runs_with_scores(*rival)}
    sweep = lu.Sweep("sweep", {"only": lu.Comparison("title", results, target=0.5)})
    assert [text.get_text() for text in sweep.plot().legends[0].texts] == labels
    assert [name for name, cell, _ in sweep.table().rows if "*" in cell] == ["timed"] * ("not ranked" not in labels)
