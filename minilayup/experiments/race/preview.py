"""The opening of the main job: four workers, one of them slow, on the virtual clock.

It takes half a minute on two cores and is the same on every machine, since nothing in it is timed.  A run ends when its
mean model has reached the target, so a bar that grows while it trains shows how long that takes.
"""

from __future__ import annotations

from collections.abc import Callable
from tempfile import TemporaryDirectory

from ...methods import SGD, LayUp, Method, SyncSGD
from ...rules import SGD as SGDRule
from ...rules import WarmUp
from ...run import Diverged
from ...runtime.engines.watch import Watch
from ...runtime.results.result import Result
from ...task import Task
from ...tasks import fashion_mnist
from ..compare import trial
from ..comparison import Comparison
from ..findings import PLAIN, SLOWDOWN
from ..sweep import Sweep
from ..trials import Outcome, Trial, run_all

WORKERS, MODEL = 4, "small-mlp"
TARGET = 0.80
SAMPLES, BATCH, WARM_UP = 40_000, 32, 2_000  # at most; rows of a batch; samples
SEEDS = 6  # as many as half a minute has room for
MARK = 40.0  # virtual s that a mark of a bar stands for

TITLES = {"equal": "All four are equally fast", "slowed": f"One of them is {SLOWDOWN:g} times slower"}


def contestants() -> dict[str, tuple[Method, float]]:
    """One worker alone, and two ways for four to train together; each with the learning rate that
    ``bench/tune_opening.py`` finds for it, with equal workers and with a slow one."""
    return {"SGD": (SGD(), 0.1), "SyncSGD": (SyncSGD(WORKERS), 0.2), "LayUp": (LayUp(WORKERS), 0.2)}


def trial_of(
    task: Task, method: Method, lr: float, condition: str, seed: int, **watched: Callable[[Watch], None]
) -> Trial:
    """One run of the race; ``condition`` is a key of `TITLES`, ``watch=`` is as in `train`."""
    return trial(
        task, method, samples=SAMPLES, target=TARGET, batch_size=BATCH, evaluate_every=1_000, seed=seed,
        rule=SGDRule(lr=lr), schedule=WarmUp(WARM_UP), engine="virtual",
        slow={WORKERS - 1: SLOWDOWN} if condition == "slowed" else {}, **watched,
    )  # fmt: skip


def run_opening(opening: Sweep, say: Callable[[str], object] = lambda text: None) -> None:
    """Fill ``opening`` run by run: "equal" workers, then the last one "slowed"; and again from other initial weights.

    Args:
        say: told what happens as it happens, in pieces of a text, line ends included.
    """
    say(
        f"Four workers learn to tell clothes apart. Who has {TARGET:.0%} of the test pictures right first?\n"
        f"The clock is virtual, so this is the same on every machine. Each # is {MARK:g} of its seconds.\n"
    )
    task = fashion_mnist(model=MODEL)
    for condition, title in TITLES.items():
        nothing = {name: list[Result]() for name in contestants()}
        opening.comparisons[condition] = Comparison(f"{task.name}: {title}", nothing, TARGET)
    runs = [  # alone, nobody is slow
        (condition, name) for condition in TITLES for name in contestants() if (condition, name) != ("slowed", "SGD")
    ]
    for number, (condition, name) in enumerate(runs):
        if number == 0 or condition != runs[number - 1][0]:
            say(f"\n{TITLES[condition]}\n")
        bar = Bar(name, say)
        _keep(opening, condition, name, 0, trial_of(task, *contestants()[name], condition, 0, watch=bar).run())
        bar.end(f"{opening.comparisons[condition].reached(name)} s")
    say("\nAgain, from other initial weights, to see what may be chance ")
    places = [(condition, name, seed) for seed in range(1, SEEDS) for condition, name in runs]
    trials = [trial_of(task, *contestants()[name], condition, seed) for condition, name, seed in places]
    with TemporaryDirectory() as folder:  # kept runs are made on all cores at the same time
        for place, outcome in run_all(trials, folder):
            _keep(opening, *places[place], outcome)
            say(".")
    say("\n")


def _keep(opening: Sweep, condition: str, name: str, seed: int, outcome: Outcome) -> None:
    """Put what a run has left where it belongs, in the order of the seeds."""
    comparison = opening.comparisons[condition]
    if isinstance(outcome, Diverged):
        comparison.diverged.setdefault(name, []).append(f"seed {seed}: {outcome}")
    else:
        comparison.results[name].append(outcome)
        comparison.results[name].sort(key=lambda run: int(run.settings["seed"]))
    if (condition, name) == ("equal", "SGD"):
        _keep(opening, "slowed", name, seed, outcome)


class Bar:
    """A line that grows while a run goes on, a mark for each `MARK` virtual seconds; files can hold it, too."""

    def __init__(self, name: str, say: Callable[[str], object]) -> None:
        self._say, self._marks = say, 0
        say(f"  {PLAIN.get(name, name):<18}")

    def __call__(self, run: Watch) -> None:
        """Grow to where the run is."""
        more = int(run.seconds / MARK) - self._marks
        self._say("#" * more)
        self._marks += more

    def end(self, words: str) -> None:
        """Say at the end of the line what came out."""
        self._say(f" {words}\n")
