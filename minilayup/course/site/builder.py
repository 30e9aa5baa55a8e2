"""Conversion of the lesson notebooks to a static website whose browser figures work without a kernel.

Pages load only files from the site's folder, so the site works from a local disk and under any URL.
"""

import ast
import html
import json
import os
import posixpath
import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote, urlsplit

from markdown_it.token import Token

from ...errors import ArgumentError
from .. import figures
from ..bundled import find_original, locate, shipped_notebooks
from ..figures import LayUpTimeline, Living
from ..hosted import IMAGE_TYPES, LINK, is_install_cell
from ..notebook import HARDWARE_PREFIX, WIDGET_ID, source
from ..origin import Origin, to_origin
from ..writing import explain_write_errors, write_file
from .downloads import find_previous_downloads, prepare_downloads, render_links
from .markdown import extract_text, render_code, render_markdown
from .outputs import Output, render_outputs, run_notebook
from .sanitizer import LinkResolver
from .templates import GENERATOR_TAG, GLOSSARY_PAGE, MANUAL_ID, LessonPage, render_figure, render_index, render_lesson

FOLDER = Path(__file__).parent
GLOSSARY = "docs/glossary.md"
SYSTEM_PREFIXES = (".", "Thumbs.db", "desktop.ini")  # Of files that Git and file managers leave in an "empty" folder.
ASSET_RECORD = "<!-- A rebuild replaces these files: {} -->\n"  # Unlike pages, they cannot carry a mark of their own.
CHECK_CALL = re.compile(r"\s*check\(")
# Captures a lesson's duration without the hardware requirements that follow it.
DURATION = re.compile(r"<p>([^<]{0,9}\d+ minutes[^;<]*)[^<]*</p>")
PREVIEW_IMAGE = re.compile(r"^!\[[^\]]*\]\([^)]*\)$", re.MULTILINE)
README_ROW = re.compile(r"^\|[^|]*\]\(([^|)]+\.ipynb)\)[^|]*\|([^|]+)\|", re.MULTILINE)
SENTENCE_BREAK = re.compile(r"(?<=[.?!])\s+")

COLLAPSED_SETUP = "<details><summary>The notebook’s setup cell</summary>\n{}</details>\n"
COLLAPSED_OUTPUT = "<details><summary>Make a prediction, then show the output</summary>\n{}</details>\n"
NO_OUTPUT_NOTICE = """<p class="aside">Some cells show only their code here. To see their output,
<a href="index.html#notebooks">open the notebook</a>.</p>
"""
HARDWARE_NOTICE = """<p class="aside">This code trains on your own CPU or GPUs. To run it,
<a href="index.html#notebooks">open the notebook</a>.</p>
"""
WIDGET_NOTICE = """<p class="aside">This page has no controls for these steps. To try them yourself,
<a href="index.html#notebooks">open the notebook</a>.</p>
"""
ANSWER_NOTICE = """<p class="aside">This code runs your answer. To see its output,
<a href="index.html#notebooks">open the notebook</a>.</p>
"""
EXERCISE_NOTICE = """<p class="aside">To check your answers and get feedback,
<a href="index.html#notebooks">open the notebook</a>.</p>
"""


class _Cell(NamedTuple):
    """A notebook cell's type, such as "code" or "markdown", its source text, and its ID or ""."""

    type: str
    text: str
    id: str

    @property
    def is_setup(self) -> bool:
        """True for the cell that opens the lesson, even if an editor has changed its ID."""
        return self.id == "setup" or "course.open(" in self.text

    @property
    def needs_hardware(self) -> bool:
        """True if the cell trains on the reader's machine."""
        return self.id.startswith(HARDWARE_PREFIX)

    @property
    def is_widget(self) -> bool:
        """True if the cell shows controls that need a kernel."""
        return "TrainingLab(" in self.text

    @property
    def needs_answer(self) -> bool:
        """True if the cell displays its result only after an exercise's check has passed."""
        return "lesson.has_passed(" in self.text


