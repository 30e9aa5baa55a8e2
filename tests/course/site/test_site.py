"""The course as static pages: each page is whole without the others, and users' text stays text."""

from __future__ import annotations

import html
import json
import re
import sys
from pathlib import Path
from urllib.parse import unquote

import pytest

from minilayup import ArgumentError
from minilayup.course.site.builder import build
from minilayup.course.site.markdown import prose

ROOT = Path(__file__).parents[3]
TITLE = """# 00 · First

It is true. Some are late.
Who waits? <span class="notebook">Run it.</span>

![The picture](figures/one.svg)

5 minutes to read; 3 GB of memory."""
MEANING = '<details class="meaning"><summary>What it means</summary>\n\nAll *wait*.\n\n</details>'


def notebook(folder: Path, name: str, *cells: str | tuple[str, str]) -> Path:
    """A notebook of Markdown cells and, as (code,) with a reason to be there, of code cells."""
    written = [
        {"cell_type": "markdown", "source": cell.splitlines(keepends=True)}
        if isinstance(cell, str)
        else {"cell_type": "code", "source": cell[1], "outputs": [{"text": "x" * 10**6}], "execution_count": 7}
        for cell in cells
    ]
    path = folder / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({"cells": written, "metadata": {}, "nbformat": 4}), encoding="utf-8")
    return path


@pytest.fixture
def lessons(tmp_path: Path) -> Path:
    """Two lessons, the first with a living figure, the second with a chart."""
    folder = tmp_path / "notebooks"
    setup = ("code", 'lesson = course.open("00")')
    notebook(folder, "00_first.ipynb", TITLE, setup, ("code", "race = figures.Race()\nrace"), MEANING,
             "## Exercises\n\n[Next](01_zweite.ipynb#Ende), [data](../data/x.csv)", ("code", "answer_00_1 = ..."),
             ("code", 'check("00.1", answer_00_1)'))  # fmt: skip
    notebook(folder, "01_zweite.ipynb", "# 01 · Zweite Lektion: größer", ("code", "figures.ControlSampler()"), MEANING)
    (folder / "figures").mkdir()
    (folder / "figures" / "one.svg").write_text("<svg/>")
    return folder


def test_a_lesson_asks_first_and_is_alive(lessons: Path, tmp_path: Path) -> None:
    pages = build(tmp_path / "site", lessons)
    assert [page.name for page in pages] == ["index.html", "00_first.html", "01_zweite.html"]
    index, first, second = (page.read_text(encoding="utf-8") for page in pages)
    assert "00 · First" in index and "<span>Some are late. Who waits?</span>" in index
    assert "5 minutes to read<" in first and "3 GB" not in first
    places = [
        first.index(words)
        for words in ("Who waits?", 'id="figure-2"', "What it means", "begins with this cell", "answer_00_1")
    ]
    assert places == sorted(places), "the figure comes first, what opens the notebook later"
    assert "show(figure, " in first and "figures.Race" not in first and "check(" not in first and "xxx" not in first
    assert "one.svg" not in first, "a still picture stands above the living one"
    assert 'href="01_zweite.html#Ende"' in first and 'rel="next" href="01_zweite.html"' in first
    assert "x.csv" not in first and "<span>data</span>" in first
    assert 'rel="prev" href="00_first.html"' in second and "größer" in second
    assert "The answer" in second and "<svg" in second


def test_a_notebook_without_words_has_a_page(lessons: Path, tmp_path: Path) -> None:
    notebook(lessons, "02_only_code.ipynb", ("code", "%timeit 1 < 2"))
    notebook(lessons, "03_empty.ipynb")
    code, nothing = (page.read_text(encoding="utf-8") for page in build(tmp_path / "site", lessons)[3:])
    assert "<h1>02 only code</h1>" in code and "&lt;" in code and "<h1>03 empty</h1>" in nothing


