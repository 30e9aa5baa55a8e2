"""The course as static pages: the lessons to read, their living figures to play with, and no kernel.

A page needs nothing but the folder it lies in, so the site works from a disk and at any address.
"""

from __future__ import annotations

import ast
import html
import json
import posixpath
import re
import shutil
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

from markdown_it.token import Token

from ...errors import ArgumentError
from ..bundled import shipped_notebooks
from ..figures import Figure, Living
from ..notebook import source
from .markdown import Link, code, prose, words
from .outputs import Output, run, shown
from .templates import MADE, Lesson, chart, front, page

PICTURES = [".svg", ".png", ".jpg", ".jpeg", ".gif", ".webp"]
CHECKS = re.compile(r"\s*check\(")
COST = re.compile(r"<p>([^<]{0,9}\d+ minutes[^;<]*)[^<]*</p>")  # how long the lesson takes; then what its machine needs
STILL = re.compile(r"^!\[[^\]]*\]\([^)]*\)$", re.MULTILINE)
LIVING = re.compile(r"minilayup-[0-9a-f]{32}")  # a figure's own name, another one each time
LISTED = re.compile(r"^\|[^|]*\]\(([^|)]+\.ipynb)\)[^|]*\|([^|]+)\|", re.MULTILINE)  # a row of README.md
SENTENCES = re.compile(r"(?<=[.?!])\s+")
SET_UP = "<details><summary>In the notebook the lesson begins with this cell</summary>\n{}</details>\n"
FIRST = "<details><summary>Your guess first; then see what it prints</summary>\n{}</details>\n"
ONLY_CODE = """<p class="aside">On this page you see the code. The notebook also shows what it prints and draws:
<a href="index.html#notebooks">how to open it</a>.</p>
"""
EXERCISES = """<p class="aside">In the notebook a check answers you in words:
<a href="index.html#notebooks">how to open it</a>.</p>
"""


def build(
    folder: Path,
    notebooks: Path | None = None,
    home: str = "",
    begins: Callable[[Path], None] | None = None,
) -> list[Path]:
    """Write the site into a folder; returns its pages, the list of lessons first.

    Args:
        folder: an earlier site in it is replaced; files that somebody has put beside that one stay.
        notebooks: default the course's own.
        home: address of the repository, to which links to its other files lead; without it they are plain text.
        begins: if given, each notebook is run, and the pages show what its cells put out; told of each before it runs.

    Raises: `ArgumentError` if something else is in the folder, or for a notebook that cannot be shown or run; nothing
        has been written then.
    """
    where = shipped_notebooks() if notebooks is None else notebooks
    files = sorted(where.glob("*.ipynb"))
    if not files:
        raise ArgumentError(f"there is no notebook (*.ipynb) in {str(where)!r}")
    earlier = _earlier(folder)
    lessons = [_lesson(file, home.rstrip("/"), begins) for file in files]
    asked = _questions(where / "README.md")
    for file, lesson in zip(files, lessons):
        lesson.about = asked.get(file.name, lesson.about)
    pages = {"index.html": front(lessons, home)}
    for before, lesson, after in zip([None, *lessons], lessons, [*lessons[1:], None]):
        pages[lesson.file] = page(lesson, before, after)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, text in pages.items():
            (folder / name).write_text(text, encoding="utf-8")
        for old in earlier - {folder / name for name in pages}:
            old.unlink()
        copies = {name: file for lesson in lessons for name, file in lesson.pictures.items()}
        for name, file in {**copies, "site.css": Path(__file__).with_name("site.css")}.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, folder / name)
    except OSError as error:
        raise ArgumentError(f"folder={str(folder)!r} cannot be written to ({error.strerror}): choose another") from None
    return [folder / name for name in pages]


def _earlier(folder: Path) -> set[Path]:
    """The pages of an earlier site in the folder; refuses one that holds something else."""
    if not folder.exists():
        return set()
    if not folder.is_dir():
        raise ArgumentError(f"folder={str(folder)!r} is a file: choose another name")
    pages = {path for path in folder.glob("*.html") if MADE in path.read_text(encoding="utf-8", errors="replace")}
    if any(folder.iterdir()) and folder / "index.html" not in pages:
        raise ArgumentError(f"folder={str(folder)!r} is not empty, and holds no earlier site: choose another")
    return pages


def _questions(table: Path) -> dict[str, str]:
    """The question of each notebook, by its file's name, where the folder has a table of them."""
    text = table.read_text(encoding="utf-8", errors="replace") if table.is_file() else ""
    return {unquote(name): question.strip() for name, question in LISTED.findall(text)}


def _lesson(file: Path, home: str, begins: Callable[[Path], None] | None) -> Lesson:
    """A notebook, read as a lesson."""
    try:
        cells = json.loads(file.read_text(encoding="utf-8"))["cells"]
        texts = [(cell["cell_type"], source(cell)) for cell in cells]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ArgumentError(f"{str(file)!r} is no notebook that Jupyter 4 or later has written: {error!r}") from None
    lesson = Lesson(f"{file.stem}.html")
    outputs = None
    if begins is not None:
        begins(file)
        try:
            outputs = run(file, cells)
        except ArgumentError as error:
            raise ArgumentError(f"{str(file)!r} cannot be run: {error}") from None
    try:
        lesson.body = "".join(_cells(lesson, texts, outputs, lambda target: _link(target, file, home, lesson.pictures)))
    except Exception as error:  # whatever a figure's arguments or an odd text lead to, its reader must know where it is
        raise ArgumentError(f"{str(file)!r} cannot be shown: {error}") from error
    return lesson


