"""Tests for building the static course website."""

import html
import json
import re
import sys
from pathlib import Path
from urllib.parse import unquote

import pytest
from typer.testing import CliRunner

from minilayup import ArgumentError
from minilayup.cli import app
from minilayup.course.bundled import lesson_folder, shipped_notebooks
from minilayup.course.site import build

ROOT = Path(__file__).parents[3]
TITLE = """# 00 · First

It is true. Some are late.
Who waits? <span class="notebook">Run it.</span>

![The picture](figures/one.svg)

5 minutes to read; 3 GB of memory."""
MEANING = '<details class="meaning"><summary>What it means</summary>\n\nAll *wait*.\n\n</details>'

HIDDEN = re.compile(r'<span class="notebook">.*?</span>|<(pre|script)\b.*?</\1>', re.DOTALL)
NEEDS_KERNEL = re.compile(r"(?i)>Train<|Shift\+Enter|reveal\(|answer cell|(?<!in a notebook, )run the (?:cell|check)")


def write_notebook(folder: Path, name: str, *cells: str | tuple[str, str]) -> Path:
    """Write a notebook in which a string is a Markdown cell and a (description, source) pair is a code cell."""
    content = [
        {"cell_type": "markdown", "source": cell.splitlines(keepends=True)}
        if isinstance(cell, str)
        else {"cell_type": "code", "source": cell[1], "outputs": [], "execution_count": None}
        for cell in cells
    ]
    path = folder / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({"cells": content, "metadata": {}, "nbformat": 4}), encoding="utf-8")
    return path


@pytest.fixture
def lessons(tmp_path: Path) -> Path:
    """Write two lessons with a figure, and return their folder."""
    folder = tmp_path / "notebooks"
    setup = ("code", 'lesson = course.open("00")')
    write_notebook(
        folder,
        "00_first.ipynb",
        TITLE,
        setup,
        ("code", "race = figures.Race()\nrace"),
        MEANING,
        "## Exercises\n\n[Next](01_zweite.ipynb#Ende), [data](../data/x.csv)",
        ("code", "answer_00_1 = ..."),
        ("code", 'check("00.1", answer_00_1)'),
    )
    write_notebook(folder, "01_zweite.ipynb", "# 01 · Zweite Lektion: größer", ("code", "figures.Lanes()"), MEANING)
    (folder / "figures").mkdir()
    (folder / "figures" / "one.svg").write_text("<svg/>")
    return folder


def test_lesson_page_starts_with_question_and_interactive_figure(lessons: Path, tmp_path: Path) -> None:
    pages = build(tmp_path / "site", lessons)
    assert [page.name for page in pages] == ["index.html", "00_first.html", "01_zweite.html"]
    index, first, second = (page.read_text(encoding="utf-8") for page in pages)
    assert "00 · First" in index
    assert "<span>Some are late. Who waits?</span>" in index
    assert "5 minutes to read<" in first
    assert "3 GB" not in first
    positions = [
        first.index(text) for text in ("Who waits?", 'id="figure-2"', "What it means", "setup cell", "answer_00_1")
    ]
    assert positions == sorted(positions), "The figure must precede the setup cell."
    assert "show(figure, " in first
    assert "figures.Race" not in first
    assert "check(" not in first
    assert "one.svg" not in first, "The browser figure must replace the preview image."
    assert 'href="01_zweite.html#Ende"' in first
    assert 'rel="next" href="01_zweite.html"' in first
    assert "x.csv" not in first
    assert "<a>data</a>" in first
    assert 'rel="prev" href="00_first.html"' in second
    assert "größer" in second
    assert 'id="figure-1"' in second


def test_setup_and_hardware_cells_are_found_by_id(tmp_path: Path) -> None:
    sources = {
        "setup": "import torch",
        "figure": "figures.Race()",
        "hardware": "runs = measure()",
        "hardware-table": "runs",
        "widget": "figures.TrainingLab(lu.SGD, lr=0.1)",
    }
    cells = [{"cell_type": "markdown", "source": text} for text in ("# Title", "Run the next cell.")]
    cells += [{"cell_type": "code", "id": id, "source": text} for id, text in sources.items()]
    (tmp_path / "one.ipynb").write_text(json.dumps({"cells": cells}))
    page = build(tmp_path / "site", tmp_path)[1].read_text(encoding="utf-8")
    assert page.index('id="figure-3"') < page.index(">torch<")
    assert page.count("your own CPU or GPUs") == 1
    assert page.index("your own CPU or GPUs") < page.index("no controls") < page.index("TrainingLab")
    assert "show only their code" not in page


