"""Tune the methods of ``bench/cifar10.py``, train them, and store every run in ``data/results/cifar10.json``.

    python bench/cifar10_study.py FOLDER tuning    # 48 short runs, scored on a validation split
    python bench/cifar10_study.py FOLDER controls  # Short runs that each change one thing in a best setting
    python bench/cifar10_study.py FOLDER final     # 15 long runs with the best settings, scored on the test set
    python bench/cifar10_study.py FOLDER timing    # The simulated time of DDP with a straggler

Start a command once per core: the copies divide the runs among themselves. Repeat it to continue after an interruption.
"""

import argparse
import fcntl
import json
import tempfile
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import cifar10
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim.swa_utils import update_bn

import minilayup as lu

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "data" / "results" / "cifar10.json"
CHECKPOINTS = ROOT / "runs" / "cifar10_study"

SHORT_EPOCHS = 6
VALIDATION_IMAGES = 5_000
TUNING_SEED = 100
TRIALS = 8  # Per method.
MOMENTA = (0.0, 0.6, 0.9)
SEEDS = (0, 1)
STRAGGLER = {2: 4.0}

# The recipe that each control starts from, its changes to the method, and its options of `cifar10.train`.
CONTROLS: dict[str, tuple[str, dict[str, Any], dict[str, Any]]] = {
    "pd-asgd, stashed weights": ("pd-asgd", {"weights": "stashed"}, {}),
    "pd-asgd, no queue": ("pd-asgd", {"slack": 0}, {}),
    "pd-asgd, one backward thread and no queue": ("pd-asgd", {"backward": 1, "slack": 0}, {}),
    "pd-asgd, whole-model updates": ("pd-asgd", {"update": "block"}, {}),
    "pd-asgd, no warm-up": ("pd-asgd", {}, {"warm_up": 0.0}),
    "pd-asgd, long warm-up": ("pd-asgd", {}, {"warm_up": 0.45}),
    "hogwild, stashed weights": ("hogwild", {"weights": "stashed"}, {}),
    "hogwild, layer-wise updates": ("hogwild", {"update": "layer"}, {}),
}
PLAIN_LOOP = "plain loop with delayed gradients"

Run = dict[str, Any]


class Setting(NamedTuple):
    """A point of the search. ``rate`` is ``lr / (1 - momentum)``, so momentum does not change the size of a step."""

    rate: float
    momentum: float

    @classmethod
    def from_lr(cls, lr: float, momentum: float) -> Setting:
        return cls(lr / (1 - momentum), momentum)

    @property
    def lr(self) -> float:
        return round(self.rate * (1 - self.momentum), 6)

    @property
    def neighbors(self) -> list[Setting]:
        index = MOMENTA.index(self.momentum)
        lower, higher = MOMENTA[max(index - 1, 0)], MOMENTA[min(index + 1, len(MOMENTA) - 1)]
        rate, momentum = self
        return [Setting(rate, lower), Setting(2 * rate, momentum), Setting(rate / 2, momentum), Setting(rate, higher)]


def read() -> dict[str, dict[str, Run]]:
    return json.loads(RESULTS.read_text()) if RESULTS.exists() else {}


@contextmanager
def lock(name: str, wait: bool = False) -> Iterator[bool]:
    """Yield whether this process holds a lock, which the operating system releases if the process dies."""
    CHECKPOINTS.mkdir(parents=True, exist_ok=True)
    with (CHECKPOINTS / f"{name}.lock").open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
            is_held = True
        except BlockingIOError:
            is_held = False
        yield is_held


def measure(
    stage: str, name: str, task: lu.Task, method: lu.Method, setting: Setting, epochs: int, **options: Any
) -> Run:
    """Return a stored run, after training and storing it if it is missing. A diverged run has no accuracy."""
    options = {"engine": "virtual", "seed": TUNING_SEED, **options}
    key = f"{name}, lr {setting.lr:g}, momentum {setting.momentum:g}, seed {options['seed']}"
    if key in read().get(stage, {}):
        return read()[stage][key]

    print(f"{stage}: {key}", flush=True)
    run: Run = {"name": name, "method": repr(method), "lr": setting.lr, "momentum": setting.momentum, "epochs": epochs}
    run |= {**options, "torch": torch.__version__, "accuracy": None}
    checkpoint = CHECKPOINTS / stage / f"{key}.pt"
    try:
        result = cifar10.train(task, method, setting.lr, setting.momentum, epochs, checkpoint, **options)
    except lu.Diverged as error:
        run["diverged"] = str(error)
    else:
        points = result.points[1:]
        run |= {
            "accuracy": round(result.score, 4),
            "accuracy_with_new_statistics": score_with_new_statistics(task, result.model),
            "mean_staleness": round(fmean(result.staleness().elements()), 2),
            "unit": result.unit,
            "curve": {
                "samples": [point.samples for point in points],
                "seconds": [round(point.seconds, 1) for point in points],
                "training_loss": [round(point.loss, 4) for point in points],
                "accuracy": [round(point.score, 4) for point in points],
            },
        }
        if options.get("score_worker0"):
            run["accuracy_of_worker_0"] = round(points[-1].score_worker0, 4)
    store(stage, key, run)
    return run