def build(
    folder: Path,
    notebooks: Path | None = None,
    home: str | Origin = "",
    begins: Callable[[Path], None] | None = None,
) -> list[Path]:
    """Build the course website and return the paths of its pages, starting with the index.

    Args:
        folder: The output folder. A previous site in it is replaced, and files added to that site are kept.
        notebooks: The folder of notebooks to publish. Defaults to the course notebooks.
        home: The repository URL or `Origin` to install from and link to. Without it, the site offers no notebooks for
            download, and names the files of the manual and the source instead of linking to them.
        begins: Called with each notebook's path before it runs. If None, pages show the stored outputs.

    Raises:
        ArgumentError: If the folder is neither empty nor a previous site, or a notebook cannot be rendered or run.
            Nothing is written in these cases.
    """
    origin = to_origin(home)
    notebooks = notebooks or shipped_notebooks()
    files = sorted(notebooks.glob("*.ipynb"))
    if not files:
        raise ArgumentError(f"{str(notebooks)!r} contains no notebooks. Choose a folder with .ipynb files.")
    previous_files = _find_previous_pages(folder) | _find_previous_assets(folder) | find_previous_downloads(folder)
    for copy in (folder / file.name for file in files):
        if origin.location and copy.exists() and copy not in previous_files:
            raise ArgumentError(f"{copy} is not from a previous site and would be replaced. Move it elsewhere.")

    lessons = [_convert_notebook(file, origin, on_run=begins) for file in files]
    questions = _read_questions(notebooks / "README.md")
    for file, lesson in zip(files, lessons):
        lesson.description = questions.get(file.name, lesson.description)
        if origin.location:
            lesson.links = render_links(file.name, origin)

    has_glossary = any(f'"{GLOSSARY_PAGE}' in lesson.body for lesson in lessons)
    pages = {"index.html": render_index(lessons, origin.website, has_glossary)}
    assets = {"site.css": FOLDER / "site.css"}
    if any(lesson.has_formulas for lesson in lessons):
        for pattern in ("math.js", "katex/katex.*", "katex/fonts/*", "katex/LICENSE"):
            assets |= {file.relative_to(FOLDER).as_posix(): file for file in FOLDER.glob(pattern)}
    for previous, lesson, following in zip([None, *lessons], lessons, [*lessons[1:], None]):
        pages[lesson.file] = render_lesson(lesson, previous, following)
        assets.update(lesson.images)
    if has_glossary:
        pages[GLOSSARY_PAGE] = _render_glossary(files[0], origin)

    pages["index.html"] += ASSET_RECORD.format(" ".join(map(quote, sorted([*assets, *origin.files]))))
    contents = {name: text.encode() for name, text in pages.items()}
    if origin.location:
        contents |= prepare_downloads(files, origin)

    with explain_write_errors(folder):
        contents |= {name: file.read_bytes() for name, file in assets.items()}
        # Delete first, because an old and a new name may be the same file if they differ only in case.
        for obsolete in previous_files - {folder / name for name in contents}:
            obsolete.unlink()
            for parent in obsolete.relative_to(folder).parents[:-1]:
                if not any((folder / parent).iterdir()):
                    (folder / parent).rmdir()
        for name, content in contents.items():
            write_file(folder / name, content)
    return [folder / name for name in pages]


def _render_glossary(notebook: Path, origin: Origin) -> str:
    """Render the manual's glossary as a page beside that of ``notebook``."""

    def rebase(link: re.Match[str]) -> str:
        if not link["target"] or urlsplit(link["target"]).scheme:
            return link[0]
        return f"[{link['label']}]({posixpath.relpath(f'docs/{link["target"]}', 'notebooks')})"

    resolve = partial(_resolve_link, file=notebook, origin=origin, images={})
    text = LINK.sub(rebase, locate(GLOSSARY).read_text("utf-8"))
    body, _ = render_markdown(_name_absent_files(text, resolve), resolve)
    return render_lesson(LessonPage(GLOSSARY_PAGE, "Glossary", "The terms of the course.", body), None, None)


def _find_previous_pages(folder: Path) -> set[Path]:
    """Return the pages that an earlier build left in the folder, and reject a folder that holds something else."""
    if not folder.exists():
        return set()
    if not folder.is_dir():
        raise ArgumentError(f"folder={str(folder)!r} is a file. Choose another name.")

    pages = {path for path in folder.glob("*.html") if GENERATOR_TAG.encode() in path.read_bytes()}
    is_empty = all(path.name.startswith(SYSTEM_PREFIXES) for path in folder.iterdir())
    if not is_empty and folder / "index.html" not in pages:
        raise ArgumentError(f"folder={str(folder)!r} is not empty and is not a previous site. Choose another folder.")
    return pages


def _find_previous_assets(folder: Path) -> set[Path]:
    """Return the images and other files that an earlier build copied into the folder, and recorded in its index."""
    index = folder / "index.html"
    record = re.search(ASSET_RECORD.format("(.*)"), index.read_text("utf-8", "replace")) if index.is_file() else None
    names = set(map(unquote, record[1].split())) if record else set()
    return {path for path in folder.rglob("*") if path.relative_to(folder).as_posix() in names}


