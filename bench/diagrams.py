"""Draw the lessons' static figures into notebooks/figures/.

Also draw the accuracy curves on CIFAR-10, which only the manual shows.
"""

from pathlib import Path

import matplotlib
import numpy as np
from comparisons_page import RECIPES, group_final_runs
from matplotlib.figure import Figure
from matplotlib.patches import Circle, FancyBboxPatch

from minilayup.display.plotting import draw_curve

FOLDER = Path(__file__).parents[1] / "notebooks" / "figures"
CURVES = Path(__file__).parents[1] / "data" / "results" / "cifar10_curves.svg"
GRAY, BLUE, GREEN, PINK = "#E4E4E4", "#BBDBEE", "#B5E3D6", "#EED0E0"
SCALED = "scaled by 48/128"  # Marks the times that the virtual clock did not report itself.


def create_axes(width, height):
    """Return axes without decorations whose coordinates are inches."""
    axes = Figure(figsize=(width, height)).add_axes((0, 0, 1, 1), xlim=(0, width), ylim=(0, height))
    axes.axis("off")
    return axes


def draw_box(axes, x, y, width, height, text="", color="white", **style):
    axes.add_patch(
        FancyBboxPatch((x, y), width, height, "round,pad=0,rounding_size=0.05", fc=color, ec="#444", **style)
    )
    axes.text(x + width / 2, y + height / 2, text, ha="center", va="center")


def draw_arrow(axes, start, end, curve=0.0):
    style = {"arrowstyle": "-|>", "color": "#222", "shrinkA": 0, "shrinkB": 0, "connectionstyle": f"arc3,rad={curve}"}
    axes.annotate("", end, start, arrowprops=style)


def draw_core():
    axes = create_axes(7.2, 3.3)
    draw_box(axes, 0.05, 0.05, 7.1, 3.2, linestyle="--")
    axes.text(0.2, 3.0, "Run: creates replicas and views, and hands out batches", weight="bold")
    for k, x in enumerate((0.3, 4.2)):
        draw_box(axes, x, 2.0, 2.7, 0.8, f"View of thread {k}\nits own activations and .grad", BLUE)
    draw_box(axes, 0.3, 0.2, 6.6, 1.0, color=GRAY)
    axes.text(3.6, 0.98, "Replica: one copy of the weights", ha="center", va="center")
    for k in range(3):
        draw_box(axes, 0.45 + 2.15 * k, 0.3, 2.0, 0.48, f"Layer {k}: weight, bias", GREEN)
    for x in (0.5, 4.4):
        draw_arrow(axes, (x, 1.2), (x, 2.0))
        axes.text(x + 0.07, 1.6, "forward\nreads", va="center")
        draw_arrow(axes, (x + 1.05, 2.0), (x + 1.05, 1.2))
        axes.text(x + 1.12, 1.6, "backward calls\non_layer to update", va="center")
    return axes.figure


def draw_ring():
    axes = create_axes(7.2, 2.75)
    titles = ["Start", "Reduce-scatter, round 1", "Round 2", "All-gather, rounds 3 and 4"]
    chunks = [[name] * 3 for name in "abc"]
    for panel, title in enumerate(titles):
        x = 0.4 + 1.7 * panel
        axes.text(x + 0.72, 2.55, title.replace(", ", ",\n"), ha="center", va="center", weight="bold", size=9)
        for worker, row in enumerate(chunks):
            y = 1.8 - 0.65 * worker
            if panel == 0:
                axes.text(0.2, y + 0.19, "ABC"[worker], ha="center", va="center", weight="bold")
            for k, text in enumerate(row):
                draw_box(axes, x + 0.48 * k, y, 0.48, 0.38, text, ["white", BLUE, GREEN][len(text) - 1])
            if panel < 2:  # The chunk that this worker sends next. The last worker's arrow wraps around.
                center = x + 0.24 + 0.48 * ((worker - panel) % 3)
                draw_arrow(axes, (center, y), (center, y - 0.27))
                if worker == 2:
                    axes.text(center + 0.06, y - 0.22, "to A", size=8)
        for step in [panel] if panel < 2 else [2, 3]:
            for sender, (k, text) in enumerate([((i - step) % 3, chunks[i][(i - step) % 3]) for i in range(3)]):
                receiver = chunks[(sender + 1) % 3]
                receiver[k] = "".join(sorted({*receiver[k], *text}))
    axes.text(
        3.6, 0.05, "Each row is a worker's tensor in three chunks. “ab” is the sum of A's and B's chunk.", ha="center"
    )
    return axes.figure


