"""Measure the recipe of ``bench/cifar10.py`` with two to eight workers, into ``data/results/cifar10.json``.

    python bench/cifar10_scaling.py FOLDER tuning         # DDP and LayUp with eight workers, on a validation split
    python bench/cifar10_scaling.py FOLDER stability      # The warm-ups of short runs, with many seeds
    python bench/cifar10_scaling.py FOLDER final          # Four long runs with eight workers, scored on the test set
    python bench/cifar10_scaling.py FOLDER small_tuning   # Eight workers with batches of 48, on the validation split
    python bench/cifar10_scaling.py FOLDER small_final    # A long run with each method's best setting at that size
    python bench/cifar10_scaling.py FOLDER small_control  # A long run of DDP with the recipe's setting at that size

Start a command once per core: the copies divide the runs among themselves. Repeat it to continue after an interruption.
"""

from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from typing import NamedTuple

import cifar10
import cifar10_study as study
import torch

import minilayup as lu

WORKERS = 8
RIVALS = ("ddp", "layup")
READINGS = ("layup", "layup-one-way")
TUNING_EPOCHS = 12  # In six epochs, each of eight workers would take only 264 steps.
FACTORS = (1, 2, 4)  # Of each method's best learning rate with three workers.

SMALL_BATCH = cifar10.WORKERS * cifar10.BATCH_SIZE // WORKERS  # Eight workers then have the global batch of three.
SMALL_METHODS = (*READINGS, "ddp")
SMALL_TRIALS = tuple(product((1, 0.5), (True, False)))  # The factor of the learning rate, and whether to clip.


class WarmUp(NamedTuple):
    """The warm-up of a short run. The ``rule`` is "recipe", or the control "linear", which does not clip."""

    name: str
    workers: int
    epochs: int
    seed: int
    rule: str = "recipe"
    model: str = "resnet20"
    engine: str = "virtual"


def list_warm_ups() -> Iterator[WarmUp]:
    for workers, epochs, name, seed in product((8, 4, 2), (3, 6), READINGS, range(10)):
        yield WarmUp(name, workers, epochs, seed)
    for name, seed in product(READINGS, range(10)):
        yield WarmUp(name, WORKERS, 3, seed, rule="linear")
    for seed in range(3):
        yield WarmUp("layup", WORKERS, 3, seed, engine="processes")
    for workers, seed in (WORKERS, 0), (WORKERS, 1), (2, 0):  # Two workers are the default on one GPU, and do not clip.
        yield WarmUp("layup", workers, 3, seed, model="resnet18")


def measure_warm_up(warm_up: WarmUp, train: cifar10.Images) -> study.Run:
    """Train until the learning rate has reached its peak. A diverged run has no largest weight."""
    recipe = cifar10.RECIPES[warm_up.name]
    lr, options = cifar10.scale_recipe(recipe, warm_up.workers)
    if warm_up.rule == "linear":
        lr, options = recipe.lr * warm_up.workers / cifar10.WORKERS, {"layers": "block"}
    run = {**warm_up._asdict(), "lr": round(lr, 6), "momentum": recipe.momentum, **options, "torch": torch.__version__}

    task = study.make_short_task(train, warm_up.model)
    samples = warm_up.epochs * len(task.train)
    try:
        result = lu.train(
            replace(task, test=task.test.batch(torch.arange(2))),  # The score is not needed.
            recipe.method(warm_up.workers),
            samples=round(cifar10.WARM_UP * samples),
            batch_size=cifar10.BATCH_SIZE,
            rule=lu.rules.SGD(lr, recipe.momentum, cifar10.WEIGHT_DECAY),
            schedule=cifar10.make_schedule(samples),
            channels_last=True,
            engine=warm_up.engine,
            seed=warm_up.seed,
            progress=False,
            **options,
        )
    except lu.Diverged as error:
        return run | {"largest_weight": None, "diverged": str(error)}
    largest = max(weight.abs().max().item() for weight in result.model.parameters())
    return run | {"largest_weight": float(f"{largest:.3g}"), "training_loss": round(result.points[-1].loss, 3)}


