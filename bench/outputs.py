"""Run a lesson and store its outputs, so that it can be read without running it. ``make figures`` calls this.

Viewers such as GitHub's run no scripts and drop style sheets, so outputs become text, plain HTML or PNG.
"""

import base64
import hashlib
import html
import io
import json
import re
import tempfile
from collections.abc import Callable, Iterator, Mapping
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

import nh3
from PIL import Image

from minilayup.course.chart import format_image
from minilayup.course.figures import TrainingLab
from minilayup.course.figures.browser import PREVIEW_WIDTH
from minilayup.course.figures.saved import take_snapshot
from minilayup.course.notebook import HARDWARE_PREFIX, WIDGET_ID, serialize, source
from minilayup.course.site.outputs import run_notebook

# Cells with these prefixes store no output, because it depends on the reader's machine or answers.
EMPTY_PREFIXES = ("install", "setup", "try", "stub-", "check-", "race-", HARDWARE_PREFIX)
Json = dict[str, Any]

UNREPEATABLE = "unrepeatable"  # The tag of a cell whose output depends on the timing of real threads.
SOURCE_KEY = "output_of"  # In a cell's metadata: the hash of the source that its stored output came from.
IMAGE = re.compile(r'<img src="data:[^"]*" alt="([^"]*)" width="(\d+)"')
SETTING = re.compile(r"\*\*([^*]+)\*\* to (\d+(?:\.\d+)?|\*[^*]+\*)")  # In a widget's steps: Set **Slack** to 8.
STEP = re.compile(r"(?m)^\d\. (.*)")
NOTE = "Run the cell to use this interactive figure."
SUMMARY = 'Make a prediction. Then <span class="notebook">run the cell, or </span>show the result here.'
WIDGET_QUESTION = "What does each of the steps above do to the training loss?"
COLLAPSED = f"<p><b>{{question}}</b></p><details><summary>{SUMMARY}</summary>{{image}}</details>"


class Answer(NamedTuple):
    """The question of a browser figure, and an image of its answer."""

    question: str
    png: bytes
    alt: str


def is_stored(cell: Json) -> bool:
    """Return whether a cell stores its output."""
    is_excluded = cell["id"].startswith(EMPTY_PREFIXES) or UNREPEATABLE in cell["metadata"].get("tags", ())
    return cell["cell_type"] == "code" and not is_excluded


def hash_source(cell: Json) -> str:
    return hashlib.sha256(source(cell).encode()).hexdigest()[:12]


def store_outputs(path: Path, render_result: Callable[[str], Answer]) -> None:
    """Replace a lesson's outputs. ``render_result`` takes the class name of a browser figure."""
    notebook = json.loads(path.read_text("utf-8"))
    notebook["metadata"].pop("widgets", None)
    cells = [cell for cell in notebook["cells"] if cell["cell_type"] == "code"]
    # Other cells may use names from the setup and the races, which skip their training without an answer.
    needed = [cell for cell in cells if not cell["id"].startswith((HARDWARE_PREFIX, "check-"))]
    with tempfile.TemporaryDirectory() as folder:  # For the files that cells write.
        outputs = run_notebook(Path(folder, path.name), needed)

    for cell in cells:
        cell.update(outputs=[], execution_count=None)  # Without a count, the reader sees which cells are left to run.
    for cell, results in zip(needed, outputs):
        if not is_stored(cell):
            continue
        cell["metadata"][SOURCE_KEY] = hash_source(cell)
        if figure := re.fullmatch(r"figures\.(\w+)\(\)", source(cell)):
            cell["outputs"] = [create_answer(render_result(figure[1]))]
        elif cell["id"] == WIDGET_ID:
            cell["outputs"] = [create_widget_result({cell["id"]: source(cell) for cell in notebook["cells"]})]
        elif source(cell).startswith("course.Listing("):
            cell["outputs"] = [create_listing(results[0]["data"])]
        else:
            cell["outputs"] = list(convert_outputs(results))
    path.write_bytes(serialize(notebook))


def create_display(data: Mapping[str, str], metadata: Json | None = None) -> Json:
    lines = {kind: text if kind == "image/png" else text.splitlines(keepends=True) for kind, text in data.items()}
    return {"data": lines, "metadata": metadata or {}, "output_type": "display_data"}


