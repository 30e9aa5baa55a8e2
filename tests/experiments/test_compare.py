"""Methods side by side: the same start, rates from one grid, honest words about noise, and files that go on."""

import csv
import json
import math
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from html.parser import HTMLParser
from pathlib import Path

import matplotlib
import numpy as np
import pytest
import torch
from scipy import stats

import minilayup as lu
from minilayup.errors import ArgumentError, DataError
from minilayup.experiments import trials
from minilayup.experiments.compare import along, best_rate
from minilayup.experiments.parallel import as_they_end
from minilayup.experiments.significance import against_best
from minilayup.experiments.trials import Trial, run_all
from minilayup.models import mlp
from minilayup.runtime.results.table import Table

matplotlib.use("Agg")
METHODS = [lu.SGD(), lu.SyncSGD(2), lu.Hogwild(2), lu.PDASGD(1, 1), lu.LayUp(2)]
BOWL = lu.tasks.quadratic(eigenvalues=(1.0,))  # a task that a cache can keep


def task(name: str = "toy") -> lu.Task:
    random = torch.Generator().manual_seed(0)
    x, y = torch.randn(64, 4, generator=random), torch.arange(64) % 3
    model = partial(mlp, width=4, hidden=1, inputs=4, classes=3)
    return lu.Task(model, (x, y), (x, y), lu.tasks.classification_loss, lu.tasks.classification_accuracy, name)


def compare(methods, given: lu.Task | None = None, **options) -> lu.Comparison:
    defaults = {"engine": "virtual", "samples": 96, "batch_size": 8, "seeds": 2, "progress": False}
    if "rates" not in options:
        defaults["rule"] = lu.rules.SGD()
    return lu.compare(given or task(), methods, **{**defaults, **options})


def runs(*curves: list[float], seconds: float = 2.0) -> list[lu.Result]:
    """Results whose curves are known, seeds 0, 1, …: 100 samples and so many seconds between points."""
    one = compare([lu.SGD()], seeds=1).results["SGD()"][0]
    return [
        replace(
            one,
            points=[lu.Point(100 * k, 10 * k, seconds * k, 0.0, s, s, 0.0, (0.0,)) for k, s in enumerate(curve)],
            settings={**one.settings, "seed": seed},
        )
        for seed, curve in enumerate(curves)
    ]


# -- one comparison ----------------------------------------------------------------------------------------------------
def test_all_methods_start_from_the_same_weights() -> None:
    comparison = compare(METHODS, rule=lu.rules.SGD(lr=0.0))  # nobody moves: the end is the start
    assert list(comparison.results) == [str(method) for method in METHODS]
    for seed in range(2):
        ends = [torch.cat([p.flatten() for p in own[seed].model.parameters()]) for own in comparison.results.values()]
        assert all(torch.equal(end, ends[0]) for end in ends)
        assert len({own[seed].points[0].score for own in comparison.results.values()}) == 1
    first, second = ([p for p in run.model.parameters()] for run in comparison.results["SGD()"])
    assert not all(torch.equal(a, b) for a, b in zip(first, second, strict=True))


def test_names_rules_and_seeds() -> None:
    rules = {"a": lu.rules.SGD(lr=0.1), "b": lu.rules.SGD(lr=0.2)}
    comparison = compare({"a": lu.SGD(), "b": lu.SGD()}, rule=rules, seeds=[3, 5])
    assert [run.settings["lr"] for run in comparison.results["b"]] == [0.2, 0.2]
    assert [run.settings["seed"] for run in comparison.results["a"]] == [3, 5]


def test_slow_applies_where_there_is_such_a_worker() -> None:
    comparison = compare([lu.SGD(), lu.LayUp(2)], slow={1: 4.0}, seeds=1)
    assert comparison.results["SGD()"][0].settings["slow"] == {}
    assert comparison.results["LayUp()"][0].settings["slow"] == {"1": 4.0}
    assert "slowed: {1: 4.0}" in comparison.title
    assert "Nothing of them was slowed: SGD()." in comparison.table().notes