def draw_roots():
    figure = Figure(figsize=(7.2, 3.0), layout="constrained")
    cases = [(0.1, "converges"), (2 * np.sin(np.pi / 30), "the limit"), (0.5, "diverges")]
    for axes, (rate, outcome) in zip(figure.subplots(1, 3, sharey=True), cases):
        roots = np.roots([1, -1, *[0] * 6, rate])
        is_inside = abs(roots) < 1 - 1e-6
        axes.add_patch(Circle((0, 0), 1, fc="#F0F0F0", ec="#444"))
        axes.plot(roots[is_inside].real, roots[is_inside].imag, "o", color="#0072B2")
        axes.plot(roots[~is_inside].real, roots[~is_inside].imag, "X", color="#D55E00", markersize=9)
        axes.set(title=f"ηh = {rate:.3g}: {outcome}", xlabel="Re z", aspect=1, xlim=(-1.2, 1.2), ylim=(-1.2, 1.2))
        axes.set(xticks=[-1, 0, 1], yticks=[-1, 0, 1])
        axes.spines[["top", "right"]].set_visible(False)
    figure.axes[0].set_ylabel("Im z")
    return figure


def draw_streams():
    axes = create_axes(7.2, 1.95)
    axes.text(0.05, 1.55, "compute\nstream", va="center", weight="bold")
    axes.text(0.05, 0.6, "side\nstream", va="center", weight="bold")
    draw_box(axes, 0.9, 1.3, 0.85, 0.5, "forward", GRAY)
    for k in range(3):
        x = 1.75 + 1.15 * k
        draw_box(axes, x, 1.3, 1.15, 0.5, f"backward and\nupdate, layer {3 - k}", BLUE)
        draw_box(axes, x + 1.15, 0.35, 0.95, 0.5, f"average\nlayer {3 - k}", PINK)
        draw_arrow(axes, (x + 1.15, 1.3), (x + 1.15, 0.85))
    draw_box(axes, 6.15, 1.3, 0.95, 0.5, "next\nforward", GRAY)
    draw_arrow(axes, (6.15, 0.85), (6.15, 1.3))
    axes.text(
        3.6, 0.07, "Time runs to the right. Each arrow is a wait_stream. None of them blocks the host.", ha="center"
    )
    return axes.figure


