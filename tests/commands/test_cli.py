"""Tests for the command line: help, output, result files, and one-line errors instead of tracebacks."""

import json
import re
import signal
import subprocess
import sys
from html import escape
from html.parser import HTMLParser
from inspect import signature
from pathlib import Path
from unittest import mock
from unittest.mock import Mock

import pytest
from forked import Forked
from typer.main import get_command
from typer.testing import CliRunner, Result

import minilayup as lu
from minilayup import tasks
from minilayup.cli import app
from minilayup.errors import ArgumentError
from minilayup.experiments.paper import baselines, exchange_rules
from minilayup.experiments.race import preview, report, runner
from minilayup.experiments.race.verdict import judge_race, label_method
from minilayup.methods import BY_NAME
from tests.experiments.helpers import race_with_times
from tests.experiments.tiny_task import make_tiny_task

COMMANDS = [command.name or command.callback.__name__ for command in app.registered_commands if command.callback]
METHODS = ["SGD", "SyncSGD", "Hogwild!", "PD-ASGD 1F:2B", "LayUp"]


@pytest.fixture
def no_process_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run cached trials in this process, which is cheaper than starting a pool for every condition."""
    monkeypatch.setattr("minilayup.experiments.trials.map_in_processes", lambda work, jobs: enumerate(map(work, jobs)))


@pytest.fixture
def few_images(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink Fashion-MNIST for tests that ignore the score, because evaluation would dominate their short runs."""
    (images, labels), _ = tasks.load_fashion_mnist(None)
    splits = (images[:256], labels[:256]), (images[-16:], labels[-16:])
    monkeypatch.setattr(tasks, "load_fashion_mnist", lambda folder: splits)


def invoke(*arguments: object) -> Result:
    result = CliRunner().invoke(app, [str(argument) for argument in arguments])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


def invoke_failing(*arguments: object) -> str:
    """Assert that a command fails with exit code 2 and a single line on stderr, and return that line."""
    result = invoke(*arguments)
    assert result.exit_code == 2
    assert result.stdout == ""
    assert result.stderr.startswith("minilayup: ")
    assert result.stderr.count("\n") == 1
    return result.stderr


@pytest.mark.sampled
@pytest.mark.parametrize("command", COMMANDS)
def test_help_shows_one_example(command: str) -> None:
    result = invoke(command, "--help")
    assert result.exit_code == 0
    assert result.stdout.count(f"Example: minilayup {command}") == 1


def test_help_names_all_commands() -> None:
    assert {"doctor", "race", "train", "exchanges", "bench", "lab"} <= set(COMMANDS)
    text = invoke("--help").stdout
    assert all(command in text for command in COMMANDS)


def get_help(command: str, parameter: str) -> str:
    return next(option.help for option in get_command(app).commands[command].params if option.name == parameter)


def test_every_command_and_parameter_has_help() -> None:
    commands = get_command(app).commands
    for command in [*commands.values(), *commands["course"].commands.values()]:
        assert command.help, command.name
        for parameter in command.params:
            assert parameter.help, (command.name, parameter.name)


@pytest.mark.parametrize(
    ("command", "task"),
    [
        ("race", "fashion-mnist"),
        ("compare", "fashion-mnist"),
        ("train", "fashion-mnist"),
        ("train", "cifar10"),
        ("train", "python-source"),
    ],
)
def test_help_lists_every_model(command: str, task: str, monkeypatch: pytest.MonkeyPatch) -> None:
    models = set()

    def record_choices(argument: str, value: str, allowed) -> None:
        models.update(allowed)
        raise ArgumentError("Stop before building the task.")

    monkeypatch.setattr(tasks, "choose", record_choices)
    with pytest.raises(ArgumentError):
        tasks.by_name[task]()
    assert models
    assert models <= set(re.findall(r"[\w-]+", get_help(command, "model")))


def test_preset_help_counts_its_methods_and_names_the_rest() -> None:
    included = {type(method) for method in baselines.contestants().values()}
    text = get_help("compare", "preset")
    assert f"{len(included)} of the {len(BY_NAME)} methods" in text
    assert all(name in text for name in BY_NAME if BY_NAME[name] not in included)


