"""The first stage of `minilayup race`: a preview with four workers on the virtual clock, with and without a straggler.

It takes 20 seconds on two cores and gives the same results on every machine, because it uses no wall-clock time.
Each run stops when the averaged model reaches the target accuracy. A bar shows how much virtual time that took.
"""

from collections.abc import Callable, Sequence

from ...data.datasets import shipped_folder
from ...host.children import make_temporary_folder
from ...methods import SGD, LayUp, Method, SyncSGD
from ...rules import Rule, WarmUp
from ...task import Task
from ...tasks import fashion_mnist
from ..compare import record_outcome, trial
from ..comparison import Comparison
from ..sweep import Sweep
from ..trials import Trial, run_all
from .runner import RATES
from .tuned import read_tuned
from .verdict import CONDITION_LABELS, SLOWDOWN, Standings, format_goal, judge_race

WORKERS = 4
MODEL = "small-mlp"
TARGET = 0.80
MAX_SAMPLES = 40_000
BATCH_SIZE = 32
WARM_UP_SAMPLES = 2_000
SEEDS = 4  # They show the straggler's effect. The full race has the time for close decisions.
SECONDS_PER_MARK = 40.0  # Virtual seconds per character of a bar.


def contestants() -> dict[str, Method]:
    """Return the methods of the preview by name, untuned."""
    return {"SGD": SGD(), "SyncSGD": SyncSGD(WORKERS), "LayUp": LayUp(WORKERS, probability=1.0)}


def make_trial(task: Task, method: Method, rule: Rule, condition: str, seed: int) -> Trial:
    """Create a `Trial` of the `minilayup race` preview, with a straggler if ``condition`` is "slowed"."""
    return trial(
        task,
        method,
        samples=MAX_SAMPLES,
        target=TARGET,
        batch_size=BATCH_SIZE,
        evaluate_every=1_000,
        score_worker0=False,
        seed=seed,
        rule=rule,
        schedule=WarmUp(WARM_UP_SAMPLES),
        engine="virtual",
        slow={WORKERS - 1: SLOWDOWN} if condition == "slowed" else {},
    )


def run_preview(preview: Sweep, echo: Callable[[str], object] = lambda text: None) -> None:
    """Run the `minilayup race` preview, and draw its times as bars.

    Args:
        preview: The sweep to fill in place, so that finished runs survive an interrupt.
        echo: Function that prints a piece of text without adding a newline.
    """
    echo(
        f"{format_goal(TARGET)}, {WORKERS} workers\n"
        "This preview uses a virtual clock: compute time is simulated, so every machine gives the same result.\n"
        "Each method's learning rate and momentum are tuned. Communication takes no time.\n"
        "LayUp exchanges its layers in every batch (probability=1.0).\n"
    )
    task = fashion_mnist(model=MODEL)
    methods = contestants()
    tuned = {key: read_tuned(shipped_folder() / RATES, methods, None, key)[0] for key in CONDITION_LABELS}
    for condition, label in CONDITION_LABELS.items():
        if condition == "slowed":  # The title is the only label of a condition in opening.json.
            label += f" (a worker that is {SLOWDOWN:g} times slower)"
        preview.comparisons[condition] = Comparison(f"{task.name}: {label}", {name: [] for name in methods}, TARGET)

    # Single-worker SGD has no straggler, so its runs are stored under both conditions.
    cases = [(condition, name) for condition in tuned for name in methods if (condition, name) != ("slowed", "SGD")]

    def run_seeds(seeds: Sequence[int], cache: str | None) -> None:
        keys = [(condition, name, seed) for seed in seeds for condition, name in cases]
        trials = [make_trial(task, *tuned[condition][name], condition, seed) for condition, name, seed in keys]
        for index, outcome in run_all(trials, cache):
            condition, name, seed = keys[index]
            for key in CONDITION_LABELS if name == "SGD" else [condition]:
                record_outcome(preview.comparisons[key], name, outcome, seed=seed, seed_order=range(SEEDS))
            echo(".")

    run_seeds([0], cache=None)  # The replay needs this seed's trace, which a cache drops.
    with make_temporary_folder() as cache:  # Only cached trials run in parallel.
        run_seeds(range(1, SEEDS), cache)

    echo(f"\n\nEach # is {SECONDS_PER_MARK:g} virtual seconds, averaged over {SEEDS} seeds. Shorter is better.\n")
    for standings in judge_race(preview):
        echo(format_bars(standings))


def format_bars(standings: Standings) -> str:
    """Draw each method's time to the target as a bar, beside its result."""
    lines = [f"\n{standings.label}\n"]
    for name in standings.seconds | standings.contest.results:
        seconds = standings.seconds.get(name)
        bar = f"{'#' * round(seconds / SECONDS_PER_MARK)} {seconds:,.0f} s, " if seconds else ""
        lines.append(f"  {name:<19}{bar}{standings.format_result(name)}\n")
    return "".join(lines)