# -- learning rates ----------------------------------------------------------------------------------------------------
def test_no_device_is_for_nobody() -> None:
    comparison = compare([lu.SGD(), lu.SyncSGD(2)], devices=["cpu", "cpu"], seeds=1)
    places = {name: runs[0].settings["devices"] for name, runs in comparison.results.items()}
    assert places == {"SGD()": ["cpu"], "SyncSGD()": ["cpu", "cpu"]}
    with pytest.raises(ArgumentError, match="cannot be used on this machine"):
        compare([lu.SGD(), lu.SyncSGD(2)], devices=["cuda:77", "cuda:78"])


def test_each_methods_rate_is_the_best_of_the_grid() -> None:
    """On a bowl of curvature 1 a rate of 1 is there in one step; at a staleness of 1 so large a rate is unstable."""
    grid = (0.25, 1.0, 1.75, 1e30)
    comparison = compare([lu.SGD(), lu.Hogwild(2, weights="stashed")], BOWL, rates=grid, engine=lu.Virtual(jitter=0))
    lrs = {name: {run.settings["lr"] for run in own} for name, own in comparison.results.items()}
    assert lrs == {"SGD()": {1.0}, "Hogwild(weights='stashed')": {0.25}}
    scores = comparison.tried["SGD()"]
    assert scores[1.0] == pytest.approx(0, abs=1e-9) and scores[1.0] > scores[0.25] > scores[1e30] == -math.inf
    notes = " ".join(comparison.table().notes)
    assert "the one of 0.25, 1, 1.75, 1e+30 with the best mean score along the curve, seeds 100, 101." in notes
    assert "so that a rate beyond it might do better: Hogwild(weights='stashed') (0.25)." in notes
    assert comparison.to_dict()["tried"]["SGD()"]["1e+30"] is None


def test_a_rate_is_scored_along_the_curve() -> None:
    (run,) = runs([0.1, 0.5, 0.9])
    assert along(run, accuracy=True) == pytest.approx(0.7) and along(run, accuracy=False) == pytest.approx(-0.7)
    assert along(lu.Diverged("far"), accuracy=True) == 0
    assert best_rate({0.4: 0.5, 0.1: 0.5, 0.2: 0.3}) == 0.1


def test_without_a_rule_or_rates_there_is_a_grid() -> None:
    comparison = lu.compare(BOWL, [lu.SGD()], samples=8, seeds=1, engine="virtual", batch_size=8, progress=False)
    assert len(comparison.tried["SGD()"]) > 3


# -- noise -------------------------------------------------------------------------------------------------------------
def test_two_methods_are_compared_by_a_paired_t_test() -> None:
    a, b = [1.0, 2.0, 3.0, 4.5], [1.5, 2.25, 3.75, 5.0]
    best, chances = against_best({"a": a, "b": b}, least=True)
    assert best == "a" and chances == {"b": pytest.approx(stats.ttest_rel(a, b).pvalue)}
    t = 0.5 / (np.std([0.5, 0.25, 0.75, 0.5], ddof=1) / 2)  # by hand: mean difference over its standard error
    assert chances["b"] == pytest.approx(2 * stats.t.sf(t, df=3))
    assert against_best({"a": a, "b": b}, least=False)[0] == "b"
    assert against_best({"a": a, "same": a, "always 1 more": [value + 1 for value in a]}, least=True)[1] == {
        "same": 1.0, "always 1 more": 0.0,
    }  # fmt: skip


def test_the_best_of_many_equal_methods_is_seldom_called_a_winner() -> None:
    random, wins, found = np.random.default_rng(0), 0, 0
    for _ in range(40):
        values = random.normal(size=(6, 4)) + random.normal(size=4)  # what a seed brings is common to all
        equal = {str(k): list(own) for k, own in enumerate(values)}
        wins += min(against_best(equal, least=True)[1].values()) < 0.05
        found += against_best({**equal, "0": list(values[0] - 8)}, least=True)[1]["1"] < 0.05
    assert wins <= 4 and found >= 38