@pytest.mark.slow
def test_doctor_reports_on_torch() -> None:
    result = invoke("doctor")
    assert result.exit_code == 0
    assert "torch" in result.stdout.lower()


@pytest.mark.ci_cases("arguments0")
@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["--help"], ["train", "--help"]])
def test_cli_runs_as_a_module(arguments: list[str]) -> None:
    process = subprocess.run(
        [sys.executable, "-m", "minilayup", *arguments], capture_output=True, text=True, timeout=60
    )
    assert process.returncode == 0
    assert "Usage: minilayup" in process.stdout
    assert process.stderr == ""


@pytest.mark.slow
def test_train_prints_a_curve() -> None:
    result = invoke("train", "layup", "--model", "small-mlp", "--samples", 128)
    assert result.exit_code == 0
    lines = result.stdout.splitlines()
    assert [line.split()[0] for line in lines[:3]] == ["0", "64", "128"]
    assert all("samples" in line and " s  accuracy 0." in line for line in lines[:3])
    assert "LayUp() on Fashion-MNIST subset, small-mlp: test accuracy" in result.stdout


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "threads"), [("sgd", 1), ("sync-sgd", 3), ("hogwild", 3), ("pd-asgd", 3), ("layup", 3)]
)
def test_train_reports_the_loss_of_a_task_without_accuracy(method: str, threads: int) -> None:
    workers = [] if method == "sgd" else ["--workers", 3]
    result = invoke("train", method, "--task", "quadratic", *workers, "--samples", 384, "--engine", "virtual")
    assert result.exit_code == 0
    assert f"{threads} thread" in result.stdout
    assert "virtual s  loss" in result.stdout


@pytest.mark.parametrize("name", BY_NAME)
@pytest.mark.usefixtures("few_images")
def test_train_every_method(name: str) -> None:
    single_threaded = ("sgd", "feedback-alignment")
    workers = [] if name in single_threaded else ["--workers", 3]
    engine = "processes" if BY_NAME[name].needs_processes else "virtual"

    result = invoke("train", name, "--model", "small-mlp", *workers, "--samples", 192, "--engine", engine)

    assert result.exit_code == 0, result.stderr
    assert f"\n{BY_NAME[name].__name__}(" in result.stdout
    assert "after 192 samples" in result.stdout
    if name in ("lapsgd", "lppsgd"):  # Each of their workers has several threads.
        assert f"{BY_NAME[name](workers=3).threads} threads" in result.stdout
    else:
        assert ("3 threads" if workers else "1 thread") in result.stdout


@pytest.mark.slow
def test_train_a_language_model() -> None:
    result = invoke("train", "layup", "--task", "python-source", "--model", "small-gpt", "--samples", 128)
    assert result.exit_code == 0
    assert "LayUp() on Python source, small-gpt: test loss" in result.stdout


def test_train_writes_result_and_trace(tmp_path: Path) -> None:
    out = tmp_path / "new" / "folder"
    result = invoke("train", "layup", "--task", "quadratic", "--samples", 384, "--engine", "virtual", "--out", out)
    assert result.exit_code == 0
    assert str(out / "trace.json") in result.stdout
    assert sorted(path.name for path in out.iterdir()) == ["result.json", "trace.json"]
    saved = json.loads((out / "result.json").read_text(encoding="utf-8"), parse_constant=pytest.fail)
    assert saved["samples"] == 384
    assert saved["settings"]["machine"]["cores"] >= 1
    events = json.loads((out / "trace.json").read_text(encoding="utf-8"), parse_constant=pytest.fail)["traceEvents"]
    assert {event["ph"] for event in events} == {"M", "X"}


@pytest.mark.parametrize("clipping", ["max_grad_norm", "max_layer_grad_norm"])
def test_train_passes_on_precision_clipping_and_fusing(clipping: str, tmp_path: Path) -> None:
    flags = ["--autocast", "float16", "--" + clipping.replace("_", "-"), 0.5, "--fused"]
    assert invoke("train", "sgd", "--task", "quadratic", "--samples", 128, *flags, "--out", tmp_path).exit_code == 0
    settings = json.loads((tmp_path / "result.json").read_text(encoding="utf-8"))["settings"]
    assert (settings["autocast"], settings[clipping]) == ("float16", 0.5)
    assert "fused=True" in settings["rule"]


