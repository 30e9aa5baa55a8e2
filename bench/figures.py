"""Regenerate each lesson's preview image, and write its alt text, stored numbers and outputs into the notebook.

Run ``make figures`` to update notebooks/figures/ and notebooks/*.ipynb, including their install cells. Browser figures
require Node.js, and the PNG copies for PDF exports require Chromium.
"""

import hashlib
import html
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from node import node
from outputs import Answer, reduce_colors, store_outputs
from PIL import Image, PngImagePlugin
from quoted_numbers import refresh

from minilayup.course.figures import LIVING
from minilayup.course.figures.browser import PREVIEW_WIDTH, PREVIEWS
from minilayup.course.hosted import is_install_cell, make_install_cell
from minilayup.course.lesson import LESSONS
from minilayup.course.notebook import serialize
from minilayup.course.origin import Origin
from minilayup.errors import choose

NOTEBOOKS = Path(__file__).parents[1] / "notebooks"
BROWSERS = ["chromium", "chromium-browser", "chromium-headless-shell", "google-chrome"]
# The figure at the end of the case that the prediction is about.
RESULT = """{
  ...figure,
  preview: { seconds: figure.bet.runs, at: figure.bet.shown ?? {} },
  draw: (model, view) => figure.draw(model, { ...view, told: true }),
  say: (model, view) => figure.say(model, { ...view, told: true }),
}"""


def teaser(key: str) -> tuple[str, str]:
    """Return the SVG and alt text of the preview image for a key of `LIVING`. It does not reveal the answer."""
    return render_still(LIVING[key].module, "figure")


def render_still(module: str, figure: str) -> tuple[str, str]:
    """Return the SVG and alt text of a figure, which is given as a JavaScript expression."""
    svg = node(module, f"still({figure}, data)")
    return svg, html.unescape(re.search('aria-label="([^"]*)"', svg)[1])


def render_result(name: str) -> Answer:
    """Return the question of the figure class ``name``, with an image of its answer."""
    module = next(figure.module for figure in LIVING.values() if figure.__name__ == name)
    svg, alt_text = render_still(module, RESULT)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "result.svg")
        path.write_text(svg, encoding="utf-8")
        write_png(path)
        return Answer(node(module, "figure.bet.question"), path.with_suffix(".png").read_bytes(), alt_text)


def hash_svg(svg: Path) -> str:
    return hashlib.sha256(svg.read_text("utf-8").encode()).hexdigest()


def has_current_png(svg: Path) -> bool:
    """Return whether the PNG next to an SVG file was rendered from its current content."""
    if not svg.with_suffix(".png").exists():
        return False
    with Image.open(svg.with_suffix(".png")) as image:
        return image.info.get("source") == hash_svg(svg)


def write_png(svg: Path) -> None:
    """Render an SVG file as a PNG that is small enough to embed in a notebook."""
    chromium = next(filter(None, map(shutil.which, BROWSERS)), None)
    if chromium is None:
        raise SystemExit("Chromium is not installed. On Debian: apt install chromium")

    with tempfile.TemporaryDirectory() as folder:
        page = Path(folder, "page.html")
        markup = f'<img src="{svg.resolve().as_uri()}" width="{PREVIEW_WIDTH}" style="background: white">'
        page.write_text(markup, encoding="utf-8")
        flags = ["--headless", "--disable-gpu", "--disable-background-networking", f"--user-data-dir={folder}"]
        flags += ["--screenshot", "--window-size=1000,1400", "--default-background-color=00000000"]
        if os.geteuid() == 0:
            flags.append("--no-sandbox")
        subprocess.run([chromium, *flags, page.as_uri()], cwd=folder, check=True, capture_output=True)
        with Image.open(Path(folder, "screenshot.png")) as screenshot:
            image = reduce_colors(screenshot.crop(screenshot.getbbox()))

    info = PngImagePlugin.PngInfo()
    info.add_text("source", hash_svg(svg))
    image.save(svg.with_suffix(".png"), optimize=True, pnginfo=info)


def write_preview(key: str) -> str:
    """Write the SVG and PNG previews for a key of `LIVING`, and return their alt text."""
    svg, alt_text = teaser(key)
    path = NOTEBOOKS / "figures" / f"{PREVIEWS[LIVING[key].module]}.svg"
    path.write_text(svg, encoding="utf-8")
    if not has_current_png(path):
        write_png(path)
    return alt_text


def write_install_cell(path: Path) -> None:
    """Put the current install cell below a notebook's title."""
    notebook = json.loads(path.read_text("utf-8"))
    title, *cells = [cell for cell in notebook["cells"] if not is_install_cell(cell)]
    notebook["cells"] = [title, make_install_cell(Origin()), *cells]
    path.write_bytes(serialize(notebook))


def main() -> None:
    os.environ.pop("MINILAYUP_FAST", None)  # Store the results of the full runs.
    numbers = [choose("lesson", number, LESSONS) for number in sys.argv[1:]]
    for path in NOTEBOOKS.glob("*.ipynb"):
        if not numbers or path.name[:2] in numbers:
            write_install_cell(path)
    for number in numbers or LESSONS:
        alt_texts = {key: write_preview(key) for key in LIVING if key.split()[0] == number}
        path = NOTEBOOKS / f"{number}_{LESSONS[number]}.ipynb"
        refresh(path, alt=alt_texts[number])
        store_outputs(path, render_result)
        print(f"Updated {path.name}", flush=True)


if __name__ == "__main__":
    main()
