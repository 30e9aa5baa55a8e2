"""The documentation's examples run, and its commands, links and quoted results are valid."""

import re
import shlex
from inspect import getsource
from pathlib import Path

import comparisons_page
import matplotlib
import pytest
from typer.testing import CliRunner

import minilayup as lu
from minilayup.cli import app
from minilayup.gossip import EXCHANGES
from tests.compat.api_snapshot import commands
from tests.project.test_imports import LAYERS

ROOT = Path(__file__).parents[2]
MANUAL = [f"docs/{path.name}" for path in sorted(ROOT.glob("docs/*.md"))]
PAGES = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "data/README.md", *MANUAL]
EXPECTED_OUTPUT = {
    "README.md": "Accuracy: ",
    "docs/training.md": "Hogwild() on my task: test accuracy",
    "docs/from-ddp.md": "DDP() is the baseline",
    "docs/experiments.md": "SyncSGD()",
}
# The exhaustive pages tune whole comparisons. In .ci/run, tests/loops/test_guide.py runs the scripts of from-ddp.md.
MARKS = {
    "README.md": [],
    "docs/from-ddp.md": [pytest.mark.exhaustive, pytest.mark.filterwarnings("error::UserWarning")],
    "docs/experiments.md": [pytest.mark.exhaustive],
}


def read(page):
    return (ROOT / page).read_text(encoding="utf-8")


def code_blocks(page, language):
    return re.findall(rf"```{language}\n(.*?)```", read(page), flags=re.DOTALL)


@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=MARKS.get(page, pytest.mark.slow))
        for page in PAGES
        if page in EXPECTED_OUTPUT or code_blocks(page, "python")
    ],
)
def test_python_examples_run(page, capsys, tmp_path, monkeypatch):
    """The blocks of a page share a namespace. A block that starts with a file name is written to that file."""
    matplotlib.use("Agg")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    namespace = {"__name__": "__main__"}
    for block in code_blocks(page, "python"):
        if file_name := re.match(r"# (\w+\.py)\n", block):
            (tmp_path / file_name[1]).write_text(block, encoding="utf-8")
        else:
            exec(compile(block, page, "exec"), namespace)
        result = namespace.get("result")
        if isinstance(result, lu.Result) and result.unit != "s":
            assert result.score > 0.3  # Chance is 0.1.
    output = capsys.readouterr().out
    assert EXPECTED_OUTPUT.get(page, "") in output
    assert "diverged" not in output


@pytest.mark.slow
def test_cli_examples_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for line in "".join(code_blocks("docs/cli.md", "sh")).splitlines():
        outcome = CliRunner().invoke(app, shlex.split(line)[1:])
        assert outcome.exit_code == 0, outcome.output
    assert (tmp_path / "run.pt").exists()


@pytest.mark.parametrize("page", PAGES)
def test_commands_flags_and_make_targets_exist(page):
    known = commands()
    code = "\n".join([*code_blocks(page, "sh"), *re.findall(r"`([^`\n]+)`", read(page))])
    for command, rest in re.findall(r"(?<!from )(?<!import )\b(minilayup (?:course )?[a-z]+)([^#\n]*)", code):
        assert set(re.findall(r"--[a-z-]+", rest)) <= {"--help", *known[command]}, command
    for target in re.findall(r"\bmake ([a-z-]+)", code):
        assert f"\n{target}:" in read("Makefile")


@pytest.mark.parametrize("page", PAGES)
def test_examples_gossip_in_every_step(page):
    lines = "".join(re.findall(r"```\w+\n(.*?)```", read(page), flags=re.DOTALL)).splitlines()
    calls = [line for line in lines if re.search(r"lu\.LayUp\(|minilayup (train|compare) .*\blayup\b", line)]
    assert [line for line in calls if not re.search(r"probability[= ]1\.0", line)] == []


def test_every_exchange_rule_is_defined():
    assert re.findall(r'^\| `"([\w-]+)"`', read("docs/methods.md"), flags=re.MULTILINE) == list(EXCHANGES)