def test_katex_and_timeline_are_included_only_where_needed(lessons: Path, tmp_path: Path) -> None:
    site = tmp_path / "site"
    assert "minilayup-living" not in build(site, lessons)[0].read_text(encoding="utf-8")
    assert not (site / "katex").exists()

    write_notebook(lessons, "09_layup.ipynb", "# LayUp\n\n$x$", ("code", "figures.LayUpTimeline()"))
    index, first, _, layup = (page.read_text(encoding="utf-8") for page in build(site, lessons))
    assert index.index("minilayup-living") < index.index('<ol class="lessons">')
    assert "katex" not in first
    assert "katex.min.js" in layup
    fonts = re.findall(r"url\(([^)]+\.woff2)\)", (site / "katex" / "katex.min.css").read_text(encoding="utf-8"))
    assert fonts
    assert all((site / "katex" / name).is_file() for name in [*fonts, "katex.min.js", "LICENSE"])


def test_notebook_without_markdown_gets_fallback_title(lessons: Path, tmp_path: Path) -> None:
    write_notebook(lessons, "02_only_code.ipynb", ("code", "%timeit 1 < 2"))
    write_notebook(lessons, "03_empty.ipynb")
    code, empty = (page.read_text(encoding="utf-8") for page in build(tmp_path / "site", lessons)[3:])
    assert "<h1>02 only code</h1>" in code
    assert "&lt;" in code
    assert "<h1>03 empty</h1>" in empty


def test_missing_output_notice_appears_once(lessons: Path, tmp_path: Path) -> None:
    write_notebook(lessons, "02_code.ipynb", "# Code", ("no output", "x = 1"), ("output", "print(x)"), ("output", "x"))
    pages = [page.read_text(encoding="utf-8") for page in build(tmp_path / "site", lessons)]
    assert [page.count("show only their code") for page in pages] == [0, 0, 0, 1]
    assert pages[3].index(">x</span>") < pages[3].index("show only their code") < pages[3].index(">print</span>")


PRINTS = """import sys
print("a < b\\n10 %\\r\\x1b[31m20 %")
print("progress", file=sys.stderr)"""
DISPLAYS = """from IPython.display import HTML, Markdown, display
display(HTML("<style>p {}</style><table><caption>C</caption><tr onclick='x()'><td>7</td></tr></table>"))
display(HTML('<svg aria-label="A &amp; B" onload="alert(1)"></svg>'), HTML("<script>alert(2)</script>"))
display(Markdown("*so*"))
display({"image/png": "iVBO"}, raw=True)
display({"text/html": "<script></script>", "image/png": "UHJl", "text/plain": "Preview"}, raw=True)"""


@pytest.mark.slow
def test_cell_outputs_are_rendered_and_sanitized(tmp_path: Path) -> None:
    pytest.importorskip("nbclient")
    write_notebook(
        tmp_path / "own",
        "one.ipynb",
        "# One",
        ("prints", PRINTS),
        ("displays", DISPLAYS),
        ("a check", "check = print"),
        ("its answer", 'check("not tried yet")'),
    )
    started: list[Path] = []
    page = build(tmp_path / "site", tmp_path / "own", begins=started.append)[1].read_text(encoding="utf-8")
    assert [file.name for file in started] == ["one.ipynb"]
    assert "<pre>a &lt; b\n20 %</pre>" in page
    assert "<pre>progress" not in page
    assert "show only their code" not in page
    assert "<caption>C</caption>" in page
    assert "<td>7</td>" in page
    assert "<tr onclick" not in page
    assert 'alt="A &amp; B"' in page
    assert "an interactive figure here" in page
    assert not re.search("<(script|style|svg aria)", page)
    assert "<em>so</em>" in page
    assert 'src="data:image/png;base64,iVBO"' in page
    assert 'base64,UHJl" alt="Preview"' in page
    assert "not tried yet" not in page