def _read_questions(readme: Path) -> dict[str, str]:
    """Map notebook file names to their lead questions, using the lesson table in the README if there is one."""
    try:
        text = readme.read_text(encoding="utf-8") if readme.is_file() else ""
    except UnicodeDecodeError:
        raise ArgumentError(f"{str(readme)!r} is not a UTF-8 text file. Save it with the encoding UTF-8.") from None
    return {unquote(name): question.strip() for name, question in README_ROW.findall(text)}


def _convert_notebook(file: Path, origin: Origin, on_run: Callable[[Path], None] | None) -> LessonPage:
    """Convert a notebook to a lesson page, running it first if ``on_run`` is given."""
    try:
        document = json.loads(file.read_bytes())
        # Emptied instead of removed, so that error messages count cells as the notebook does.
        raw_cells = [{**cell, "source": ""} if is_install_cell(cell) else cell for cell in document["cells"]]
        cells = [_Cell(cell["cell_type"], source(cell), str(cell.get("id", ""))) for cell in raw_cells]
        outputs = [list(cell.get("outputs", [])) for cell in raw_cells]
        if not all(isinstance(part.get("metadata", {}), dict) for part in (document, *raw_cells)):
            raise TypeError("metadata must be a JSON object")
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise ArgumentError(
            f"{str(file)!r} is not a valid notebook ({error!r}). Save it with Jupyter 4 or later."
        ) from None

    if on_run is not None:
        on_run(file)
        try:
            results = run_notebook(file, raw_cells)
        except ArgumentError as error:
            raise ArgumentError(f"{str(file)!r} cannot be run. {error}") from None
        for index, cell in enumerate(cells):
            # A widget's stored plot shows all steps, and a run only the first. A running widget has two outputs.
            if cell.id != WIDGET_ID or len(outputs[index]) != 1:
                outputs[index] = results[index]

    lesson = LessonPage(f"{file.stem}.html")
    resolve = partial(_resolve_link, file=file, origin=origin, images=lesson.images)
    try:
        lesson.body = "".join(_render_cells(lesson, cells, outputs, resolve, has_run=on_run is not None))
    except Exception as error:  # Figure arguments and unusual text can raise anything, so name the notebook.
        raise ArgumentError(f"{str(file)!r} cannot be rendered: {error}") from error
    return lesson


def _render_cells(
    lesson: LessonPage, cells: list[_Cell], outputs: list[list[Output]], resolve: LinkResolver, has_run: bool
) -> Iterator[str]:
    """Yield the HTML for a notebook's cells, and set the page's title and description from the first cell."""
    cell_figures = [_create_figure(cell.text) if cell.type == "code" else None for cell in cells]
    has_figure = any(cell_figures)
    lesson.has_timeline = any(isinstance(figure, LayUpTimeline) for figure in cell_figures)
    deferred_setup = ""  # The setup cell moves below the first figure, so that readers reach the figure sooner.
    needs_exercise_notice = True
    needs_hardware_notice = True
    needs_output_notice = not has_run

    if not cells or cells[0].type != "markdown":
        yield _set_metadata(lesson, [])

    for index, (cell, figure) in enumerate(zip(cells, cell_figures)):
        text = cell.text
        is_before_figure = has_figure and not any(cell_figures[:index])

        if cell.type == "markdown":
            if index == 0 and has_figure:  # The figure makes its preview image redundant.
                text = PREVIEW_IMAGE.sub("", text, count=1)

            markup, tokens = render_markdown(_name_absent_files(text, resolve), resolve)
            if index == 0:
                markup = _set_metadata(lesson, tokens) + DURATION.sub(r'<p class="cost">\1</p>', markup)
            if deferred_setup and not is_before_figure and not text.lstrip().startswith("<details"):
                yield deferred_setup
                deferred_setup = ""
            yield markup
        elif cell.type != "code" or not text.strip():
            continue
        elif figure is not None:
            yield render_figure(figure, f"figure-{index}")
        elif is_before_figure and not deferred_setup and cell.is_setup:
            deferred_setup = COLLAPSED_SETUP.format(render_code(text))
        elif CHECK_CALL.match(text):
            if needs_exercise_notice:
                needs_exercise_notice = False
                yield EXERCISE_NOTICE
        elif cell.needs_answer and not any("data" in output for output in outputs[index]):
            yield ANSWER_NOTICE + render_code(text)  # Its only output asks the reader to run it again.
        else:
            if cell.is_widget:
                yield WIDGET_NOTICE
            elif cell.needs_hardware:
                if needs_hardware_notice:
                    needs_hardware_notice = False
                    yield HARDWARE_NOTICE
            elif needs_output_notice and not outputs[index] and _has_output(text):
                needs_output_notice = False
                yield NO_OUTPUT_NOTICE
            yield render_code(text)
            if markup := render_outputs(outputs[index], resolve):
                # Output above the first figure could give away the answer to its question.
                yield COLLAPSED_OUTPUT.format(markup) if is_before_figure else markup

    yield deferred_setup