def test_cli_page_lists_every_command():
    listed = set(re.findall(r"^\| `(minilayup [a-z ]+)`", read("docs/cli.md"), flags=re.MULTILINE))
    assert listed == set(commands()) - {"minilayup", "minilayup course"}


@pytest.mark.parametrize("page", PAGES)
def test_links_and_anchors_exist(page):
    text = re.sub(r"`[^`\n]+`", "", read(page))
    for link in re.findall(r'(?:\]\(|(?:href|src|srcset)=")(?!http)([^)"]+)', text):
        path, _, anchor = link.partition("#")
        target = (ROOT / page).parent / path if path else ROOT / page
        assert target.exists(), link
        if anchor:
            headings = re.findall(r"^#+ (.+)", read(target), flags=re.MULTILINE)
            assert anchor in [re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings], link


def test_readme_links_every_page():
    assert [page for page in PAGES[1:] if f"]({page})" not in read("README.md")] == []


@pytest.mark.parametrize("page", sorted(set(PAGES) - {"CHANGELOG.md", "docs/compatibility.md"}))
def test_page_mentions_no_earlier_release(page):
    commits = re.findall(r"(?m)^## .*`(\w+)`", read("CHANGELOG.md"))
    phrases = [r"(earlier|older|previous) releases?", r"([Rr]elease|before|since) 0\.\d+\b(?! ?[s%])"]
    assert len(commits) >= 12
    assert [found[0] for found in re.finditer("|".join([*commits, *phrases]), read(page))] == []


def test_changelog_starts_with_the_current_release():
    assert re.search(r"(?m)^## (\S+)", read("CHANGELOG.md"))[1] == lu.__version__.rpartition(".")[0]


def test_contributing_selects_the_quick_suite_as_make_does():
    (selection,) = re.findall(r"`pytest -n auto (.+?)`", read("CONTRIBUTING.md"))
    assert f"$(PARALLEL) {selection} $(ARGS)\n\ntest-all" in read("Makefile")


def test_architecture_page_shows_the_order_that_the_import_test_checks():
    rows = reversed(code_blocks("docs/architecture.md", "text")[0].splitlines())
    shown = [name for row in rows for name in re.findall(r"(\w+)(?:/|\.py)", row)]
    checked = dict.fromkeys(layer.partition("/")[0] for layer in LAYERS if not layer.startswith("_"))
    assert shown == list(checked)


def test_readme_quotes_layup_and_lists_the_files_of_the_core():
    assert code_blocks("README.md", "py") == [getsource(lu.core.layup)]
    listed = re.findall(r"\[`(\w+\.py)`\]\(minilayup/core/", read("README.md"))
    assert sorted(listed) == sorted(path.name for path in ROOT.glob("minilayup/core/[a-z]*.py"))


def test_readme_and_manual_show_the_stored_results():
    pages = [path.read_text(encoding="utf-8") for path in comparisons_page.PAGES]
    assert list(map(comparisons_page.fill, pages)) == pages
    assert "".join(pages).count("<!-- end -->") == 8


def test_control_of_the_slow_link_loses_with_every_seed():
    methods = comparisons_page.load("wall_clock")["slow_link"]["methods"]
    control = methods.pop("No gossip")
    assert control["exchanges"] == [0] * 5
    assert max(control["accuracy"]) < min(min(each["accuracy"]) for each in methods.values())


def test_methods_on_the_slow_link_get_equal_time_or_equal_samples():
    link = comparisons_page.load("wall_clock")["slow_link"]
    for methods, budget, tolerance in (
        (link["equal_time"]["methods"], "seconds", 1.1),
        (link["methods"], "samples", 1.01),
    ):
        totals = [sum(each[budget]) for each in methods.values()]
        assert max(totals) < tolerance * min(totals)


def test_lessons_cite_claims_by_key():
    notebooks = [path.read_text(encoding="utf-8") for path in ROOT.glob("notebooks/*.ipynb")]
    cited = set(re.findall(r"=claims simulated\.rows\.(\w+)", "".join(notebooks)))
    assert cited
    assert cited <= {row["key"] for row in comparisons_page.load("claims")["simulated"]["rows"]}
