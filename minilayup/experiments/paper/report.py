"""The claims table: running its parts, and writing it as JSON, Markdown and CSV.

The simulated rows and each workload are separate parts. An output folder keeps the parts that were run earlier, so a
table can be completed on a machine with GPUs.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from itertools import groupby
from pathlib import Path
from typing import Any

from ...display.json_output import format_json
from ...errors import DataError
from ..comparison import write_csv
from .claims import CLAIMS, NOT_TESTABLE, ClaimRow
from .protocol import Study
from .workloads import WORKLOADS

FILES = ("claims.json", "claims.md", "claims.csv")
SIMULATED = "simulated"
COLUMNS = ("claim", "version", "their conditions", "our conditions", "ratio (95% interval)", "MB sent", "verdict")
LEGEND = (
    "A ratio above 1 favors the claim: for times, it is the rival's time to the target over that of the method named "
    "first. A verdict needs the 95% intervals of two independent sets of seeds on the same side of 1; the ratio uses "
    "both sets. 'Not confirmed' means that only their union excludes 1. p is the probability of an exchange. '≥' and "
    "'≤' mean that runs missed the target, and '†' marks an optimum on the edge of its grid."
)

Parts = dict[str, dict[str, Any]]  # By `SIMULATED` or a key of `WORKLOADS`.


def make_part(study: Study, rows: Iterable[ClaimRow]) -> dict[str, Any]:
    """Return finished rows and the measurements behind them as plain data."""
    return study.to_dict(rows=[asdict(row) for row in rows])  # Reading the rows runs them.


def read_parts(folder: Path) -> Parts:
    """Return the parts that an output folder already has.

    Raises:
        DataError: If its claims.json is not a claims table.
    """
    path = folder / FILES[0]
    if not path.exists():
        return {}
    try:
        parts: Parts = json.loads(path.read_text(encoding="utf-8-sig"))
        render_report(parts)
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise DataError(
            f"{path} is not a claims table ({type(error).__name__}: {error}). Move it, or choose another folder."
        ) from None
    return parts


def list_rows(parts: Parts) -> list[ClaimRow]:
    """Return the rows in the order of the claims."""
    rows = [ClaimRow(**row) for part in parts.values() for row in part["rows"]]
    rows.append(ClaimRow("imagenet", "there is no ImageNet loader", verdict=NOT_TESTABLE))
    return sorted(rows, key=lambda row: list(CLAIMS).index(row.claim))


def _get_cells(row: ClaimRow) -> list[str]:
    claim = CLAIMS[row.claim]
    return [claim.text, claim.version, claim.conditions, row.ours, row.ratio, row.megabytes, row.verdict]


def render_markdown(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table as Markdown."""
    lines = [columns, ["---"] * len(columns), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def render_claims(parts: Parts) -> str:
    """Format the claims table as Markdown. Each claim is stated in the first of its rows."""
    lines = []
    previous = None
    for row in list_rows(parts):
        text, version, _, *cells = _get_cells(row)
        lines.append([f"**{text}** ({version})" if row.claim != previous else "", *cells])
        previous = row.claim
    return render_markdown([COLUMNS[0], *COLUMNS[3:]], lines)


def render_report(parts: Parts) -> str:
    """Format the claims table, followed by each part's protocol and tuned configurations, as Markdown."""
    blocks = ["# The published claims, tested", LEGEND, render_claims(parts)]
    for name, part in parts.items():
        title = "Four workers on the virtual clock" if name == SIMULATED else WORKLOADS[name].title
        lines = [
            [each["condition"], each["method"], each["configuration"], _format_seconds(each), str(each["misses"])]
            for each in part["measurements"]
        ]
        columns = ["condition", "method", "tuned configuration", "seconds to the target", "misses"]
        blocks += [f"## {title}", part["protocol"], render_markdown(columns, lines)]
    return "\n\n".join(blocks) + "\n"


def _format_seconds(measurement: dict[str, Any]) -> str:
    return "≤ " * bool(measurement.get("upper_bounds")) + str(measurement["mean"] or "–")


def render_text(parts: Parts) -> str:
    """Format the claims table for a terminal, with each claim as a heading."""
    lines = []
    for claim, rows in groupby(list_rows(parts), key=lambda row: CLAIMS[row.claim]):
        lines += ["", f"{claim.text} ({claim.conditions})"]
        for row in rows:
            lines += [f"  {row.ours}", f"      {row.ratio:<22} {row.verdict}"]
    return "\n".join([*lines, "", LEGEND])


def write_parts(parts: Parts, folder: Path) -> list[Path]:
    """Write the claims table in all formats, and return the paths."""
    json_path, markdown_path, csv_path = (folder / name for name in FILES)
    unfinished = json_path.with_suffix(".part")  # The old file may hold hours of GPU time.
    unfinished.write_text(format_json(parts), encoding="utf-8")
    unfinished.replace(json_path)
    markdown_path.write_text(render_report(parts), encoding="utf-8")
    write_csv(csv_path, [dict(zip(COLUMNS, _get_cells(row))) for row in list_rows(parts)])
    return [markdown_path, csv_path, json_path]