def store(stage: str, key: str, run: Run) -> None:
    with lock("results", wait=True):
        results = read()
        results.setdefault(stage, {})[key] = run
        temporary = CHECKPOINTS / RESULTS.name
        temporary.write_text(format_results(results))
        temporary.replace(RESULTS)


@torch.no_grad()
def score(task: lu.Task, model: nn.Module) -> float:
    images, labels = task.test.source
    predictions = torch.cat([model.eval()(batch).argmax(dim=1) for batch in images.split(cifar10.BATCH_SIZE)])
    return round((predictions == labels).float().mean().item(), 4)


def score_with_new_statistics(task: lu.Task, model: nn.Module) -> float:
    """Return the accuracy after BatchNorm's statistics have been estimated again, with the final weights."""
    images = task.train.source[0]
    batches = torch.randperm(len(images), generator=torch.Generator().manual_seed(0)).split(cifar10.BATCH_SIZE)[:50]
    update_bn((task.augment([images[batch]], 0, index) for index, batch in enumerate(batches)), model)
    return score(task, model)


def format_results(results: dict[str, dict[str, Run]]) -> str:
    """Return JSON with one line per run."""
    stages = []
    for stage, runs in results.items():
        lines = ",\n".join(f"  {json.dumps(key)}: {json.dumps(run)}" for key, run in sorted(runs.items()))
        stages.append(f" {json.dumps(stage)}: {{\n{lines}\n }}")
    return "{\n" + ",\n".join(stages) + "\n}\n"


def make_short_task(train: cifar10.Images, model: str = "resnet20") -> lu.Task:
    """Split the training set for validation, and halve the resolution, which makes a step four times cheaper."""
    images, labels = F.avg_pool2d(train[0], 2), train[1]
    order = torch.randperm(len(images), generator=torch.Generator().manual_seed(0))
    held_out, kept = order[:VALIDATION_IMAGES], order[VALIDATION_IMAGES:]
    splits = (images[kept], labels[kept]), (images[held_out], labels[held_out])
    return cifar10.make_task(cifar10.get_model(model), *splits)


def tune(name: str, task: lu.Task) -> Setting:
    """Return a method's best setting. Each trial takes an untried neighbor of the best setting that has one."""
    method = cifar10.RECIPES[name].method(cifar10.WORKERS)
    accuracies: dict[Setting, float] = {}
    # The search starts at the setting of He et al., with the rate multiplied by the number of averaged replicas.
    setting = Setting(rate=method.replicas, momentum=0.9)
    for _ in range(TRIALS):
        accuracies[setting] = measure("tuning", name, task, method, setting, SHORT_EPOCHS)["accuracy"] or 0.0
        ranked = sorted(accuracies, key=accuracies.__getitem__, reverse=True)
        setting = next(neighbor for tried in ranked for neighbor in tried.neighbors if neighbor not in accuracies)
    return ranked[0]


def get_best_setting(recipe: str, short_task: lu.Task) -> Setting:
    """Return the result of `tune`, after waiting for any other process that is tuning the method."""
    with lock(f"tuning {recipe}", wait=True):
        return tune(recipe, short_task)


def train_with_delay(task: lu.Task, setting: Setting, epochs: int, delay: int) -> float:
    """Return the accuracy of a plain PyTorch loop that applies each gradient ``delay`` steps late.

    This is what Hogwild! with stashed weights and ``delay + 1`` workers should do, without the library's threads.
    """
    torch.manual_seed(TUNING_SEED)
    model = task.model().to(memory_format=torch.channels_last)
    optimizer = torch.optim.SGD(model.parameters(), setting.lr, setting.momentum, weight_decay=cifar10.WEIGHT_DECAY)
    images, labels = task.train.source
    schedule = cifar10.make_schedule(epochs * len(images))
    order = torch.cat([torch.randperm(len(images)) for _ in range(epochs)])
    gradients: deque[tuple[torch.Tensor, ...]] = deque()
    for step, batch in enumerate(order.split(cifar10.BATCH_SIZE)):
        (inputs,) = task.augment([images[batch]], TUNING_SEED, step)
        gradients.append(torch.autograd.grad(F.cross_entropy(model(inputs), labels[batch]), model.parameters()))
        if len(gradients) > delay:
            for parameter, gradient in zip(model.parameters(), gradients.popleft()):
                parameter.grad = gradient
            optimizer.param_groups[0]["lr"] = setting.lr * schedule((step - delay) * cifar10.BATCH_SIZE)
            optimizer.step()
    return score(task, model)


