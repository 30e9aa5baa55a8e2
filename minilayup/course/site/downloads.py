"""The copies of the notebooks that a site offers for download."""

import json
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import quote

from ..hosted import make_standalone
from ..notebook import serialize
from ..origin import Origin

MARKER = "minilayup_site"  # The metadata key of copies that a rebuild may replace.


def prepare_downloads(files: Sequence[Path], origin: Origin) -> dict[str, bytes]:
    """Return self-contained copies of the notebooks without their outputs, and the wheel if any, by file name."""
    names = [file.name for file in files]
    downloads = dict(origin.files)
    for file in files:
        document = json.loads(file.read_bytes())
        make_standalone(document, file, origin, names)
        document["metadata"][MARKER] = True
        document["metadata"].pop("widgets", None)
        downloads[file.name] = serialize(document)
    return downloads


def find_previous_downloads(folder: Path) -> set[Path]:
    """Return the notebooks that an earlier build left in the folder."""
    return {path for path in folder.glob("*.ipynb") if f'"{MARKER}": true'.encode() in path.read_bytes()}


def render_links(name: str, origin: Origin) -> str:
    """Render the links that download a notebook and the wheel that it needs."""
    downloads = f'<a href="{quote(name)}" download>Download the notebook</a>'
    if origin.needs_upload:
        downloads += f' and <a href="{quote(origin.location)}" download>the wheel that it installs</a>'
    return f'<p class="aside">{downloads}</p>'
