"""Helpers for storing results as JSON, together with the machine that produced them."""

import json
import math
import platform
import re
from pathlib import Path
from typing import Any

import torch

from .._version import __version__
from ..host.limits import cores


def replace_non_finite(value: Any) -> Any:
    """Replace NaN and infinity, which JSON cannot represent, with None in nested dicts, lists and tuples."""
    if isinstance(value, dict):
        return {key: replace_non_finite(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [replace_non_finite(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def round_floats(value: Any) -> Any:
    """Round a float, or every float in nested dicts and lists, to four significant digits. Integers are unchanged."""
    if isinstance(value, dict):
        return {key: round_floats(item) for key, item in value.items()}
    if isinstance(value, list):
        return [round_floats(item) for item in value]
    return float(f"{value:.4g}") if isinstance(value, float) else value


def format_json(data: dict[str, Any]) -> str:
    """Format data as indented JSON with each flat list on one line, like the files in ``data/results/``."""

    def collapse(flat_list: re.Match[str]) -> str:
        return "[" + " ".join(flat_list["items"].split()) + "]"

    text = json.dumps(data, indent=1, allow_nan=False, ensure_ascii=False)
    return re.sub(r"\[(?P<items>[^][{}]*)\]", collapse, text) + "\n"


def write_json(path: str | Path, content: dict[str, Any]) -> Path:
    """Write a dictionary to a JSON file and return its path."""
    path = Path(path)
    path.write_text(json.dumps(content, indent=1, allow_nan=False), encoding="utf-8")
    return path


def machine_info() -> dict[str, Any]:
    """Return the software versions, platform and number of available CPU cores, for storing with a result."""
    return {
        "minilayup": __version__,
        "python": platform.python_version(),
        "torch": torch.__version__,
        "platform": platform.platform(),
        "cores": len(cores()),
    }