@pytest.mark.slow
def test_training_widget_shows_its_stored_plot_of_all_steps(tmp_path: Path) -> None:
    pytest.importorskip("nbclient")
    notebook = json.loads((shipped_notebooks() / "04_hogwild.ipynb").read_text(encoding="utf-8"))
    notebook["cells"] = [{**cell, "source": "print(1)"} for cell in notebook["cells"] if cell["id"] == "widget"]
    (tmp_path / "own").mkdir()
    (tmp_path / "own" / "one.ipynb").write_text(json.dumps(notebook), encoding="utf-8")
    page = build(tmp_path / "site", tmp_path / "own", begins=lambda file: None)[1].read_text(encoding="utf-8")
    assert re.search("<details>.*<img .*diverged.*</details>", page)


@pytest.mark.slow
def test_failing_cell_is_reported_with_cause(tmp_path: Path) -> None:
    pytest.importorskip("nbclient")
    write_notebook(tmp_path / "own", "one.ipynb", "# One", ("fails", "\nhalf = 1 / 0"))
    with pytest.raises(ArgumentError, match=r"one\.ipynb.*cell 2.*half = 1 / 0.*ZeroDivisionError: division by zero"):
        build(tmp_path / "site", tmp_path / "own", begins=lambda file: None)
    assert not (tmp_path / "site").exists()


def test_missing_nbclient_suggests_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "nbclient", None)
    write_notebook(tmp_path / "own", "one.ipynb", "# One")
    with pytest.raises(ArgumentError, match=r"nbclient is missing.*pip install"):
        build(tmp_path / "site", tmp_path / "own", begins=lambda file: None)


def test_index_uses_questions_from_readme(lessons: Path, tmp_path: Path) -> None:
    table = "| lesson | its question |\n|---|---|\n| [01](01_zweite.ipynb) | Wie groß < 2? |\n"
    (lessons / "README.md").write_text(table, encoding="utf-8")
    index = build(tmp_path / "site", lessons)[0].read_text(encoding="utf-8")
    assert "<span>Wie groß &lt; 2?</span>" in index
    assert "<span>Some are late. Who waits?</span>" in index
    assert "Ask the publisher" in index


def test_readme_in_a_code_page_is_rejected(lessons: Path, tmp_path: Path) -> None:
    (lessons / "README.md").write_text("| [01](01_zweite.ipynb) | Wie groß? |", encoding="cp1252")
    with pytest.raises(ArgumentError, match=r"README\.md.*with the encoding UTF-8"):
        build(tmp_path / "site", lessons)


def test_links_outside_site_point_to_repository(lessons: Path, tmp_path: Path) -> None:
    page = build(tmp_path / "site", lessons, home="https://example.org/lu/")[1].read_text(encoding="utf-8")
    assert 'href="https://example.org/lu/blob/HEAD/data/x.csv"' in page


def test_rebuild_replaces_only_generated_pages(lessons: Path, tmp_path: Path) -> None:
    site = tmp_path / "site"
    before = {page: page.read_bytes() for page in build(site, lessons)}
    (site / "CNAME").write_text("lessons.example.org")
    (site / "mine.html").write_text("<p>mine")
    assert {page: page.read_bytes() for page in build(site, lessons)} == before
    (lessons / "01_zweite.ipynb").unlink()
    build(site, lessons)
    assert sorted(path.name for path in site.iterdir()) == [
        "00_first.html",
        "CNAME",
        "index.html",
        "mine.html",
        "site.css",
    ]

    for folder in (lessons, lessons / "00_first.ipynb"):
        with pytest.raises(ArgumentError, match="Choose another"):
            build(folder, lessons)
    with pytest.raises(ArgumentError, match="no notebook"):
        build(site, tmp_path)


def test_rebuild_deletes_the_assets_that_no_page_needs(lessons: Path, tmp_path: Path) -> None:
    def list_files(site: Path) -> set[Path]:
        return {path.relative_to(site) for path in site.rglob("*")}

    site = tmp_path / "site"
    extra = write_notebook(lessons, "02_extra.ipynb", "# Extra\n\n$x$ ![A plot](<figures/a plot.svg>)")
    (lessons / "figures" / "a plot.svg").write_text("<svg/>")
    build(site, lessons)
    assert (site / "figures" / "a plot.svg").exists()
    (site / "figures" / "mine.svg").write_text("<svg/>")
    extra.unlink()
    build(site, lessons)
    build(tmp_path / "fresh", lessons)
    assert list_files(site) == list_files(tmp_path / "fresh") | {Path("figures"), Path("figures/mine.svg")}