def test_the_table_says_who_is_ahead_by_more_than_noise() -> None:
    rising = [[0.1, 0.8], [0.1, 0.81], [0.1, 0.79], [0.1, 0.8]]
    comparison = lu.Comparison(
        "four seeds",
        {
            "quick": runs(*rising, seconds=1.0),
            "slow": runs(*rising, seconds=10.0),
            "like it": runs([0.1, 0.83], [0.1, 0.77], [0.1, 0.79], [0.1, 0.8], seconds=1.0),
            "late": runs([0.1, 0.8], [0.1, 0.2], [0.1, 0.8], [0.1, 0.8]),
        },
        target=0.5,
    )
    words = comparison.verdicts()
    assert set(words) == {"quick", "slow", "like it"}  # the last one does not get there with every seed
    assert words["slow"].startswith("slower, p ") and {words["quick"], words["like it"]} & {"fastest"}
    assert [word for word in words.values() if word.startswith("unclear, p ")]
    comparison.target = None
    assert comparison.verdicts()["late"].startswith("unclear")
    from_the_start = lu.Comparison("easy", {"a": runs([0.5], [0.5]), "b": runs([0.5], [0.5])}, target=0.1)
    assert from_the_start.verdicts() == {"a": "fastest", "b": "unclear, p 1.00"}
    assert lu.Comparison("one seed", {"a": runs([0.5]), "b": runs([0.6])}).verdicts() == {}


# -- the table and other ways out --------------------------------------------------------------------------------------
def test_table() -> None:
    comparison = compare(METHODS, target=0.99)
    table = comparison.table()
    assert table.columns == [
        "method", "threads", "lr", "virtual s to 99%", "samples to 99%", "against the best", "final accuracy",
        "samples/virtual s", "waiting", "staleness", "max", "drift", "MB put",
    ]  # fmt: skip
    assert [row[0] for row in table.rows] == [str(method) for method in METHODS]
    assert all(len(row) == len(table.columns) for row in table.rows)
    assert all(row[3:5] == ["never"] * 2 for row in table.rows)
    text = str(table)
    assert "Mean over 2 seeds, ± standard deviation; times in virtual s." in text
    assert "Updates for each sample differ" in text  # SyncSGD's
    assert "Another number of threads than 2, so compare samples, not times: SGD() (1)." in text
    lines = text.splitlines()
    assert len({len(line) for line in lines[2:9]}) == 1  # aligned
    assert "One seed; times in virtual s." in str(compare([lu.SGD()], seeds=1).table())
    assert "not traced" in str(compare([lu.SGD()], seeds=1, trace=False).table())


def test_some_seeds_reach_the_target() -> None:
    both = runs([0.1, 0.5], [0.1, 0.9])
    row = lu.Comparison("two seeds", {"m": both}, target=0.66).table().rows[0]
    assert row[3:5] == ["1.40 (1 of 2)", "70 (1 of 2)"]
    row = lu.Comparison("two seeds", {"m": both}, target=0.34).table().rows[0]
    assert row[4] == "45 ± 21" and row[6] == "70.0% ± 28.3"
    lost = lu.Comparison("three seeds", {"m": both}, target=0.34, diverged={"m": ["seed 2: far"]}).table()
    assert lost.rows[0][4] == "45 ± 21 (2 of 3)"


def test_a_table_without_runs() -> None:
    assert "no run was finished" in str(lu.Comparison("t", {"SGD()": []}).table())


class Texts(HTMLParser):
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
    evil = "<script>alert('1 & 2')</script>"
    page = Table(evil, [evil, evil], [[evil, evil]], [evil])._repr_html_()
    found = Texts(page)
    assert "script" not in found.tags and found.texts.count(evil) == 6
    comparison = compare({evil: lu.SGD()}, task(name=evil), seeds=1)
    assert "script" not in Texts(comparison.table()._repr_html_()).tags