def create_answer(answer: Answer) -> Json:
    """Return a browser figure's question, above the collapsed image of its answer."""
    markup = COLLAPSED.format(
        question=html.escape(answer.question),
        image=format_image(answer.png, answer.alt, PREVIEW_WIDTH),
    )
    return create_display({"text/html": markup, "text/plain": f"{answer.question} {NOTE}"})


def follow_steps(cells: Mapping[str, str]) -> Iterator[tuple[TrainingLab, str]]:
    """Yield a lesson's widget and its outcome after the first run, and after each of the steps above the widget."""
    namespace: Json = {}
    exec(cells["setup"], namespace)
    lab = eval(cells[WIDGET_ID], namespace)
    lab._draw = lambda: None  # Drawing after each evaluation takes longer than training.
    controls = {control.description: control for control in lab.controls.values()}
    yield lab, lab.run()

    instructions = list(cells.values())[list(cells).index(WIDGET_ID) - 1]
    for step in STEP.findall(instructions):
        for name, value in SETTING.findall(step):
            if value.startswith("*"):
                controls[name].label = value.strip("*")
            else:
                controls[name].value = float(value)
        yield lab, lab.run()


def create_widget_result(cells: Mapping[str, str]) -> Json:
    """Return the collapsed plot of a lesson's widget after all its steps. ``cells`` has the sources by ID."""
    labs, outcomes = zip(*follow_steps(cells))
    TrainingLab._draw(labs[0])
    snapshot = take_snapshot(labs[0]._canvas, " ".join(["Training loss against samples and time.", *outcomes]))
    png = base64.b64decode(compress(base64.b64encode(snapshot.png).decode()))
    image = format_image(png, snapshot.description, snapshot.width)
    markup = COLLAPSED.format(question=WIDGET_QUESTION, image=image)
    return create_display({"text/html": markup, "text/plain": f"{WIDGET_QUESTION} {NOTE}"})


def create_listing(data: Mapping[str, str]) -> Json:
    """Return a displayed `Listing` with bold text for its new lines, and only Jupyter's own classes for its colors."""
    markup = re.sub(r"<(/?)ins\b[^>]*>", r"<\1b>", data["text/html"])
    markup = re.sub("(?s)(<pre [^>]*>)(.*)</pre>", r"\1<code>\2</code></pre>", markup)  # For a monospaced font.
    return create_display({"text/html": markup, "text/plain": data["text/plain"]})


def convert_outputs(outputs: list[Mapping[str, Any]]) -> Iterator[Json]:
    """Yield the static form of a cell's outputs, without widgets and finished progress bars."""
    visible = [output for output in outputs if "text" in output or output["data"].get("text/plain")]
    for stream, group in groupby(visible, lambda output: output.get("name")):
        if stream is None:
            for output in group:
                yield from convert_display(output["data"])
            continue
        text = "".join(output["text"] for output in group)
        if stream == "stderr":
            raise SystemExit(f"A cell printed a warning, which readers would see too. Fix its cause:\n{text}")
        yield {"name": stream, "output_type": "stream", "text": text.splitlines(keepends=True)}


def convert_display(data: Mapping[str, str]) -> Iterator[Json]:
    """Yield a displayed object as an image with its caption, or else as HTML without styles, or as text."""
    if "image/png" not in data:
        markup = {"text/html": nh3.clean(data["text/html"])} if "text/html" in data else {}
        yield create_display(markup | {"text/plain": data["text/plain"]})
        return
    alt, width = IMAGE.findall(data["text/html"])[0]
    metadata = {"image/png": {"alt": html.unescape(alt), "width": int(width)}}
    yield create_display({"image/png": compress(data["image/png"]), "text/plain": html.unescape(alt)}, metadata)
    for caption in re.findall("<p>([^<]+)</p>", data["text/html"]):
        yield create_display({"text/html": f"<p>{caption}</p>", "text/plain": html.unescape(caption)})


def compress(png: str) -> str:
    """Return a Base64-encoded PNG with a palette, which takes less than half the space."""
    buffer = io.BytesIO()
    with Image.open(io.BytesIO(base64.b64decode(png))) as image:
        reduce_colors(image).save(buffer, "png", optimize=True)
    return base64.b64encode(buffer.getvalue()).decode()


def reduce_colors(image: Image.Image) -> Image.Image:
    return image.convert("RGB").quantize(256, Image.Quantize.MAXCOVERAGE, kmeans=1)