def test_sgd_rejects_the_workers_option() -> None:
    result = invoke("train", "sgd", "--workers", 3, "--samples", 384)
    assert result.exit_code == 2
    assert "sgd has one worker" in result.stderr


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("arguments", "pattern"),
    [
        (["train", "layupp"], "method='layupp'.*Did you mean 'layup'"),
        (["train", "layup", "--task", "cifar"], "task='cifar'.*Did you mean 'cifar10'"),
        (["train", "layup", "--task", "python"], "task='python'.*Did you mean 'python-source'"),
        (["train", "layup", "--task", "quadratic", "--model", "cnn"], "'quadratic'.*model"),
        (["train", "layup", "--model", "cnm"], "model='cnm'.*Did you mean 'cnn'"),
        (["train", "layup", "--exchange", "averge"], "exchange='averge'.*Did you mean 'average'"),
        (["train", "layup", "--workers", 0], "workers=0 "),
        (["train", "pd-asgd", "--workers", 1], "workers=1 .*at least 2"),
        (["train", "sgd", "--samples", 0], "samples=0 "),
        (["train", "sgd", "--lr", -1], "lr=-1.0 "),
        (["train", "sgd", "--engine", "thread"], "engine='thread'.*Did you mean 'threads'"),
        (["train", "sgd", "--device", "gpu"], "'gpu' cannot be used on this machine"),
        (["train", "sgd", "--cuda-graphs"], "cuda_graphs=True"),
        (["race", "--cuda-graphs"], "cuda_graphs=True"),
        (["train", "sgd", "--skew", 2], "skew=2.0 "),
        (["race", "--workers", 1], "workers=1 .*at least 2"),
        (["race", "--model", "mpl"], "model='mpl'.*Did you mean 'mlp'"),
        (["race", "--samples", -1], "samples=-1 "),
        (["race", "--seeds", 0], "seeds=0 "),
        (["race", "--engine", "virtaul"], "engine='virtaul'.*Did you mean 'virtual'"),
        (["race", "--equal-rate", -1], "lr=-1.0 "),
        (["exchanges", "--workers", 1], "workers=1 .*at least 2"),
        (["exchanges", "--samples", 1], "samples=1 "),
        (["compare"], "No methods.*at least one"),
        (["compare", "layupp"], "method='layupp'.*Did you mean 'layup'"),
        (["compare", "sgd", "--slow", 4], "3 of slow=.*not a worker"),
        (["compare", "--preset", "baseline"], "preset='baseline'.*Did you mean 'baselines'"),
        (["compare", "sgd", "--preset", "baselines", "--seeds", 4], "preset='baselines'.*method names, --seeds"),
        (["compare", "--preset", "baselines", "--seeds", 0, "--skew", 0], "Omit --seeds, --skew"),
        (["train", "layup", "--max-grad-norm", 1], "max_grad_norm.*max_layer_grad_norm"),
        (["train", "sgd", "--autocast", "flaot16"], "Did you mean 'float16'"),
        (["train", "layup", "--probability", 1.5], "probability=1.5 "),
        (["compare", "sgd", "--probability", "nan"], "probability=nan "),
        (["compare", "--preset", "baselines", "--probability", 0], "Omit --probability"),
    ],
    ids=lambda value: " ".join(map(str, value)) if isinstance(value, list) else "",
)
def test_invalid_arguments_give_a_one_line_error(
    arguments: list[object], pattern: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # Commands write to runs/ by default.
    monkeypatch.setattr("minilayup.commands.common.gpus", list)
    monkeypatch.setattr("torch.backends.mps.is_available", lambda: False)
    assert re.search(pattern, invoke_failing(*arguments))
    assert not list(tmp_path.rglob("*.json"))


@pytest.mark.parametrize(
    "arguments", [["train", "sgd", "--samples", "many"], ["race", "--worker", 2], ["rase"], ["train"]]
)
def test_usage_errors_have_no_traceback(arguments: list[object]) -> None:
    result = invoke(*arguments)
    assert result.exit_code == 2
    assert "Usage: " in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize("command", [["race"], ["train", "sgd"], ["exchanges"]], ids=" ".join)
def test_unwritable_output_folder_fails_before_training(
    command: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("threading.Thread.start", lambda thread: pytest.fail("A thread was started."))
    (tmp_path / "file").write_text("in the way")  # Read-only permissions would not stop root.
    for out in (tmp_path / "file", tmp_path / "file" / "below"):
        message = invoke_failing(*command, "--out", out)
        assert f"out={str(out)!r} cannot be written to (" in message
        assert "Choose another folder" in message


def test_missing_data_gives_a_one_line_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MINILAYUP_DATA", raising=False)
    monkeypatch.setattr("minilayup.data.datasets.shipped_folder", lambda: tmp_path)
    assert re.search(rf"{re.escape(str(tmp_path))}.*is missing.*python ", invoke_failing("train", "sgd"))
    assert re.search(rf"CIFAR10.*{re.escape(str(tmp_path))}", invoke_failing("train", "sgd", "--task", "cifar10"))
    assert re.search("missing.*download=True", invoke_failing("train", "sgd", "--task", "shakespeare"))


def test_divergence_gives_a_one_line_error() -> None:
    assert "smaller learning rate" in invoke_failing("train", "sgd", "--task", "quadratic", "--lr", 1e20).lower()


@pytest.fixture(scope="module")
def small_race(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    """Run a small race and return its output folder and terminal output."""
    out = tmp_path_factory.mktemp("race")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(preview, "TARGET", 0.3)
        patch.setattr(preview, "SEEDS", 1)
        result = invoke(
            "race",
            "--engine",
            "virtual",
            "--model",
            "small-mlp",
            "--samples",
            640,
            "--seeds",
            1,
            "--workers",
            2,
            "--out",
            out,
        )
    assert result.exit_code == 0
    return out, result.stdout


class Page(HTMLParser):
    """An HTML parser that collects tags with their attributes and asserts that they are properly nested."""

    VOID = ("meta", "br", "hr", "img", "link", "input")

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags: list[tuple[str, dict[str, str]]] = []
        self.open: list[str] = []
        self.feed(text)
        self.close()
        assert self.open == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, {key: value or "" for key, value in attrs}))
        if tag not in self.VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, {key: value or "" for key, value in attrs}))

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


