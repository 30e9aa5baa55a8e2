"""How the scripts beside this file write what they have measured."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from minilayup.runtime.results.result import json_text, rounded

RESULTS = Path(__file__).parents[2] / "data" / "results"
__all__ = ["rounded", "write"]


def write(lesson: str, everything: dict[str, Any], quick: bool = False) -> None:
    """Write ``data/results/lesson04.json``, for "04"; a quick try goes into the current folder instead."""
    text = json_text(everything)
    path = (Path() if quick else RESULTS) / f"lesson{lesson}.json"
    path.write_text(text, encoding="utf-8")
    print(f"{path}: {len(text) / 1000:.0f} kB", flush=True)