def draw_cifar10():
    """Plot the final accuracy of the long CIFAR-10 runs, with one dot per seed, next to their mean time."""
    groups = group_final_runs()
    figure = Figure(figsize=(7.2, 5.4), layout="constrained")
    rows = figure.subplots(len(groups), 2, sharex="col", sharey="row", height_ratios=list(map(len, groups.values())))
    lines = []
    for (dots, bars), (title, group) in zip(rows, groups.items()):
        for k, (name, runs) in enumerate(group.items()):
            accuracies = [round(100 * run["accuracy"], 2) for run in runs.values()]
            seconds = np.mean([run["seconds"] for run in runs.values()])
            color = "#0072B2" if k else "#777777"  # The first row is the baseline.
            heights = [k + 0.3 * (seed - (len(runs) - 1) / 2) for seed in runs]  # Equal scores must not hide a seed.
            dots.plot(accuracies, heights, "o", color=color, markeredgecolor="white", markersize=7)
            note, hatch = (f" ({SCALED})", "////") if runs[0]["is_scaled"] else ("", None)
            bar = bars.barh(k, seconds, 0.65, color=color, hatch=hatch, edgecolor="white", linewidth=0)
            bars.bar_label(bar, [f"{seconds:,.0f}{note}"], padding=3)
            time = f"{seconds:.0f} virtual seconds{note}"
            lines.append(f"{title}: {RECIPES[name]} reaches {accuracies} percent in {time}.")
        dots.set_title(title, loc="left", weight="bold", size="medium")
        dots.set(yticks=range(len(group)), yticklabels=[RECIPES[name] for name in group], ylim=(len(group) - 0.5, -0.5))
        dots.grid(color=GRAY)
        for axes in (dots, bars):
            axes.spines[:].set_visible(False)
            axes.tick_params(length=0)
            axes.margins(x=0.2)
    dots.locator_params("x", integer=True)
    dots.set(xlabel="Final test accuracy (%), one dot per seed")
    bars.set(xlabel="Simulated time (virtual s), free network", xticks=[])
    figure.set_label(" ".join(lines))  # The SVG stores it, so that a test can compare the values with the results.
    return figure


def draw_cifar10_curves() -> Figure:
    """Plot the test accuracy of the long CIFAR-10 runs against epochs and time, with one line per seed."""
    groups = group_final_runs()
    del groups["Three, one 4× slower"]  # DDP has only a final time there.
    figure = Figure(figsize=(7.2, 8.4), layout="constrained")
    rows = figure.subplots(len(groups), 2, sharey=True)
    lines = []
    for (by_epoch, by_time), (title, group) in zip(rows, groups.items()):
        for k, (name, runs) in enumerate(group.items()):
            for seed, run in runs.items():
                accuracy = 100 * np.array(run["curve"]["accuracy"])
                style = {"linewidth": 1.2, "markevery": [-1], "label": None if seed else RECIPES[name]}
                draw_curve(by_epoch, k, np.array(run["curve"]["samples"]) / 50_000, accuracy, **style)
                draw_curve(by_time, k, run["times"], accuracy, **style)
                lines.append(f"{title}: {RECIPES[name]} rises from {accuracy[0]:.2f} to {accuracy[-1]:.2f} percent.")
        by_epoch.set_title(title, loc="left", weight="bold", size="medium")
        if group[name][0]["is_scaled"]:
            by_time.set_title(f"Times {SCALED}", loc="left", size="medium")
            lines.append(f"{title}: The times are {SCALED}.")
        by_epoch.set(ylabel="Test accuracy (%)", ylim=(10, 95), xlim=(0, 21), xticks=range(0, 21, 5))
        by_time.set_xlim(left=0)
        by_time.legend(loc="lower right", frameon=False)
        for axes in (by_epoch, by_time):
            axes.spines[["top", "right"]].set_visible(False)
            axes.grid(axis="y", color=GRAY)
    by_epoch.set(xlabel="Epochs")
    by_time.set(xlabel="Simulated time (virtual s), free network")
    figure.set_label(" ".join(lines))
    return figure


def save_svg(figure: Figure, path: Path) -> None:
    metadata = {"Date": None, "Creator": None, "Description": figure.get_label() or None}
    figure.savefig(path, facecolor="white", metadata=metadata)


def main() -> None:
    diagrams = {"core": draw_core, "ring": draw_ring, "roots": draw_roots, "streams": draw_streams}
    diagrams["cifar10"] = draw_cifar10
    with matplotlib.rc_context({"font.size": 9.5, "svg.hashsalt": "minilayup"}):
        for name, draw in diagrams.items():
            save_svg(draw(), FOLDER / f"{name}.svg")
        save_svg(draw_cifar10_curves(), CURVES)


if __name__ == "__main__":
    main()