def test_race_prints_its_plan_and_each_run(small_race: tuple[Path, str]) -> None:
    _, output = small_race
    lines = output.splitlines()
    assert lines[0].startswith("A straggler is a slow worker")
    assert "Time to 30% test accuracy on Fashion-MNIST, 4 workers" in lines
    assert "Full race: small-mlp model, 2 workers, virtual clock" in lines
    start = lines.index(
        "9 runs of up to 640 samples: 5 methods with 1 seed each, first without and then with a straggler (4 times "
        "slower)."
    )
    runs = [line for line in lines[start:] if re.match(r" *\d+ of 9  ", line)]
    assert [re.split(r" of 9  |: ", line)[1] for line in runs] == [*map(label_method, METHODS + METHODS[1:])]
    status = r": missed 80%( with a straggler)?, final accuracy \d+\.\d%; about \d+ (s|min) left$"
    assert all(re.search(status, line) for line in runs[:-1])
    assert max(map(len, lines)) <= 200
    assert "\r" not in output


def test_race_ends_with_a_table_and_a_sentence_per_condition(small_race: tuple[Path, str]) -> None:
    out, text = small_race
    end = text[text.index("9 of 9") :]
    assert end.count("straggler: no winner, because no method reached 80% accuracy") == 2
    assert [end.count(f"\n{label_method(method)}  ") for method in METHODS] == [1, 2, 2, 2, 2]
    assert str(out / "report.html") in end
    assert "at least three" in text.replace("\n", " ")  # The notes precede the runs.
    assert sorted(path.name for path in out.iterdir()) == ["opening.json", "report.html", "results.json"]


