"""Utilities that the lesson scripts use to summarize and save their measurements."""

import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from minilayup.display.json_output import format_json, round_floats

RESULTS = Path(__file__).parents[2] / "data" / "results"
__all__ = ["RESULTS", "round_floats", "sample_std", "summarize_seeds", "write"]


def sample_std(values: Sequence[float]) -> float:
    """Return the sample standard deviation, or 0 for a single value."""
    return statistics.stdev(values) if len(values) > 1 else 0.0


def summarize_seeds(values: Sequence[float], key: str) -> dict[str, Any]:
    """Return the rounded mean and standard deviation of per-seed values, and the values themselves under ``key``."""
    return {
        "mean": round_floats(statistics.fmean(values)),
        "std": round_floats(sample_std(values)),
        key: [round_floats(value) for value in values],
    }


def write(lesson: str, results: dict[str, Any], quick: bool = False) -> None:
    """Save results as ``lesson<lesson>.json`` in data/results, or in the current directory if ``quick`` is set."""
    text = format_json(results)
    path = (Path() if quick else RESULTS) / f"lesson{lesson}.json"
    path.write_text(text, encoding="utf-8")
    print(f"{path}: {len(text) / 1000:.0f} kB", flush=True)