def test_comparison_plot() -> None:
    from matplotlib import pyplot as plt

    axes = compare({str(k): lu.SGD() for k in range(12)}, seeds=1).plot("seconds")
    assert (axes.get_xlabel(), axes.get_ylabel()) == ("seconds (virtual s)", "test accuracy of the mean model")
    assert [text.get_text() for text in axes.get_legend().get_texts()] == [str(k) for k in range(12)]
    styles = {(line.get_marker(), str(line.get_linestyle()), line.get_color()) for line in axes.lines}
    assert len(styles) == 12
    plt.close("all")


def test_files(tmp_path: Path) -> None:
    comparison = compare(METHODS, target=0.2)
    saved = json.loads(comparison.to_json(tmp_path / "all.json").read_text("utf-8"), parse_constant=pytest.fail)
    assert set(saved["results"]) == {str(method) for method in METHODS} and saved["target"] == 0.2
    with comparison.to_csv(tmp_path / "runs.csv").open(newline="", encoding="utf-8") as file:
        rows = list(csv.DictReader(file))
    assert [(row["method"], row["seed"]) for row in rows] == [(str(m), str(s)) for m in METHODS for s in range(2)]
    run = comparison.results["LayUp()"][1]
    assert float(rows[-1]["accuracy"]) == run.score and float(rows[-1]["seconds"]) == run.seconds
    assert float(rows[-1]["seconds_to_target"] or math.inf) == run.to_target(0.2)


def test_diverged_runs_are_told_and_in_no_mean() -> None:
    rules = {"calm": lu.rules.SGD(lr=0.05), "wild": lu.rules.SGD(lr=1e30)}
    comparison = compare({"calm": lu.SGD(), "wild": lu.SGD()}, rule=rules)
    assert len(comparison.results["calm"]) == 2 and comparison.results["wild"] == []
    text = str(comparison.table())
    assert "wild: 2 runs diverged. The first: seed 0: " in text
    assert [row[0] for row in comparison.table().rows] == ["calm"]
    json.dumps(comparison.to_dict(), allow_nan=False)


# -- what is kept ------------------------------------------------------------------------------------------------------
OPTIONS = {"samples": 40, "batch_size": 4, "engine": "virtual", "seed": 0}


def test_what_is_kept_is_what_was_computed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    todo = [Trial(BOWL, method, {**OPTIONS, "slow": {0: 3.0}}) for method in METHODS]
    todo += [Trial(BOWL, lu.SGD(), {**OPTIONS, "rule": lu.rules.SGD(1e30)})]
    todo += [Trial(BOWL, lu.Hogwild(2), {**OPTIONS, "engine": "threads"})]
    kept = dict(run_all(todo, tmp_path))
    assert sorted(kept) == list(range(len(todo))) and len(list(tmp_path.iterdir())) == len(todo)
    for place, trial in enumerate(todo[:-2]):
        assert kept[place].to_dict() == trial.run().to_dict()  # as in this process, so also bit for bit
    assert isinstance(kept[len(METHODS)], lu.Diverged) and "learning rate 1e+30" in str(kept[len(METHODS)])
    monkeypatch.setattr(trials, "train", lambda *_, **__: pytest.fail("it is kept, and was run again"))
    monkeypatch.setattr(trials, "in_processes", lambda work, jobs: pytest.fail("run again") if jobs else iter(()))
    again = dict(run_all(todo, tmp_path))
    assert [getattr(again[k], "seconds", None) for k in range(len(todo))] == [
        getattr(kept[k], "seconds", None) for k in range(len(todo))
    ]