@pytest.mark.parametrize("interrupt_preview", [False, True])
def test_race_reports_each_finding_once(
    interrupt_preview: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    single = [9.0, 9.1, 9.2]
    equal = [4.0, 4.1, 4.2]
    preview_race = race_with_times(
        SGD=(single, single), SyncSGD=(equal, [16.0, 16.1, 16.5]), LayUp=(equal, [4.8, 5.0, 5.1])
    )
    full_race = race_with_times(
        SGD=(single, single), SyncSGD=(equal, [20.0, 20.1, 20.5]), LayUp=(equal, [5.8, 6.0, 6.1])
    )

    def run_preview(into: lu.Sweep, echo) -> None:
        into.comparisons.update(preview_race.comparisons)
        if interrupt_preview:
            raise KeyboardInterrupt

    monkeypatch.setattr(preview, "run_preview", run_preview)
    monkeypatch.setattr(runner, "_run_trials", lambda into, *args: into.comparisons.update(full_race.comparisons))
    for plot in ("curves", "plot_timelines", "plot_staleness"):
        monkeypatch.setattr(report, plot, lambda *arguments: "")

    result = invoke("race", "--engine", "virtual", "--out", tmp_path)

    assert result.exit_code == (130 if interrupt_preview else 0)
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    for race in [preview_race] if interrupt_preview else [preview_race, full_race]:
        findings = [standings.describe() for standings in judge_race(race)]
        assert len(findings) == 2
        for finding in findings[1::2]:  # Without a straggler, the two races are equal.
            assert " ".join(result.stdout.split()).count(finding) == 1
            assert page.count(escape(finding)) == 1
    assert "The preview is a separate race" in result.stdout
    assert "The preview is a separate race" in page
    for text in (result.stdout, page):
        assert text.count("Time to 50% test accuracy on Fashion-MNIST, over 3 seeds") == (1 if interrupt_preview else 2)
    assert "main job" not in result.stdout + page


def test_race_keeps_earlier_results_under_one_number(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    earlier = {name: f"earlier {name}" for name in ("results.json", "opening.json", "report.html", "report.1.html")}
    for name, text in earlier.items():
        (tmp_path / name).write_text(text)

    def read_files() -> dict[str, str]:
        return {path.name: path.read_text("utf-8") for path in tmp_path.iterdir()}

    monkeypatch.setattr(runner, "run_race", Mock(side_effect=KeyboardInterrupt))
    assert invoke("race", "--out", tmp_path).exit_code == 130
    assert read_files() == earlier  # There is no newer report.

    finished = race_with_times(SGD=([1.0], [1.0]), LayUp=([2.0], [3.0]))
    monkeypatch.setattr(runner, "run_race", lambda into, **_: into.comparisons.update(finished.comparisons))
    monkeypatch.setattr(report, "render_page", lambda *_: "new report")
    assert "report.2.html" in invoke("race", "--out", tmp_path).stderr
    files = read_files()
    assert json.loads(files.pop("results.json"))["comparisons"]
    assert files == {
        "report.html": "new report",
        "report.1.html": "earlier report.1.html",
        "report.2.html": "earlier report.html",
        "results.2.json": "earlier results.json",
        "opening.2.json": "earlier opening.json",
    }


@pytest.mark.parametrize(
    ("command", "names"),
    [
        ("compare sgd --samples 32 --seeds 1 --configurations 1 --target 0.9", ["results.json", "runs.csv"]),
        ("train sgd --task quadratic --samples 64", ["result.json", "trace.json"]),
    ],
    ids=["compare", "train"],
)
def test_command_keeps_earlier_results(command, names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in names:
        Path(name).write_text("earlier")
    assert invoke(*command.split(), "--out", tmp_path).exit_code == 0
    assert [Path(name.replace(".", ".1.")).read_text() for name in names] == ["earlier"] * 2
    assert all(Path(name).read_text() != "earlier" for name in names)


def test_report_is_self_contained_and_accessible(small_race: tuple[Path, str]) -> None:
    out, _ = small_race
    text = (out / "report.html").read_text(encoding="utf-8")
    assert text.startswith("<!doctype html>")
    page = Page(text)
    for tag, attributes in page.tags:
        assert tag not in ("link", "img", "iframe", "object")
        for key, value in attributes.items():
            if key.rpartition(":")[2] in ("src", "href"):
                assert value.startswith("#")
    assert "@import" not in text
    assert "url(http" not in text
    plots = [attributes for tag, attributes in page.tags if tag == "svg"]
    assert len(plots) == 2 * 4  # Two curves, timelines and staleness for both conditions.
    assert all(f"{label_method(method)} " in plots[0]["aria-label"] for method in METHODS)
    body = text[text.index("<body>") :]
    order = [
        body.index(marker)
        for marker in (
            "No straggler: no winner",
            "samples to 80%",
            'role="img" aria-label="Fash',
            'class="minilayup-living"',
            "<details>",
            ">drift</th>",
        )
    ]
    assert order == sorted(order)  # The answer, its table, the curves, the replay, then the collapsed full tables.
    # A page of 390 pixels shrinks no plot by more than a tenth, and shows each cell's heading beside it.
    assert all(int(re.search(r"max-width:(\d+)px", plot["style"])[1]) < 400 for plot in plots)
    assert all(attributes["data-column"] for tag, attributes in page.tags if tag == "td")
    assert all(a["role"] == "img" and len(a["aria-label"]) > 20 for a in plots)
    identifiers = [attributes["id"] for tag, attributes in page.tags if tag == "svg" and "id" in attributes]
    assert len(identifiers) == len(set(identifiers))
    assert "prefers-color-scheme: dark" in text
    assert "#123456" not in text


def test_results_json_has_the_settings_to_reproduce_the_race(small_race: tuple[Path, str]) -> None:
    out, _ = small_race
    saved = json.loads((out / "results.json").read_text(encoding="utf-8"), parse_constant=pytest.fail)
    assert saved["arguments"] == {
        "cuda_graphs": "auto",
        "workers": 2,
        "model": "small-mlp",
        "samples": 640,
        "seeds": 1,
        "engine": "virtual",
        "devices": ["cpu"],
        "equal_rate": None,
    }
    assert {"minilayup", "python", "torch", "platform", "cores"} <= saved["machine"].keys()
    assert [len(c["results"]) for c in saved["comparisons"]] == [5, 5]
    for comparison in saved["comparisons"]:
        assert list(comparison["results"]) == METHODS
        assert "Learning rates" in comparison["notes"][0]
        for (run,) in comparison["results"].values():
            settings = run["settings"]
            assert settings["seed"] == 0
            assert settings["batch_size"] == 64
            assert "WarmUp" in settings["schedule"]
            assert settings["rule"].startswith("SGD(lr=")
            assert "Virtual" in settings["engine"]
    slowed = saved["comparisons"][1]["results"]
    assert slowed["LayUp"][0]["settings"]["slow"] == {"1": 4.0}
    assert slowed["SGD"][0]["settings"]["slow"] == {}


def interrupt_race(*arguments: object) -> tuple[int, str, str]:
    """Run the CLI in a subprocess, send Ctrl-C during its third run, and return the exit code, stdout and stderr."""
    process = Forked("tests.experiments.race.endless_race", [str(argument) for argument in arguments], {})
    try:
        process.wait_for("third run started")
        process.send_signal(signal.SIGINT)
        output, errors = process.communicate(timeout=60)
        return process.returncode, output, errors
    finally:
        process.kill()
        process.wait()


@pytest.mark.slow
def test_interrupted_race_reports_finished_runs(tmp_path: Path) -> None:
    code, output, errors = interrupt_race(
        "race",
        "--model",
        "small-mlp",
        "--samples",
        64,
        "--seeds",
        1,
        "--workers",
        2,
        "--engine",
        "threads",
        "--no-opening",
        "--out",
        tmp_path,
    )
    assert "Traceback" not in output + errors
    assert code == 130, output + errors
    title = "Fashion-MNIST subset, small-mlp: all workers equally fast"
    assert f"Interrupted. Finished runs:\n  {title}: SGD, 1 seed\n  {title}: SyncSGD, 1 seed\n\n" in output
    saved = json.loads((tmp_path / "results.json").read_text(encoding="utf-8"), parse_constant=pytest.fail)
    finished = saved["comparisons"][0]["results"]
    assert {name: len(runs) for name, runs in finished.items()} == dict(zip(METHODS, [1, 1, 0, 0, 0], strict=True))
    assert saved["notes"][-1] == "The race was interrupted. Only finished runs are included."
    assert saved["notes"][-1] in (tmp_path / "report.html").read_text(encoding="utf-8")


@pytest.mark.exhaustive
def test_interrupted_preview_reports_finished_runs(tmp_path: Path) -> None:
    code, output, errors = interrupt_race("race", "--workers", 2, "--engine", "threads", "--out", tmp_path)
    assert code == 130, output + errors
    assert "Traceback" not in output + errors, output + errors
    assert "Interrupted. Finished runs:" in output
    assert "small-mlp: No straggler: SGD, 1 seed" in output
    assert "synchronous SGD" in (tmp_path / "report.html").read_text(encoding="utf-8")
    assert json.loads((tmp_path / "results.json").read_text(encoding="utf-8"))["comparisons"] == []


def test_interrupted_train_ends_quietly(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*arguments: object, **options: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("minilayup.commands.train.run_training", interrupt)
    result = invoke("train", "sgd", "--task", "quadratic")
    assert result.exit_code == 130
    assert result.stderr == "\nInterrupted.\n"


@pytest.mark.slow
@pytest.mark.usefixtures("no_process_pool", "few_images")
def test_compare_passes_workers_only_to_multithreaded_methods(tmp_path: Path) -> None:
    names = ["feedback-alignment", "greedy"]
    options = ["--workers", 2, "--samples", 64, "--seeds", 1, "--out", tmp_path / "out", "--cache", tmp_path / "cache"]
    result = invoke("compare", *names, *options)
    assert result.exit_code == 0
    assert "FeedbackAlignment" in result.stdout
    assert "Greedy" in result.stdout


@pytest.mark.slow
def test_compare_writes_results_and_reuses_its_cache(tmp_path: Path) -> None:
    arguments = [
        "compare",
        "sgd",
        "pd-asgd",
        "--workers",
        2,
        "--samples",
        96,
        "--seeds",
        2,
        "--slow",
        4,
        "--target",
        0.2,
        "--out",
        tmp_path / "out",
        "--cache",
        tmp_path / "cache",
    ]
    result = invoke(*arguments)
    assert result.exit_code == 0
    assert "Learning rates were tuned per method" in result.stdout
    assert all(f"\n{name}" in result.stdout for name in ("SGD()", "PDASGD(backward=1)"))
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == ["results.json", "runs.csv"]
    cached_runs = len(list((tmp_path / "cache").iterdir()))
    assert invoke(*arguments).stdout == result.stdout
    assert len(list((tmp_path / "cache").iterdir())) == cached_runs


@pytest.mark.slow
@pytest.mark.usefixtures("no_process_pool")
def test_preset_covers_the_data_parallel_methods_and_writes_a_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    methods = baselines.contestants()
    data_parallel = {
        cls for cls in BY_NAME.values() if "workers" in signature(cls).parameters and not cls.needs_processes
    }
    expected = (data_parallel - {lu.BackupSGD}) | {lu.SGD, lu.PDASGD}
    assert {type(method) for method in methods.values()} == expected
    subset = {name: methods[name] for name in ("SGD", "SyncSGD", "LayUp")}
    monkeypatch.setattr(baselines, "contestants", lambda: subset)
    monkeypatch.setattr(baselines, "fashion_mnist", lambda model: make_tiny_task(samples=1024))
    monkeypatch.setattr(baselines, "RATES", (0.1,))
    monkeypatch.setattr(baselines, "SEEDS", {"virtual": 2, "threads": 1})
    monkeypatch.setattr(baselines, "SAMPLES", 320)
    monkeypatch.setattr(baselines, "SPEEDS", {"equal": 1.0})
    monkeypatch.setattr(baselines, "TARGET", 0.4)
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "baselines.md").write_text("![Times](baselines_virtual_times.svg)")
    (tmp_path / "out" / "baselines_virtual_times.svg").write_text("earlier")
    with pytest.warns(UserWarning, match=r"skew=0.75 has no effect, because SGD\(\) has one worker"):
        result = invoke("compare", "--preset", "baselines", "--out", tmp_path / "out", "--cache", tmp_path / "cache")
    assert result.exit_code == 0
    assert (tmp_path / "out" / "baselines.1.md").read_text() == "![Times](baselines_virtual_times.1.svg)"
    assert (tmp_path / "out" / "baselines_virtual_times.1.svg").read_text() == "earlier"
    text = (tmp_path / "out" / "baselines.md").read_text(encoding="utf-8")
    for title in ("Baselines on the virtual clock", "Baselines on real threads, "):
        assert title in result.stdout
        assert title in text
    saved = json.loads((tmp_path / "out" / "baselines.json").read_text(encoding="utf-8"), parse_constant=pytest.fail)
    for engine in ("virtual", "threads"):
        assert list(saved[engine]["methods"]) == list(subset)
        for by_condition in saved[engine]["methods"].values():
            assert len(by_condition) == 2
            assert all(entry["lr"] == 0.1 for entry in by_condition.values())
    plots = re.findall(r"!\[.+\]\((.+)\)", text)
    assert len(plots) == 3
    assert all('role="img"' in (tmp_path / "out" / name).read_text("utf-8") for name in plots)


@pytest.mark.slow
@pytest.mark.usefixtures("no_process_pool")
def test_exchanges_compares_every_rule(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exchange_rules, "CONFIGURATIONS", 1)
    monkeypatch.setattr(exchange_rules, "fashion_mnist", lambda model: make_tiny_task())
    conditions = exchange_rules.CONDITIONS
    monkeypatch.setattr(exchange_rules, "CONDITIONS", (conditions[0], conditions[5]))
    result = invoke("exchanges", "--workers", 2, "--samples", 64, "--seeds", 1, "--out", tmp_path, "--cache", tmp_path)
    assert result.exit_code == 0
    saved = json.loads((tmp_path / "exchanges.json").read_text(encoding="utf-8"), parse_constant=pytest.fail)
    names = list(exchange_rules.rules(2))
    assert list(saved["rules"]) == names
    assert all(f"\n{name} " in result.stdout for name in names)
    assert saved["settings"]["workers"] == 2
    assert saved["settings"]["machine"]["cores"] >= 1
    assert all(
        len(entry["seconds_to_target"]) == 1 for by_name in saved["rules"].values() for entry in by_name.values()
    )


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("command", "flag"),
    [
        ("train ad-psgd", "--exchange push-sum"),
        ("train gosgd", "--exchange average"),
        ("train sgd", "--exchange unknown"),
        ("train layup --workers 1", "--exchange push-sum"),
        ("compare sgd --seeds 1", "--workers 3"),
        ("train ad-psgd", "--probability 1.0"),
        ("train layup --workers 1", "--probability 1.0"),
        ("compare layup --seeds 1 --configurations 2", "--probability 0.5"),
    ],
)
@pytest.mark.usefixtures("no_process_pool", "few_images")
def test_flag_without_an_effect_gets_a_warning(
    command: str, flag: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.warns(UserWarning, match=f"{flag} has no effect"):
        assert invoke(*f"{command} {flag} --model small-mlp --samples 64 --engine virtual".split()).exit_code == 0


@pytest.mark.parametrize(("flags", "probability"), [("", 0.5), ("--probability 1", 1), ("--probability 0", 0)])
def test_compare_gives_the_probability_to_layup(
    flags: str, probability: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compare = mock.Mock(side_effect=KeyboardInterrupt)
    monkeypatch.setattr("minilayup.commands.compare.compare_methods", compare)
    invoke("compare", "sync-sgd", "layup", "--out", tmp_path, *flags.split())
    assert compare.call_args.args[1] == [lu.SyncSGD(4), lu.LayUp(4, probability=probability)]