def _cells(
    lesson: Lesson, cells: list[tuple[str, str]], outputs: list[list[Output]] | None, link: Link
) -> Iterator[str]:
    """The lesson's cells as HTML; on the way the lesson gets its name and its question."""
    made = [_figure(text) if kind == "code" else None for kind, text in cells]
    first = next(filter(None, made), None)
    still, opening, explained, warned = "", "", False, outputs is not None
    if not cells or cells[0][0] != "markdown":
        yield _name(lesson, [])
    for k, (kind, text) in enumerate(cells):
        figure = made[k]
        if kind == "markdown":
            if k == 0 and first and (found := STILL.search(text)):  # the picture waits for its figure
                still = prose(found[0], link)[0] if isinstance(first, Figure) else ""
                text = text.replace(found[0], "")
            written, tokens = prose(text, link)
            if k == 0:
                written = _name(lesson, tokens) + COST.sub(r'<p class="cost">\1</p>', written)
            if opening and any(made[:k]) and not text.lstrip().startswith("<details"):
                yield opening  # what opens the notebook stands between nobody and the figure
                opening = ""
            yield written
        elif kind != "code" or not text.strip():
            continue
        elif isinstance(figure, Living):
            yield LIVING.sub(f"figure-{k}", figure.page()) + "\n"
        elif figure is not None:
            yield chart(figure, still)
            still = ""
        elif k == 1 and first:
            opening = SET_UP.format(code(text))
        elif not CHECKS.match(text):
            if not warned and _speaks(text):
                warned = True
                yield ONLY_CODE
            yield code(text)
            if outputs and (put_out := shown(outputs[k], link)):
                yield FIRST.format(put_out) if any(made[k:]) and not any(made[:k]) else put_out
        elif not explained:
            explained = True
            yield EXERCISES
    yield opening


def _name(lesson: Lesson, tokens: Sequence[Token]) -> str:
    """Give the lesson its title and its question; returns a heading if its text has none."""
    blocks = [(opens.type, words(inside)) for opens, inside in pairwise(tokens) if inside.type == "inline"]
    titles = [text for kind, text in blocks if kind == "heading_open"]
    told = " ".join(text for kind, text in blocks if kind == "paragraph_open")
    lesson.title = titles[0] if titles else Path(lesson.file).stem.replace("_", " ")
    sentences = SENTENCES.split(told.strip())
    asks = [one.endswith("?") for one in sentences]
    last = len(asks) - 1 - asks[::-1].index(True) if any(asks) else 0
    begin = max((k for k in range(last) if not asks[k]), default=0)  # what the last question is about
    lesson.about = " ".join(sentences[begin : last + 1])
    return "" if titles else f"<h1>{html.escape(lesson.title)}</h1>\n"


def _speaks(text: str) -> bool:
    """Whether code puts something out, as far as one can see: it prints, or ends with something to show."""
    try:
        body = ast.parse(text).body
    except (SyntaxError, ValueError):  # a line for IPython
        return True
    calls = [node.func for node in ast.walk(ast.Module(body, [])) if isinstance(node, ast.Call)]
    return bool(body) and (isinstance(body[-1], ast.Expr) or any(ast.unparse(call) == "print" for call in calls))


def _figure(text: str) -> Living | Figure | None:
    """The figure that a cell ends with, if the cell says all that it is made from."""
    try:
        *before, last = ast.parse(text).body
    except (SyntaxError, ValueError):  # such as a line for IPython; or nothing at all
        return None
    shown = last.value if isinstance(last, ast.Expr) else None
    if isinstance(shown, ast.Name):  # lab = figures.StalenessLab(), then lab
        given = {ast.unparse(one.targets[0]): one.value for one in before if isinstance(one, ast.Assign)}
        shown = given.get(shown.id)
    if not isinstance(shown, ast.Call):
        return None
    room, _, name = ast.unparse(shown.func).partition(".")
    kind = getattr(import_module("..figures", __package__), name, None) if room == "figures" else None
    if not (isinstance(kind, type) and issubclass(kind, (Living, Figure))):
        return None
    try:
        values = [ast.literal_eval(value) for value in shown.args]
        named = {str(keyword.arg): ast.literal_eval(keyword.value) for keyword in shown.keywords}
    except ValueError:  # made from what only the kernel knows
        return None
    made: Living | Figure = kind(*values, **named)
    return made


def _link(target: str, file: Path, home: str, pictures: dict[str, Path]) -> str | None:
    """Where a notebook's link or picture leads to on the site; None: nowhere."""
    parts = urlsplit(target)
    if parts.scheme or parts.netloc or not parts.path:
        return target
    name = posixpath.normpath(unquote(parts.path))
    end = f"#{parts.fragment}" if parts.fragment else ""
    beside = file.parent / name
    if not name.startswith(("..", "/")):
        if name.endswith(".ipynb") and beside.parent == file.parent and beside.is_file():
            return quote(beside.stem) + ".html" + end
        if name == "README.md":
            return "index.html"
        if beside.suffix.lower() in PICTURES:
            if not beside.is_file():
                raise ArgumentError(f"its picture {target!r} is not there")
            pictures[name] = beside
            return quote(name)
    path = posixpath.normpath(f"notebooks/{name}")
    return f"{home}/blob/HEAD/{quote(path)}{end}" if home and not path.startswith(("..", "/")) else None