def test_whatever_determines_a_run_is_in_its_key(monkeypatch: pytest.MonkeyPatch) -> None:
    plain = Trial(BOWL, lu.Hogwild(2), OPTIONS)
    others = [
        Trial(lu.tasks.quadratic(eigenvalues=(2.0,)), lu.Hogwild(2), OPTIONS),
        Trial(BOWL.skewed(0.5), lu.Hogwild(2), OPTIONS),
        Trial(BOWL, lu.Hogwild(3), OPTIONS),
        Trial(BOWL, lu.Hogwild(2, update="layer"), OPTIONS),
        *(Trial(BOWL, lu.Hogwild(2), {**OPTIONS, **changed}) for changed in (
            {"seed": 1}, {"samples": 44}, {"batch_size": 2}, {"engine": "threads"}, {"engine": lu.Virtual(jitter=0)},
            {"slow": {0: 2.0}}, {"slow": {1: 2.0}}, {"link": lu.Link(latency=1.0)}, {"rule": lu.rules.SGD(0.1)},
            {"rule": lu.rules.SGD(0.1, momentum=0.5)}, {"schedule": lu.rules.WarmUp(8)}, {"evaluate_every": 8},
        )),
    ]  # fmt: skip
    assert len({trial.key() for trial in (plain, *others)}) == 1 + len(others)
    assert Trial(lu.tasks.quadratic((1.0,)), lu.Hogwild(), {**OPTIONS, "engine": lu.Virtual()}).key() == plain.key()
    before = plain.key()
    monkeypatch.setattr(trials, "machine", lambda: {"torch": "another"})
    assert plain.key() != before


def test_a_key_changes_with_the_files_that_a_run_depends_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for path in trials.PACKAGE.rglob("*.py"):
        (copy := tmp_path / path.relative_to(trials.PACKAGE)).parent.mkdir(exist_ok=True)
        copy.write_bytes(path.read_bytes())
    monkeypatch.setattr(trials, "PACKAGE", tmp_path)

    def changed_by(name: str) -> bool:
        hogwild = str(tmp_path / "methods" / "hogwild.py")
        before = trials.sources.__wrapped__(hogwild)
        with (tmp_path / name).open("a") as file:
            file.write("# changed\n")
        return trials.sources.__wrapped__(hogwild) != before

    assert all(
        map(
            changed_by,
            ("train.py", "rules.py", "view.py", "clocks.py", "methods/hogwild.py", "methods/base.py", "data/rows.py"),
        )
    )
    assert not any(map(changed_by, ("cli.py", "results/table.py", "study/compare.py", "methods/layup.py")))


def test_who_stops_in_the_middle_goes_on_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import multiprocessing

    todo = [Trial(BOWL, lu.SGD(), {**OPTIONS, "seed": seed}) for seed in range(6)]
    some = run_all(todo, tmp_path)
    first = {place for place, _ in (next(some), next(some))}
    some.close()
    assert not multiprocessing.active_children()
    assert len(list(tmp_path.iterdir())) == 2
    asked = []
    here = lambda work, jobs: (asked.append(k) or (k, work(job)) for k, job in enumerate(jobs))  # noqa: E731
    monkeypatch.setattr(trials, "in_processes", here)
    places = [place for place, _ in run_all(todo, tmp_path)]
    assert sorted(places) == list(range(6)) and set(places[:2]) == first and len(asked) == 4


def test_an_interrupted_comparison_keeps_what_was_finished(monkeypatch: pytest.MonkeyPatch) -> None:
    train, done = trials.train, []

    def interrupt(*given, **options) -> lu.Result:
        if len(done) == 5:
            raise KeyboardInterrupt
        done.append(1)
        return train(*given, **options)

    monkeypatch.setattr(trials, "train", interrupt)
    into = lu.Comparison("mine", {})
    with pytest.raises(KeyboardInterrupt):
        compare(METHODS[:3], seeds=3, into=into)
    assert {name: len(own) for name, own in into.results.items()} == {"SGD()": 2, "SyncSGD()": 2, "Hogwild()": 1}
    assert "Mean over 1/2 seeds" in str(into.table())


# No "if __name__": a script need not guard itself.
SCRIPT = """
import signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)  # a test run in the background inherits "ignored"
import minilayup as lu
from minilayup.experiments import trials
write = trials.write
def told(path, kept):
    write(path, kept)
    print("kept", flush=True)
trials.write = told
lu.compare(lu.tasks.quadratic(), [lu.Hogwild(4)], samples=4000, batch_size=1, seeds=300,
           rule=lu.rules.SGD(0.01), engine="virtual", cache=sys.argv[1])
print("done")
"""