@pytest.mark.parametrize("options", [[], ["--home", "https://example.org/lu"]])
def test_build_says_how_to_keep_links(lessons: Path, tmp_path: Path, options: list[str]) -> None:
    result = CliRunner().invoke(app, ["course", "site", str(tmp_path / "site"), "--notebooks", str(lessons), *options])
    assert result.exit_code == 0
    assert ("To keep them, pass --home" in result.stdout) == (not options)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"{", "not a valid notebook"),
        (b"\xff\xfe", "not a valid notebook"),
        (b'{"worksheets": []}', "not a valid notebook"),
        (b"[]", "not a valid notebook"),
        (b'{"cells": [], "metadata": []}', "not a valid notebook"),
        (b'{"cells": [{"cell_type": "code", "source": "x", "outputs": 7}]}', "not a valid notebook"),
        (b'{"cells": [{"cell_type": "code", "source": "x", "outputs": [7]}]}', "cannot be rendered"),
        (b'{"cells": [{"cell_type": "markdown", "source": "![a](gone.png)"}]}', "gone.png"),
        (b'{"cells": [{"cell_type": "code", "source": "figures.Race(speed=3)"}]}', "speed"),
    ],
)
def test_invalid_notebook_is_reported_before_writing(
    content: bytes, message: str, lessons: Path, tmp_path: Path
) -> None:
    (lessons / "02_odd.ipynb").write_bytes(content)
    with pytest.raises(ArgumentError, match=rf"02_odd\.ipynb.*{message}"):
        build(tmp_path / "site", lessons)
    assert not (tmp_path / "site").exists()


@pytest.mark.slow
def test_course_site_is_small_self_contained_and_free_of_solutions(tmp_path: Path) -> None:
    site = tmp_path / "site"
    pages = {page.name: page.read_text(encoding="utf-8") for page in build(site)}
    assert list(pages)[1] == "00_start_here.html"
    assert "setup cell</summary>" in pages["00_start_here.html"]
    assert len(pages) == 2 + len(list((ROOT / "notebooks").glob("*.ipynb")))  # With the index and the glossary.
    for name, page in pages.items():
        assert len(page.encode()) <= 300_000, f"{name} is too large"
        assert page.count("<h1") == 1
        assert "importlib" not in page, f"{name} shows the install cell"
        assert page.count("<!-- =") == 0
        assert "<a>" not in page, f"{name} points to a file without saying where it is"
        if name[0].isdigit():
            assert not NEEDS_KERNEL.findall(HIDDEN.sub("", page)), f"{name} has instructions for the notebook"
        for target in re.findall(r'(?:href|src)="([^"]*)"', page):
            file, _, part = unquote(html.unescape(target)).partition("#")
            if not re.match(r"\w+:", file):
                assert not file or (site / file).is_file(), f"{name} has a broken link: {target}"
                assert not part or f'id="{part}"' in pages[file or name], f"{name} has a broken link: {target}"
        assert not re.search(r'src="(?!data:)\w+:|@import|url\(http', page), f"{name} loads an external resource"
    rendered = html.unescape(re.sub(r"<[^>]+>", "", "\n".join(pages.values())))
    for solution in (ROOT / "notebooks" / "solutions").glob("*.py"):
        comments = re.findall(r"^# (?!%%).{40,}", solution.read_text(encoding="utf-8"), re.MULTILINE)
        assert comments
        assert not [comment for comment in comments if comment in rendered]


def test_linked_glossary_becomes_a_page(tmp_path: Path) -> None:
    write_notebook(tmp_path / "in", "00_start_here.ipynb", "# First\n\nSee the [glossary](../docs/glossary.md).")
    build(tmp_path / "site", tmp_path / "in")
    assert 'href="glossary.html"' in (tmp_path / "site" / "00_start_here.html").read_text("utf-8")
    assert 'href="glossary.html"' in (tmp_path / "site" / "index.html").read_text("utf-8")
    glossary = (tmp_path / "site" / "glossary.html").read_text("utf-8")
    assert "<td>Straggler</td>" in glossary
    assert '<a href="index.html">notebook</a>' in glossary
    assert '<td><a href="00_start_here.html">00</a></td>' in glossary
    assert not re.search(r"<td>\d\d</td>", glossary)


