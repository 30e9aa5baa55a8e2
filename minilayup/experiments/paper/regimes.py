"""Which method is fastest, by the severity of a straggler and the cost of communication."""

from dataclasses import replace
from typing import Any

lazy from matplotlib.figure import Figure
lazy from matplotlib.patches import Patch, Rectangle

from ..options import expect_skipped_sends
from .protocol import Study
from .ratios import Ratio
from .setting import BACKUP, EFFICIENT, LAYUP, ONE_WAY, OVERLAPPED, make_condition
lazy from ...display.plotting import COLORS

SLOWDOWNS = (1.0, 4.0, 10.0)
ALL_REDUCE_STEPS = (0.0, 0.5, 2.0)
CONTESTANTS = (replace(LAYUP, fixed=()), ONE_WAY, OVERLAPPED, BACKUP, *EFFICIENT)  # LayUp's probability is tuned too.
SHORTLIST = 1.5  # Methods that took this many times as long as the fastest on the tuning seeds are not run further.

FAMILIES = {
    "gossip": ("LayUp", "LayUp one-way", "ADPSGD"),
    "all-reduce at every step": ("DDP", "BackupSGD"),
    "periodic averaging": ("SlowMo", "DiLoCo"),
}


@expect_skipped_sends()
def measure_regimes(study: Study) -> list[dict[str, Any]]:
    """Return, for each slowdown and all-reduce time, the fastest method and those not significantly slower."""
    conditions = {
        (slowdown, steps): make_condition(all_reduce=steps, slowdown=slowdown)
        for slowdown in SLOWDOWNS
        for steps in ALL_REDUCE_STEPS
    }
    study.tune("Fastest method", [(condition, each) for condition in conditions.values() for each in CONTESTANTS])
    shortlists = {condition: study.shortlist(condition, CONTESTANTS, SHORTLIST) for condition in conditions.values()}
    study.measure("Fastest method", [(condition, each) for condition, listed in shortlists.items() for each in listed])

    cells = []
    for (slowdown, steps), condition in conditions.items():
        times = {each.name: study[condition, each].times for each in shortlists[condition]}
        best, *others = sorted(times, key=lambda name: (times[name].misses, times[name].mean))
        ties = [name for name in others if not Ratio.of(times[name], times[best]).low > 1]
        cell = {"slowdown": slowdown, "all_reduce_steps": steps, "fastest": best, "ties": ties}
        cell |= {"seconds": times[best].mean, "misses": times[best].misses, "upper_bounds": times[best].upper_bounds}
        cells.append(cell)
    return cells


def plot_regimes(cells: list[dict[str, Any]]) -> Figure:
    """Draw the result of `measure_regimes` as a grid. A cell is hatched if no family has a clear lead."""
    family_of = {name: family for family, names in FAMILIES.items() for name in names}
    colors = dict(zip(FAMILIES, COLORS))
    figure = Figure(figsize=(7.6, 5.6), layout="constrained")
    axes = figure.subplots()
    for cell in cells:
        x, y = ALL_REDUCE_STEPS.index(cell["all_reduce_steps"]), SLOWDOWNS.index(cell["slowdown"])
        family = family_of[cell["fastest"]]
        rivals = [family_of[name] for name in cell["ties"] if family_of[name] != family]
        corner = (x - 0.48, y - 0.47)
        axes.add_patch(Rectangle(corner, 0.96, 0.94, facecolor=colors[family], alpha=0.22, linewidth=0))
        if rivals:
            axes.add_patch(
                Rectangle(corner, 0.96, 0.94, fill=False, edgecolor=colors[rivals[0]], hatch="//", alpha=0.3)
            )

        bound = "≥ " if cell["misses"] else "≤ " if cell.get("upper_bounds") else ""
        time = f"{bound}{cell['seconds']:.0f} s"
        axes.text(x, y + 0.4, f"{cell['fastest']}, {time}", ha="center", va="top", weight="bold")
        ties = "\n".join(", ".join(cell["ties"][k : k + 2]) for k in range(0, len(cell["ties"]), 2))
        axes.text(x, y + 0.2, f"no clear lead over\n{ties}" if ties else "a clear lead", ha="center", va="top", size=9)

    axes.set_xticks(range(len(ALL_REDUCE_STEPS)), [f"{steps:g}" for steps in ALL_REDUCE_STEPS])
    axes.set_yticks(range(len(SLOWDOWNS)), ["none" if factor == 1 else f"{factor:g}×" for factor in SLOWDOWNS])
    axes.set(xlim=(-0.5, len(ALL_REDUCE_STEPS) - 0.5), ylim=(-0.5, len(SLOWDOWNS) - 0.5))
    axes.set(xlabel="communication cost: time of one all-reduce, in steps", ylabel="slowdown of one worker in four")
    handles = [Patch(facecolor=color, alpha=0.3, label=family) for family, color in colors.items()]
    handles.append(Patch(fill=False, edgecolor=COLORS[4], hatch="//", label="no family leads"))
    figure.legend(handles=handles, loc="outside upper left", ncols=4, columnspacing=1.2)
    return figure