def test_a_script_that_is_interrupted_leaves_no_process(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, str(tmp_path / "script.py"), str(tmp_path / "cache")]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert process.stdout is not None and process.stdout.readline() == "kept\n"
    os.kill(process.pid, signal.SIGINT)
    output, errors = process.communicate(timeout=60)  # ends when nobody is left who could write there
    assert process.returncode != 0 and "done" not in output and errors.rstrip().endswith("KeyboardInterrupt")
    assert "resource_tracker" not in errors
    assert 1 <= len(list((tmp_path / "cache").iterdir())) < 300


def test_what_cannot_be_kept_is_refused_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("threading.Thread.start", lambda thread: pytest.fail("something was started"))
    with pytest.raises(ArgumentError, match="a run of 'toy' cannot be kept, since that task is your own: leave cache="):
        compare([lu.SGD()], cache=tmp_path)
    with pytest.raises(ArgumentError, match="a run with a schedule of your own cannot be kept"):
        compare([lu.SGD()], BOWL, cache=tmp_path, schedule=lambda samples: 1.0)
    trial = Trial(BOWL, lu.SGD(), OPTIONS)
    (tmp_path / f"{trial.key()}.json").write_text('{"result": ')
    with pytest.raises(DataError, match=r"cannot be read .*: remove it, and the run is made anew"):
        list(run_all([trial], tmp_path))


# -- several conditions ------------------------------------------------------------------------------------------------
def test_a_sweep_compares_under_each_condition(tmp_path: Path) -> None:
    conditions = {"equal": {}, "one 9x slower": {"slow": {1: 9.0}}, "far": {"link": lu.Link(latency=30.0)}}
    shown = []
    found = lu.sweep(task(), [lu.SyncSGD(2), lu.LayUp(2)], conditions, target=0.4, samples=960, batch_size=8, seeds=3,
                     rule=lu.rules.SGD(lr=0.3), engine="virtual", progress=False, finished=shown.append)  # fmt: skip
    assert shown == list(found.comparisons.values())
    table = found.table()
    assert table.columns == ["method", *(f"{name}: virtual s to 40%" for name in conditions), "geometric mean"]
    times = {name: own.to_target("SyncSGD()") for name, own in found.comparisons.items()}
    assert all(slow > 2 * fast for slow, fast in zip(times["one 9x slower"], times["equal"]))
    figure = found.plot()
    assert [axes.get_title() for axes in figure.axes] == list(conditions)
    with found.to_csv(tmp_path / "runs.csv").open(newline="", encoding="utf-8") as file:
        assert [row["condition"] for row in csv.DictReader(file)] == [name for name in conditions for _ in range(6)]
    saved = json.loads(found.to_json(tmp_path / "all.json").read_text("utf-8"), parse_constant=pytest.fail)
    assert len(saved["comparisons"]) == 3


def test_a_sweep_refuses_typos_before_anything_runs() -> None:
    with pytest.raises(ArgumentError, match=r"argument='slwo' is not known\. Did you mean 'slow'\?"):
        lu.sweep(BOWL, [lu.SGD()], {"a": {}, "b": {"slwo": {0: 2.0}}}, target=0.1, samples=8)
    with pytest.raises(ArgumentError, match="give target="):
        lu.sweep(BOWL, [lu.SGD()], {"a": {}}, samples=8)


@pytest.mark.skipif(os.name != "posix", reason="only there can a signal be given to a thread")
def test_ctrl_c_is_heard_that_the_system_gives_to_another_thread():
    over = threading.Event()

    def work():
        signal.pthread_kill(threading.get_ident(), signal.SIGINT)
        over.wait()

    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # it is ignored where several processes test
    with ThreadPoolExecutor(1) as pool:
        try:
            with pytest.raises(KeyboardInterrupt):
                next(as_they_end([pool.submit(work)]))
        finally:
            over.set()
            signal.signal(signal.SIGINT, before)
