"""Preparation of notebooks that run by themselves on Colab and Kaggle: the install cell, images and links."""

from __future__ import annotations

import base64
import json
import posixpath
import re
from collections.abc import Collection
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from .bundled import find_original
from .notebook import source
from .origin import GITHUB, Origin

INSTALL_ID = "install"
LINKS_ID = "open-in"
COLAB = "https://colab.research.google.com/"
KAGGLE = "https://www.kaggle.com/"
IMAGE_TYPES = {".svg": "svg+xml", ".png": "png", ".jpg": "jpeg", ".jpeg": "jpeg", ".gif": "gif", ".webp": "webp"}

# Code blocks and code spans match first, so that their content is never treated as a link.
LINK = re.compile(
    r"```.*?```|`[^`]*`"
    r'|(?P<opening>!\[[^\]]*\]\(|<img\b[^>]*?\bsrc=")(?P<image>[^)"\s]+)'
    r"|\[(?P<label>[^\[\]]*)\]\((?P<target>[^)\s]+)\)",
    re.DOTALL,
)

# The cell avoids %pip, which passes its argument through a shell and lets the notebook continue after a failure.
# A spec without an origin is a mere folder named minilayup, such as a clone in the working directory.
# It is kept short, because viewers such as GitHub's show it on the first screen, although it is collapsed.
INSTALL = """\
# @title Install minilayup if it is missing, as on Colab and Kaggle
import importlib.util, pathlib, subprocess, sys, tempfile  # noqa: E401, I001

if not getattr(importlib.util.find_spec("minilayup"), "origin", None):
{set_url}
    pip, pins = [sys.executable, "-m", "pip"], pathlib.Path(tempfile.mkdtemp(), "pins.txt")
    pins.write_bytes(subprocess.check_output([*pip, "list", "--format=freeze"]))  # Replace no package.
    command = [*pip, "install", "--constraint", pins, f"minilayup[notebook] @ {{url}}"]
    if (done := subprocess.run(command, capture_output=True, text=True)).returncode:
        raise RuntimeError(f"{{done.stdout}}{{done.stderr}}pip failed. Check the URL. On Kaggle, turn on Internet.")
    sys.modules.pop("minilayup", None)
    importlib.invalidate_caches()
    print("Installed minilayup.")"""

# Only for published copies, which can be an instructor's own notebooks. Our widgets do this themselves.
ENABLE_WIDGETS = """

if "google.colab" in sys.modules:
    importlib.import_module("google.colab.output").enable_custom_widget_manager()"""

ASK_FOR_URL = """\
    url = input("URL of the minilayup repository or wheel (https://...): ").strip().removeprefix("git+")
    url = url if url.split("#")[0].endswith((".whl", ".zip", ".tar.gz")) else f"git+{url}\""""

FIND_WHEEL = """\
    wheel = pathlib.Path({name})
    if not wheel.exists():
        wheel = next(pathlib.Path("/kaggle/input").rglob(wheel.name), wheel)
    if not wheel.exists() and "google.colab" in sys.modules:
        print(f"Upload {{wheel}}, which came with this notebook.")
        importlib.import_module("google.colab.files").upload()
    if not wheel.exists():
        raise FileNotFoundError(f"{{wheel}} is missing. Put it next to this notebook, or add it as an input on Kaggle.")
    url = wheel.resolve().as_uri()"""


def make_install_cell(origin: Origin) -> dict[str, Any]:
    """Create the collapsed cell that installs minilayup. It asks the reader for a URL if ``origin`` is empty."""
    if origin.needs_upload:
        set_url = FIND_WHEEL.format(name=json.dumps(origin.location))
    elif origin.location:
        set_url = f"    url = {json.dumps(origin.location, ensure_ascii=False)}"
    else:
        set_url = ASK_FOR_URL
    code = INSTALL.format(set_url=set_url) + (ENABLE_WIDGETS if origin.location else "")
    return {
        "cell_type": "code",
        "execution_count": None,
        "id": INSTALL_ID,
        "metadata": {"cellView": "form", "jupyter": {"source_hidden": True}},
        "outputs": [],
        "source": code.splitlines(keepends=True),
    }