def test_a_chart_tells_all_with_its_answer_and_sets_no_goals(lessons: Path, tmp_path: Path) -> None:
    notebook(
        lessons, "02_charts.ipynb", "# Charts", ("code", "figures.StepDissector()"), ("code", "figures.Scheduler()")
    )
    page = build(tmp_path / "site", lessons)[3].read_text(encoding="utf-8")
    assert "The others: MLP" in page and "MLP: ?" not in page and "goals" not in page


def test_a_page_says_once_that_it_shows_only_code(lessons: Path, tmp_path: Path) -> None:
    notebook(lessons, "02_code.ipynb", "# Code", ("no output", "x = 1"), ("output", "print(x)"), ("output", "x"))
    pages = [page.read_text(encoding="utf-8") for page in build(tmp_path / "site", lessons)]
    assert [page.count("you see the code") for page in pages] == [0, 0, 0, 1]
    assert pages[3].index(">x</span>") < pages[3].index("you see the code") < pages[3].index(">print</span>")


PRINTS = """import sys
print("a < b\\n10 %\\r\\x1b[31m20 %")
print("on the way", file=sys.stderr)"""
DISPLAYS = """from IPython.display import HTML, Markdown, display
display(HTML("<style>p {}</style><table><caption>C</caption><tr onclick='x()'><td>7</td></tr></table>"))
display(HTML('<svg aria-label="A &amp; B" onload="alert(1)"></svg>'), HTML("<script>alert(2)</script>"))
display(Markdown("*so*"))
display({"image/png": "iVBO"}, raw=True)"""


def test_what_cells_put_out_is_shown_and_nothing_of_it_runs(tmp_path: Path) -> None:
    pytest.importorskip("nbclient")
    notebook(tmp_path / "own", "one.ipynb", "# One", ("prints", PRINTS), ("displays", DISPLAYS),
             ("a check", "check = print"), ("its answer", 'check("not tried yet")'))  # fmt: skip
    begun: list[Path] = []
    page = build(tmp_path / "site", tmp_path / "own", begins=begun.append)[1].read_text(encoding="utf-8")
    assert [file.name for file in begun] == ["one.ipynb"]
    assert "<pre>a &lt; b\n20 %</pre>" in page and "<pre>on the way" not in page and "you see the code" not in page
    assert "<caption>C</caption>" in page and "<td>7</td>" in page and "<tr onclick" not in page
    assert 'alt="A &amp; B"' in page and "a figure stands" in page
    assert not re.search("<(script|style|svg aria)", page)
    assert "<em>so</em>" in page and 'src="data:image/png;base64,iVBO"' in page and "not tried yet" not in page


def test_a_cell_that_fails_is_named_with_its_cause(tmp_path: Path) -> None:
    pytest.importorskip("nbclient")
    notebook(tmp_path / "own", "one.ipynb", "# One", ("fails", "\nhalf = 1 / 0"))
    with pytest.raises(ArgumentError, match=r"one\.ipynb.*cell 2.*half = 1 / 0.*ZeroDivisionError: division by zero"):
        build(tmp_path / "site", tmp_path / "own", begins=lambda file: None)
    assert not (tmp_path / "site").exists()


def test_without_nbclient_one_is_told_what_to_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "nbclient", None)
    notebook(tmp_path / "own", "one.ipynb", "# One")
    with pytest.raises(ArgumentError, match=r"nbclient is missing.*pip install"):
        build(tmp_path / "site", tmp_path / "own", begins=lambda file: None)


def test_the_list_has_the_questions_of_the_folders_own_table(lessons: Path, tmp_path: Path) -> None:
    table = "| lesson | its question |\n|---|---|\n| [01](01_zweite.ipynb) | Wie groß < 2? |\n"
    (lessons / "README.md").write_text(table, encoding="utf-8")
    index = build(tmp_path / "site", lessons)[0].read_text(encoding="utf-8")
    assert "<span>Wie groß &lt; 2?</span>" in index and "<span>Some are late. Who waits?</span>" in index
    assert "Ask whoever gave you these pages" in index