def list_final_runs() -> Iterator[tuple[str, str, lu.Method, dict[str, Any]]]:
    """Yield the name, the tuned recipe, the method and the options of each long run."""
    methods = {name: recipe.method(cifar10.WORKERS) for name, recipe in cifar10.RECIPES.items()}
    for seed in SEEDS:
        for name, method in methods.items():
            yield name, name, method, {"seed": seed}
    # The average of independently trained networks can be useless, so this control also scores a single replica.
    isolated = replace(methods["layup"], probability=0.0)
    yield "layup without gossip", "layup", isolated, {"seed": 0, "score_worker0": True}
    yield "layup with a straggler", "layup", methods["layup"], {"seed": 0, "slow": STRAGGLER}
    yield "layup in two processes", "layup", replace(methods["layup"], workers=2), {"seed": 0, "engine": "processes"}


def simulate_seconds(method: lu.Method, images: int, **options: Any) -> float:
    """Return the virtual seconds of a long run. They do not depend on the model, so a single layer stands in for it."""
    data = torch.zeros(images, 1), torch.zeros(images, dtype=torch.long)
    task = lu.Task(nn.Linear(1, 10), data, (data[0][:1], data[1][:1]), lu.tasks.classification_loss)
    with tempfile.TemporaryDirectory() as folder:
        result = cifar10.train(
            task, method, 0.1, 0.0, cifar10.EPOCHS, Path(folder, "run.pt"), engine="virtual", **options
        )
    return round(result.points[-1].seconds, 1)


def run_tuning(train: cifar10.Images, test: cifar10.Images) -> None:
    task = make_short_task(train)
    for name in cifar10.RECIPES:
        with lock(f"tuning {name}") as is_held:
            if is_held:
                print(name, tune(name, task))


def run_controls(train: cifar10.Images, test: cifar10.Images) -> None:
    task = make_short_task(train)
    for name, (recipe, changes, options) in CONTROLS.items():
        with lock(f"control {name}") as is_held:
            if is_held:
                method = replace(cifar10.RECIPES[recipe].method(cifar10.WORKERS), **changes)
                measure("controls", name, task, method, get_best_setting(recipe, task), SHORT_EPOCHS, **options)

    with lock(f"control {PLAIN_LOOP}") as is_held:
        if is_held and PLAIN_LOOP not in read().get("controls", {}):
            setting, delay = get_best_setting("hogwild", task), cifar10.WORKERS - 1
            run = {"name": PLAIN_LOOP, "lr": setting.lr, "momentum": setting.momentum, "epochs": SHORT_EPOCHS}
            run |= {"mean_staleness": delay, "accuracy": train_with_delay(task, setting, SHORT_EPOCHS, delay)}
            store("controls", PLAIN_LOOP, run)


def run_final(train: cifar10.Images, test: cifar10.Images) -> None:
    short_task, task = make_short_task(train), cifar10.make_task(cifar10.resnet20, train, test)
    for name, recipe, method, options in list_final_runs():
        with lock(f"final {name} {options['seed']}") as is_held:
            if is_held:
                rate, momentum = get_best_setting(recipe, short_task)
                rate, _ = cifar10.scale_recipe(cifar10.RECIPES[recipe]._replace(lr=rate), method.replicas)
                measure("final", name, task, method, Setting(rate, momentum), cifar10.EPOCHS, **options)


def run_timing(train: cifar10.Images, test: cifar10.Images) -> None:
    """Store DDP's time with the straggler, which changes no update, and its time on the fast workers alone."""
    runs = {
        "ddp with a straggler": (cifar10.WORKERS, {"seed": 0, "slow": STRAGGLER}),
        "ddp without the straggler": (cifar10.WORKERS - len(STRAGGLER), {"seed": 0}),
    }
    for name, (workers, options) in runs.items():
        if name not in read().get("timing", {}):
            seconds = simulate_seconds(lu.DDP(workers), len(train[0]), **options)
            store("timing", name, {**options, "seconds": seconds})


STAGES = {"tuning": run_tuning, "controls": run_controls, "final": run_final, "timing": run_timing}


def main(stages: Mapping[str, Callable[..., None]] = STAGES, description: str | None = __doc__) -> None:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="the data, as bench/cifar10.py reads them")
    parser.add_argument("stages", nargs="+", choices=stages)
    arguments = parser.parse_args()

    torch.set_num_threads(1)
    train, test = cifar10.load(arguments.folder)
    for stage in arguments.stages:
        stages[stage](train, test)


if __name__ == "__main__":
    main()