def _set_metadata(lesson: LessonPage, tokens: Sequence[Token]) -> str:
    """Set a lesson page's title and description from parsed Markdown.

    Returns:
        An ``<h1>`` element made from the file name if the Markdown has no heading, and "" otherwise.
    """
    headings = [extract_text(text) for opening, text in pairwise(tokens) if opening.type == "heading_open"]
    paragraphs = [extract_text(text) for opening, text in pairwise(tokens) if opening.type == "paragraph_open"]

    lesson.title = headings[0] if headings else Path(lesson.file).stem.replace("_", " ")
    lesson.description = _extract_question(" ".join(paragraphs))
    return "" if headings else f"<h1>{html.escape(lesson.title)}</h1>\n"


def _extract_question(text: str) -> str:
    """Return a text's last questions with the sentence that introduces them, or else its first sentence."""
    sentences = SENTENCE_BREAK.split(text.strip())
    questions = {index for index, sentence in enumerate(sentences) if sentence.endswith("?")}
    last = max(questions, default=0)
    first = max(set(range(last)) - questions, default=0)
    return " ".join(sentences[first : last + 1])


def _has_output(code: str) -> bool:
    """Return whether a cell appears to produce output: it calls ``print`` or ends with an expression."""
    try:
        tree = ast.parse(code)
    except SyntaxError, ValueError:  # An IPython magic command.
        return True
    if tree.body and isinstance(tree.body[-1], ast.Expr):
        return True
    return any(isinstance(node, ast.Call) and ast.unparse(node.func) == "print" for node in ast.walk(tree))


def _create_figure(code: str) -> Living | None:
    """Create the figure that a cell displays, or return None unless it displays one with only literal arguments."""
    try:
        *statements, last = ast.parse(code).body
    except SyntaxError, ValueError:  # An IPython magic command or an empty cell.
        return None

    expression = last.value if isinstance(last, ast.Expr) else None
    if isinstance(expression, ast.Name):  # For example, `race = figures.Race()` followed by `race`.
        variables = {ast.unparse(node.targets[0]): node.value for node in statements if isinstance(node, ast.Assign)}
        expression = variables.get(expression.id)
    if not isinstance(expression, ast.Call):
        return None

    module, _, name = ast.unparse(expression.func).partition(".")
    figure_class = getattr(figures, name, None) if module == "figures" else None
    if not (isinstance(figure_class, type) and issubclass(figure_class, Living)):
        return None

    try:
        args = [ast.literal_eval(value) for value in expression.args]
        kwargs = {str(keyword.arg): ast.literal_eval(keyword.value) for keyword in expression.keywords}
    except ValueError:  # An argument exists only in a running kernel.
        return None
    return figure_class(*args, **kwargs)


def _name_absent_files(text: str, resolve: LinkResolver) -> str:
    """Replace each link to a file of minilayup that has no URL by its path, which leads to the index's directions."""

    def rewrite(link: re.Match[str]) -> str:
        if not link["target"] or resolve(link["target"]) is not None:
            return link[0]
        path = find_original(urlsplit(link["target"]).path)
        if path.startswith("..") or not os.path.isfile(locate(path)):
            return link[0]
        pointer = f"[`{path}`](README.md#{MANUAL_ID})"
        is_file_name = path.endswith(f"/{link['label'].strip('`')}")
        return pointer if is_file_name else f"{link['label']} ({pointer})"

    return LINK.sub(rewrite, text)


def _resolve_link(target: str, file: Path, origin: Origin, images: dict[str, Path]) -> str | None:
    """Return the URL on the site for a link or image in the notebook ``file``, or None if there is none.

    Local images are added to ``images``, so that the build copies them.
    """
    url = urlsplit(target)
    if url.scheme or url.netloc or not url.path:
        return target

    name = posixpath.normpath(unquote(url.path))
    fragment = f"#{url.fragment}" if url.fragment else ""
    local = file.parent / name
    original = find_original(name)
    if original == GLOSSARY:
        return GLOSSARY_PAGE + fragment
    if not name.startswith(("..", "/")):
        if name.endswith(".ipynb") and local.parent == file.parent and local.is_file():
            return quote(local.stem) + ".html" + fragment
        if name == "README.md":
            return "index.html" + fragment
        if local.suffix.lower() in IMAGE_TYPES:
            if not local.is_file():
                raise ArgumentError(f"The image {target!r} does not exist. Add the file or correct the link.")
            images[name] = local
            return quote(name)

    page = origin.find_page(original)
    return page + fragment if page else None