@pytest.mark.parametrize("home", ["", "https://example.org/lu"])
def test_pointer_to_the_manual_is_a_link_or_names_the_file(home: str, tmp_path: Path) -> None:
    text = "# One\n\nSee the [claims](../docs/comparisons.md#the-claims) and [core/run.py](../minilayup/core/run.py)."
    write_notebook(tmp_path / "in", "one.ipynb", text)
    index, page = (page.read_text("utf-8") for page in build(tmp_path / "site", tmp_path / "in", home=home))
    sentence = re.sub("<[^>]*>", "", re.findall("<p>(See .*)</p>", page)[0])
    if home:
        assert sentence == "See the claims and core/run.py."
    else:
        assert sentence == "See the claims (docs/comparisons.md) and minilayup/core/run.py."
    assert page.count('href="index.html#manual"') == (0 if home else 2)
    assert ('id="manual"' in index) == (not home)


def test_cell_that_waits_for_an_answer_does_not_ask_to_be_run(tmp_path: Path) -> None:
    waiting = {"output_type": "stream", "name": "stdout", "text": "Run this cell again."}
    result = {"output_type": "display_data", "data": {"text/plain": "Your curve"}}
    code = 'if lesson.has_passed("04.4", answer_04_4):\n    race()'
    cells = [{"cell_type": "code", "source": code, "outputs": [output]} for output in (waiting, result)]
    (tmp_path / "one.ipynb").write_text(json.dumps({"cells": cells}))
    page = build(tmp_path / "site", tmp_path)[1].read_text("utf-8")
    assert "Run this cell again." not in page
    assert page.count("runs your answer") == 1
    assert "Your curve" in page


def test_stored_outputs_are_shown_without_a_run(tmp_path: Path) -> None:
    bundles = [{"text/plain": ["a\n", "b"]}, {"text/markdown": ["*so", "*"]}, {"image/png": ["iV\n", "BO"]}]
    bundles.append({"text/html": ["<b onclick='x()'>", "bold</b>"], "application/json": {"a": 1}})
    outputs = [{"output_type": "stream", "name": name, "text": [f"{name}\n", "2\n"]} for name in ("stdout", "stderr")]
    outputs += [{"output_type": "display_data", "data": data} for data in bundles]
    cell = {"cell_type": "code", "source": "show()", "outputs": outputs}
    (tmp_path / "one.ipynb").write_text(json.dumps({"cells": [cell]}))
    page = build(tmp_path / "site", tmp_path)[1].read_text("utf-8")
    for expected in ("<pre>stdout\n2</pre>", "<pre>a\nb</pre>", "<em>so</em>", 'base64,iVBO"', "<b>bold</b>"):
        assert expected in page
    assert "stderr" not in page
    assert "show only their code" not in page


@pytest.mark.slow
def test_site_of_a_student_folder_has_the_links_of_the_course_site(tmp_path: Path) -> None:
    def list_links(name: str, notebooks: Path) -> dict[str, list[str]]:
        build(tmp_path / name, notebooks, home="https://example.org/lu")
        files = [*(tmp_path / name).glob("*.html"), *(tmp_path / name).glob("*.ipynb")]
        return {file.name: re.findall(r'href="[^"]*|\]\(https:[^)]*', file.read_text("utf-8")) for file in files}

    assert list_links("copy", lesson_folder(tmp_path / "student")) == list_links("original", shipped_notebooks())


def test_folder_with_only_system_files_counts_as_empty(lessons: Path, tmp_path: Path) -> None:
    site = tmp_path / "site"
    (site / ".git").mkdir(parents=True)
    for name in (".DS_Store", ".nojekyll", "Thumbs.db", "desktop.ini"):
        (site / name).write_text("kept")
    assert "glossary" not in build(site, lessons)[0].read_text("utf-8")
    assert (site / ".nojekyll").read_text() == "kept"
