"""Compare `minilayup.simulate` with published step times of physical GPU clusters, and draw the result.

    python bench/gpu_clusters.py FOLDER [--out data/results]

FOLDER has the measurements, whose sources docs/benchmarks.md lists:

* l40s_step_times.csv: method, local_steps, mbit_per_s, step_ms, compute_ms
* transformer_step_times.csv: gpu, gpus, gpus_per_node, node_gbit_per_s, all_reduce_ms, sgp_ms and other times in *_ms

The L40S nodes have one GPU each and use NCCL over TCP, limited with ``tc``. Their step times are means over whole
rounds after the first. For the other source, we assume the fastest method's time as the compute time, the node's
bandwidth for each GPU, and ``SGP(late=1)``.
"""

import argparse
import csv
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from matplotlib.figure import Figure

import minilayup as lu
from minilayup.display import plotting
from minilayup.display.json_output import format_json, round_floats

# The Llama "debugmodel" of torchtitan at commit 624c312, with GPT-2's vocabulary, in float32.
WIDTH, VOCABULARY, BLOCKS = 256, 50_257, 6
BLOCK_PARAMETERS = 4 * WIDTH**2 + 3 * WIDTH * 768 + 2 * WIDTH
ROTARY_BYTES = 131_072 * 8 * 8  # Each block has a buffer of complex64 rotations, for 131,072 positions.
BASE_TRANSFORMER_PARAMETERS = 63_000_000  # Assumed, because the source does not state its model.


class Setting(NamedTuple):
    """A measured step time and its prediction, in milliseconds."""

    group: str
    label: str
    measured: float
    predicted: float

    @property
    def error(self) -> float:
        """The relative error of the prediction."""
        return self.predicted / self.measured - 1


def make_llama_layers(buffer_bytes: int = ROTARY_BYTES) -> list[tuple[int, int, int, int]]:
    """Return the model's layers. Their times are in proportion to their parameters, except that a lookup is free."""
    head = (VOCABULARY + 1) * WIDTH  # With the final normalization.
    block = (4 * BLOCK_PARAMETERS, BLOCK_PARAMETERS, BLOCK_PARAMETERS, buffer_bytes)
    return [(4 * VOCABULARY * WIDTH, 0, 0, 0), *[block] * BLOCKS, (4 * head, head, head, 0)]


def predict(layers: list, method: lu.Method, compute_ms: float, bits_per_second: float) -> float:
    """Predict a step time in milliseconds, from the compute time and the nominal bandwidth alone."""
    passes = {"forward": compute_ms / 3e3, "backward": 2 * compute_ms / 3e3}
    (prediction,) = lu.simulate(layers, [method], link=lu.Link(bandwidth=bits_per_second / 8), **passes).values()
    return 1e3 * prediction.step_time


def read(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file))


def check_l40s(path: Path) -> Iterator[Setting]:
    for row in read(path):
        steps = int(row["local_steps"])
        method = {"ddp": lu.DDP(4), "diloco": lu.DiLoCo(4, steps), "localsgd": lu.LocalSGD(4, steps)}[row["method"]]
        predicted = predict(make_llama_layers(), method, float(row["compute_ms"]), 1e6 * float(row["mbit_per_s"]))
        group = f"L40S, 1 per node, {'50 Mbit/s' if row['mbit_per_s'] == '50' else '0.2 to 5 Gbit/s'}"
        yield Setting(group, f"{method}, {row['mbit_per_s']} Mbit/s", float(row["step_ms"]), predicted)


def check_several_per_node(path: Path) -> Iterator[Setting]:
    layers = [(4 * BASE_TRANSFORMER_PARAMETERS / 14, 1, 1)] * 14
    for row in read(path):
        gpus = int(row["gpus"])
        compute_ms = min(float(value) for name, value in row.items() if name.endswith("_ms"))
        for column, method in (("all_reduce_ms", lu.DDP(gpus)), ("sgp_ms", lu.SGP(gpus, late=1))):
            predicted = predict(layers, method, compute_ms, 1e9 * float(row["node_gbit_per_s"]))
            label = f"{method}, {row['gpu']}, {row['node_gbit_per_s']} Gbit/s"
            yield Setting(f"{row['gpu']}, {row['gpus_per_node']} per node", label, float(row[column]), predicted)


def summarize(settings: list[Setting]) -> dict[str, Any]:
    errors = [setting.error for setting in settings]
    summary = {"median_absolute": median(map(abs, errors)), "lowest": min(errors), "highest": max(errors)}
    counts = {"settings": len(errors), "optimistic": sum(error < 0 for error in errors)}
    return {**counts, **{name: round(value, 3) for name, value in summary.items()}}


def plot(groups: dict[str, list[Setting]]) -> Figure:
    figure = Figure(figsize=(7.6, 4.2), layout="constrained")
    axes = figure.subplots()
    times = [setting.measured for settings in groups.values() for setting in settings]
    ends = [0.7 * min(times), 1.4 * max(times)]
    gray = plotting.COLORS[4]
    axes.fill_between(ends, *([factor * end for end in ends] for factor in (0.85, 1.15)), color=gray, alpha=0.25, lw=0)
    for (group, settings), (color, marker, _) in zip(groups.items(), plotting.STYLES):
        x, y = zip(*((setting.measured, setting.predicted) for setting in settings))
        axes.plot(x, y, linestyle="", color=color, marker=marker, fillstyle="none", markersize=7, label=group)
    axes.set(xscale="log", yscale="log", xlim=ends, ylim=ends, title="The band marks an error of ±15%")
    axes.set(xlabel="step time measured on GPUs (ms)", ylabel="predicted step time (ms)")
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter("{x:,.0f}")
    axes.legend(loc="upper left")
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--out", type=Path, default=Path("runs/gpu_clusters"))
    arguments = parser.parse_args()
    l40s, several_per_node = (arguments.folder / f"{name}_step_times.csv" for name in ("l40s", "transformer"))
    if missing := [path.name for path in (l40s, several_per_node) if not path.is_file()]:
        parser.error(f"{arguments.folder} does not have {' or '.join(missing)}.")

    settings = [*check_l40s(l40s), *check_several_per_node(several_per_node)]
    groups: dict[str, list[Setting]] = {}
    for setting in settings:
        groups.setdefault(setting.group, []).append(setting)
        print(f"{setting.label:<55}{setting.measured:>10,.1f} ms{setting.predicted:>10,.1f} ms{setting.error:>+6.0%}")

    summaries = {name: summarize(members) for name, members in {**groups, "All": settings}.items()}
    for name, members in groups.items():
        summaries[name]["measured_and_predicted_ms"] = {each.label: [each.measured, each.predicted] for each in members}

    arguments.out.mkdir(parents=True, exist_ok=True)
    (arguments.out / "gpu_clusters.json").write_text(format_json(round_floats(summaries)), encoding="utf-8")
    with plotting.use_style():
        svg = plotting.render(plot(groups), "Predicted against measured step times of GPU clusters")
    (arguments.out / "gpu_clusters.svg").write_text(plotting.to_standalone(svg), encoding="utf-8")


if __name__ == "__main__":
    main()