def is_generated(cell: dict[str, Any]) -> bool:
    """Return whether a cell is one that `make_standalone` writes, rather than part of the lesson."""
    return cell.get("id") == LINKS_ID or source(cell).startswith(INSTALL.partition("\n")[0])


def format_open_links(name: str, origin: Origin, is_original: bool) -> str:
    """Return Markdown that opens a notebook on both services, with any step that is left to the reader.

    See `Origin.find_notebook` for the arguments.
    """
    url = origin.find_notebook(name, is_original)
    if url is None:
        return (
            f"[Open in Colab]({COLAB}) with *File → Upload notebook* · "
            f"[Open in Kaggle]({KAGGLE}code) with *New Notebook*, then *File → Import Notebook*"
        )
    if origin.published:
        return _format_service_links(url)
    answer = origin.home if origin.ref == "HEAD" else origin.location
    return f"{_format_service_links(url)} · If the first cell asks for a URL, enter `{answer}`"


def make_standalone(
    document: dict[str, Any], file: Path, origin: Origin, siblings: Collection[str], is_original: bool
) -> None:
    """Give a notebook an install cell and embedded images, redirect its links and request a GPU, in place.

    Its outputs and execution counts are cleared.

    Args:
        document: The parsed notebook.
        file: The notebook's path, which its images and links are relative to.
        origin: Where minilayup is installed from.
        siblings: File names of the notebooks that are distributed with this one.
        is_original: Whether these notebooks have the same text and exercises as the repository's.
    """

    def rewrite(link: re.Match[str]) -> str:
        url = urlsplit(link["image"] or link["target"] or "")
        if url.scheme or url.netloc or not url.path:
            return link[0]
        path = posixpath.normpath(unquote(url.path))
        if link["image"]:
            return link["opening"] + (_embed_image(file.parent, path) or link["image"])
        if path in siblings:  # The relative link works only in JupyterLab.
            online = origin.find_notebook(path, is_original)
            return f"{link[0]} ({_format_service_links(online)})" if online else link[0]
        page = origin.find_page(find_original(path))
        fragment = f"#{url.fragment}" if url.fragment else ""
        return f"[{link['label']}]({page}{fragment})" if page else link["label"]

    cells = [cell for cell in document["cells"] if not is_generated(cell)]
    for cell in cells:
        if cell["cell_type"] == "markdown":
            cell["source"] = LINK.sub(rewrite, source(cell)).splitlines(keepends=True)
        elif cell["cell_type"] == "code":
            cell.update(outputs=[], execution_count=None)

    links = format_open_links(file.name, origin, is_original)
    if origin.find_notebook(file.name, is_original) is None:
        links += ". Links to other lessons do not work there, so upload each notebook."
    added = [{"cell_type": "markdown", "id": LINKS_ID, "metadata": {}, "source": [links]}, make_install_cell(origin)]
    for cell in added:
        if document.get("nbformat_minor", 0) < 5:  # Earlier formats do not allow cell IDs.
            del cell["id"]
        elif any(other.get("id") == cell["id"] for other in cells):
            cell["id"] = f"minilayup-{cell['id']}"

    position = 1 if cells and cells[0]["cell_type"] == "markdown" else 0  # Below the title.
    document["cells"] = cells[:position] + added + cells[position:]
    document.setdefault("metadata", {})["accelerator"] = "GPU"  # Without it, Colab starts a runtime with only a CPU.


def _format_service_links(github_url: str) -> str:
    colab = f"{COLAB}github/{github_url.removeprefix(GITHUB)}"
    kaggle = f"{KAGGLE}kernels/welcome?src={quote(github_url, safe=':/')}"
    return f"[Open in Colab]({colab}) · [Open in Kaggle]({kaggle})"


def _embed_image(folder: Path, path: str) -> str | None:
    """Return the data URL of an image, or None if ``path`` is not an image inside the folder."""
    file = folder / path
    if path.startswith(("..", "/")) or file.suffix.lower() not in IMAGE_TYPES or not file.is_file():
        return None
    if file.suffix == ".svg" and file.with_suffix(".png").is_file():
        file = file.with_suffix(".png")  # Colab displays neither embedded SVG nor cell attachments.
    return f"data:image/{IMAGE_TYPES[file.suffix.lower()]};base64,{base64.b64encode(file.read_bytes()).decode()}"
