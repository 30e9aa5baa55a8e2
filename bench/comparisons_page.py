"""Copy the stored results in data/results into the tables of the manual.

    python bench/comparisons_page.py

The pages say which command writes each result file. A table sits between ``<!-- name -->`` and ``<!-- end -->``.
"""

import json
import re
from pathlib import Path
from statistics import fmean, geometric_mean, median
from typing import Any

from minilayup.experiments.paper.ratios import Ratio, Sample
from minilayup.experiments.paper.report import LEGEND, render_claims, render_markdown

ROOT = Path(__file__).parents[1]
PAGES = [ROOT / "docs" / f"{name}.md" for name in ("comparisons", "simulator", "benchmarks")]
DEFAULT_RULE = "average, p 0.5"
TOLERANCE = 0.15


def load(name: str) -> Any:
    return json.loads((ROOT / "data" / "results" / f"{name}.json").read_text(encoding="utf-8"))


def render_exchanges() -> str:
    """Tabulate each rule's time to the target, in bold where it is significantly below the default's."""
    rules = load("exchanges")["rules"]

    def format_cell(name: str, condition: str) -> str:
        times, default = (rules[each][condition]["seconds_to_target"] for each in (name, DEFAULT_RULE))
        if misses := times.count(None):
            return f"{misses} missed"
        text = f"{geometric_mean(times):,.0f}{'†' * ('(edge)' in rules[name][condition]['configuration'])}"
        is_faster = None not in default and Ratio.of(Sample(tuple(default)), Sample(tuple(times))).is_above(1)
        return f"**{text}**" if is_faster else text

    conditions = list(rules[DEFAULT_RULE])
    rows = [[name, *(format_cell(name, condition) for condition in conditions)] for name in rules]
    return render_markdown(["rule", *conditions], rows)


def render_calibration() -> str:
    """Tabulate predicted against measured throughput, with errors beyond the target in bold."""
    rows = []
    for row in load("calibration")["rows"]:
        error = median(row["ratios"]) - 1
        straggler = "none" if row["slowdown"] == 1 else f"{row['slowdown']:g}×"
        throughputs = [f"{row[key]:,.0f}" for key in ("predicted", "measured")]
        errors = [f"**{error:+.0%}**" if abs(error) > TOLERANCE else f"{error:+.0%}"]
        errors.append(f"{min(row['ratios']) - 1:+.0%} to {max(row['ratios']) - 1:+.0%}")
        rows.append([row["engine"], row["method"], straggler, *throughputs, *errors])
    return render_markdown(["real run", "method", "straggler", "predicted", "measured", "median error", "range"], rows)


def render_wall_clock() -> str:
    """Tabulate the times and accuracies of DDP and LayUp in real processes."""
    rows = []
    for title, workload in load("wall_clock")["workloads"].items():
        for condition, result in workload["conditions"].items():
            methods = result["methods"].values()
            seconds = " / ".join(f"{geometric_mean(each['seconds']):.1f}" for each in methods)
            accuracies = " / ".join(f"{fmean(each['accuracy']):.1%}" for each in methods)
            gain, low, high = (f"{100 * value:+.1f}".replace("-", "−") for value in result["accuracy_gain"])
            to_target = f"{result['speedup_to_target']} to {workload['target']:.0%}"
            cells = [seconds, result["speedup"], to_target, accuracies, f"{gain} ({low} to {high})"]
            rows.append([f"{title}, {condition}", *cells])
    columns = ["seconds, DDP / LayUp", "speedup for equal samples", "speedup to the target"]
    return render_markdown(["", *columns, "final accuracy, DDP / LayUp", "LayUp's gain in points"], rows)


def render_clusters() -> str:
    """Tabulate the errors of the predicted step times of GPU clusters."""
    rows = []
    for name, row in load("gpu_clusters").items():
        errors = [f"{row['median_absolute']:.0%}", f"{row['lowest']:+.0%} to {row['highest']:+.0%}"]
        rows.append([name, str(row["settings"]), str(row["optimistic"]), *errors])
    return render_markdown(["cluster", "settings", "predicted too fast", "median absolute error", "range"], rows)


def fill(page: str) -> str:
    """Return the page with its tables replaced by the current ones."""
    tables = {
        "claims": f"{render_claims(load('claims'))}\n\n{LEGEND}",
        "wall_clock": render_wall_clock(),
        "clusters": render_clusters(),
        "exchanges": render_exchanges(),
        "calibration": render_calibration(),
    }
    pattern = r"<!-- (\w+) -->\n.*?<!-- end -->"
    return re.sub(pattern, lambda old: f"<!-- {old[1]} -->\n{tables[old[1]]}\n\n<!-- end -->", page, flags=re.DOTALL)


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(fill(path.read_text(encoding="utf-8")), encoding="utf-8")