def test_links_lead_to_the_repository_if_its_address_is_given(lessons: Path, tmp_path: Path) -> None:
    page = build(tmp_path / "site", lessons, home="https://example.org/lu/")[1].read_text(encoding="utf-8")
    assert 'href="https://example.org/lu/blob/HEAD/data/x.csv"' in page


def test_a_site_is_replaced_and_nothing_else(lessons: Path, tmp_path: Path) -> None:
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
        with pytest.raises(ArgumentError, match="choose another"):
            build(folder, lessons)
    with pytest.raises(ArgumentError, match="no notebook"):
        build(site, tmp_path)


@pytest.mark.parametrize(
    ("written", "said"),
    [
        (b"{", "no notebook"),
        (b"\xff\xfe", "no notebook"),
        (b'{"worksheets": []}', "no notebook"),
        (b'{"cells": [{"cell_type": "markdown", "source": "![a](gone.png)"}]}', "gone.png"),
        (b'{"cells": [{"cell_type": "code", "source": "figures.Race(speed=3)"}]}', "speed"),
    ],
)
def test_a_notebook_that_cannot_be_shown_is_named_and_nothing_is_written(
    written: bytes, said: str, lessons: Path, tmp_path: Path
) -> None:
    (lessons / "02_odd.ipynb").write_bytes(written)
    with pytest.raises(ArgumentError, match=rf"02_odd\.ipynb.*{said}"):
        build(tmp_path / "site", lessons)
    assert not (tmp_path / "site").exists()


def test_users_text_stays_text() -> None:
    text = """a < b, <T> and <script>alert(1)</script> <em onclick="x()">so</em> <a href="javascript:x()">l</a>

<script>
alert(2)
</script>

| 5 $ | 6 $ |
|---|---|
| 24 %<!-- =lesson01 cnn.share .0% --> | `<b>` |

$\\eta < 1$ and $\\unheard{x}$
"""
    shown, _ = prose(text, lambda target: target)
    assert "<script" not in shown and "onclick" not in shown and "javascript" not in shown
    assert "a &lt; b, &lt;T&gt; and &lt;script&gt;alert(1)&lt;/script&gt; <em>so</em>" in shown
    assert "<th>5 $</th>" in shown and "<td>24\N{NO-BREAK SPACE}%</td>" in shown and "<code>&lt;b&gt;</code>" in shown
    assert 'aria-label="\\eta &lt; 1"' in shown and "<code>\\unheard{x}</code>" in shown


def test_the_course_is_whole_and_light_and_gives_no_solutions(tmp_path: Path) -> None:
    site = tmp_path / "site"
    pages = {page.name: page.read_text(encoding="utf-8") for page in build(site)}
    assert list(pages)[1] == "00_start_here.html" and len(pages) == 1 + len(list((ROOT / "notebooks").glob("*.ipynb")))
    for name, page in pages.items():
        assert len(page.encode()) <= 300_000, f"{name} is too heavy"
        assert page.count("<h1") == 1 and page.count("<!-- =") == 0
        for target in re.findall(r'(?:href|src)="([^"]*)"', page):
            file, _, part = unquote(html.unescape(target)).partition("#")
            if not re.match(r"\w+:", file):
                assert not file or (site / file).is_file(), f"{name} leads to {target}"
                assert not part or f'id="{part}"' in pages[file or name], f"{name} leads to {target}"
        assert not re.search(r'src="\w+:|@import|url\(http', page), f"{name} loads something from elsewhere"
    shown = html.unescape(re.sub(r"<[^>]+>", "", "\n".join(pages.values())))
    for solution in (ROOT / "notebooks" / "solutions").glob("*.py"):
        reasons = re.findall(r"^# (?!%%).{40,}", solution.read_text(encoding="utf-8"), re.MULTILINE)
        assert reasons and not [reason for reason in reasons if reason in shown]
