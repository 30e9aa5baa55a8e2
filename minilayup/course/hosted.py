"""Preparation of notebooks that run by themselves, as on a hosted JupyterLab: the install cell, images and links."""

import base64
import json
import posixpath
import re
from collections.abc import Collection
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from .bundled import find_original
from .notebook import source
from .origin import Origin

INSTALL_ID = "install"
INSTALL_TITLE = "Install minilayup if it is missing"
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
# An installed PyTorch is never replaced, because the host may have chosen its build for the GPUs.
# The cell is kept short, because viewers such as GitHub's show it on the first screen, although it is collapsed.
INSTALL = """\
# {title}, as on a hosted JupyterLab.
import importlib.metadata, importlib.util, subprocess, sys  # noqa: E401, I001

assert sys.version_info >= (3, 15), f"minilayup needs Python 3.15 or later, but this kernel has {{sys.version}}."
if not getattr(importlib.util.find_spec("minilayup"), "origin", None):
{set_url}
    keep = [f"torch=={{torch.version}}" for torch in importlib.metadata.distributions(name="torch")][:1]
    command = [sys.executable, "-m", "pip", "install", *keep, f"minilayup[notebook] @ {{url}}"]
    if (done := subprocess.run(command, capture_output=True, text=True)).returncode:
        raise RuntimeError(f"{{done.stdout}}{{done.stderr}}pip failed. Check the URL, or upgrade torch if it is old.")
    sys.modules.pop("minilayup", None)
    importlib.invalidate_caches()
    print("Installed minilayup.")"""

ASK_FOR_URL = """\
    url = input("URL of the minilayup repository or wheel (https://...): ").strip().removeprefix("git+")
    url = url if url.split("#")[0].endswith((".whl", ".zip", ".tar.gz")) else f"git+{url}\""""

FIND_WHEEL = """\
    import pathlib

    wheel = pathlib.Path({name})
    if not wheel.exists():
        raise FileNotFoundError(f"{{wheel}} is missing. Put it next to this notebook.")
    url = wheel.resolve().as_uri()"""


def make_install_cell(origin: Origin) -> dict[str, Any]:
    """Create the collapsed cell that installs minilayup. It asks the reader for a URL if ``origin`` is empty."""
    if origin.needs_upload:
        set_url = FIND_WHEEL.format(name=json.dumps(origin.location))
    elif origin.location:
        set_url = f"    url = {json.dumps(origin.location, ensure_ascii=False)}"
    else:
        set_url = ASK_FOR_URL
    code = INSTALL.format(title=INSTALL_TITLE, set_url=set_url)
    return {
        "cell_type": "code",
        "execution_count": None,
        "id": INSTALL_ID,
        "metadata": {"jupyter": {"source_hidden": True}},
        "outputs": [],
        "source": code.splitlines(keepends=True),
    }


def is_install_cell(cell: dict[str, Any]) -> bool:
    """Return whether a cell comes from `make_install_cell`, rather than being part of the lesson."""
    return cell["cell_type"] == "code" and INSTALL_TITLE in source(cell).partition("\n")[0]


def make_standalone(document: dict[str, Any], file: Path, origin: Origin, siblings: Collection[str]) -> None:
    """Give a notebook an install cell and embedded images, and redirect its links, in place.

    Its outputs and execution counts are cleared.

    Args:
        document: The parsed notebook.
        file: The notebook's path, which its images and links are relative to.
        origin: Where minilayup is installed from.
        siblings: File names of the notebooks that are distributed with this one.
    """

    def rewrite(link: re.Match[str]) -> str:
        url = urlsplit(link["image"] or link["target"] or "")
        if url.scheme or url.netloc or not url.path:
            return link[0]
        path = posixpath.normpath(unquote(url.path))
        if link["image"]:
            return link["opening"] + (_embed_image(file.parent, path) or link["image"])
        if path in siblings:
            return link[0]
        page = origin.find_page(find_original(path))
        fragment = f"#{url.fragment}" if url.fragment else ""
        return f"[{link['label']}]({page}{fragment})" if page else link["label"]

    cells = [cell for cell in document["cells"] if not is_install_cell(cell)]
    for cell in cells:
        if cell["cell_type"] == "markdown":
            cell["source"] = LINK.sub(rewrite, source(cell)).splitlines(keepends=True)
        elif cell["cell_type"] == "code":
            cell.update(outputs=[], execution_count=None)

    install = make_install_cell(origin)
    if document.get("nbformat_minor", 0) < 5:  # Earlier formats do not allow cell IDs.
        del install["id"]
    elif any(cell.get("id") == INSTALL_ID for cell in cells):
        install["id"] = f"minilayup-{INSTALL_ID}"

    position = 1 if cells and cells[0]["cell_type"] == "markdown" else 0  # Below the title.
    cells.insert(position, install)
    document["cells"] = cells


def _embed_image(folder: Path, path: str) -> str | None:
    """Return the data URL of an image, or None if ``path`` is not an image inside the folder."""
    file = folder / path
    if path.startswith(("..", "/")) or file.suffix.lower() not in IMAGE_TYPES or not file.is_file():
        return None
    return f"data:image/{IMAGE_TYPES[file.suffix.lower()]};base64,{base64.b64encode(file.read_bytes()).decode()}"