def run_stability(train: cifar10.Images, test: cifar10.Images) -> None:
    for warm_up in list_warm_ups():
        key = ", ".join(f"{field} {value}" for field, value in warm_up._asdict().items())
        with study.lock(key) as is_held:
            if is_held and key not in study.read().get("stability", {}):
                print(f"stability: {key}", flush=True)
                study.store("stability", key, measure_warm_up(warm_up, train))


def run_tuning(train: cifar10.Images, test: cifar10.Images) -> None:
    task = study.make_short_task(train)
    for factor, name in product(FACTORS, RIVALS):
        recipe = cifar10.RECIPES[name]
        _, options = cifar10.scale_recipe(recipe, WORKERS)
        setting = study.Setting.from_lr(factor * recipe.lr, recipe.momentum)
        with study.lock(f"eight_tuning {name} {factor}") as is_held:
            if is_held:
                study.measure("eight_tuning", name, task, recipe.method(WORKERS), setting, TUNING_EPOCHS, **options)


def run_final(train: cifar10.Images, test: cifar10.Images) -> None:
    task = cifar10.make_task(cifar10.resnet20, train, test)
    for seed, name in product(study.SEEDS, RIVALS):
        recipe = cifar10.RECIPES[name]
        lr, options = cifar10.scale_recipe(recipe, WORKERS)
        method, setting = recipe.method(WORKERS), study.Setting.from_lr(lr, recipe.momentum)
        with study.lock(f"eight_final {name} {seed}") as is_held:
            if is_held:
                study.measure("eight_final", name, task, method, setting, cifar10.EPOCHS, seed=seed, **options)


def measure_small_batch(
    stage: str, name: str, trial: tuple[float, bool], task: lu.Task, epochs: int, seed: int = study.TUNING_SEED
) -> study.Run:
    """Return a run of eight workers with `SMALL_BATCH` samples each, and train it if it is not stored."""
    recipe, (factor, is_clipped) = cifar10.RECIPES[name], trial
    lr, options = cifar10.scale_recipe(recipe, WORKERS, SMALL_BATCH)
    if not is_clipped:
        name, options = f"{name}, unclipped", {"layers": "block"}
    method, setting = recipe.method(WORKERS), study.Setting.from_lr(factor * lr, recipe.momentum)
    return study.measure(stage, name, task, method, setting, epochs, batch_size=SMALL_BATCH, seed=seed, **options)


def run_small_tuning(train: cifar10.Images, test: cifar10.Images) -> None:
    task = study.make_short_task(train)
    for name, trial in product(SMALL_METHODS, SMALL_TRIALS):
        with study.lock(f"small_tuning {name} {trial}") as is_held:
            if is_held:
                measure_small_batch("small_tuning", name, trial, task, study.SHORT_EPOCHS)


def find_best_trial(name: str, short_task: lu.Task) -> tuple[float, bool]:
    """Return the trial with the best validation accuracy, after waiting for any that another process is running."""
    accuracies = {}
    for trial in SMALL_TRIALS:
        with study.lock(f"small_tuning {name} {trial}", wait=True):
            run = measure_small_batch("small_tuning", name, trial, short_task, study.SHORT_EPOCHS)
        accuracies[trial] = run["accuracy"] or 0.0
    return max(accuracies, key=accuracies.__getitem__)


def run_small_final(train: cifar10.Images, test: cifar10.Images) -> None:
    short_task, task = study.make_short_task(train), cifar10.make_task(cifar10.resnet20, train, test)
    for name in SMALL_METHODS:
        with study.lock(f"small_final {name}") as is_held:
            if is_held:
                measure_small_batch(
                    "small_final", name, find_best_trial(name, short_task), task, cifar10.EPOCHS, seed=0
                )


def run_small_control(train: cifar10.Images, test: cifar10.Images) -> None:
    """Train DDP with the setting that the recipe recommends, which is not the best of its short trials."""
    task = cifar10.make_task(cifar10.resnet20, train, test)
    with study.lock("small_control") as is_held:
        if is_held:
            measure_small_batch("small_control", "ddp", (1, True), task, cifar10.EPOCHS, seed=0)


STAGES = {
    "tuning": run_tuning,
    "stability": run_stability,
    "final": run_final,
    "small_tuning": run_small_tuning,
    "small_final": run_small_final,
    "small_control": run_small_control,
}

if __name__ == "__main__":
    study.main(STAGES, __doc__)
