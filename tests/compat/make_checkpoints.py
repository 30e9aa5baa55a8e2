"""Write a release's checkpoint fixtures: ``python tests/compat/make_checkpoints.py tests/compat/checkpoints/COMMIT``.

Run this once, with that release's code. Never regenerate a folder: test_checkpoints.py compares later versions with it.
"""

import shutil
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

import minilayup as lu

METHODS = {
    "sgd": lu.SGD(),
    "sync": lu.SyncSGD(2),
    "hogwild": lu.Hogwild(2),
    "pdasgd": lu.PDASGD(1, 2),
    "layup": lu.LayUp(3),
    "push_sum": lu.LayUp(3, exchange="push-sum"),
    "diloco": lu.DiLoCo(2, 4),
    "sgp": lu.SGP(2),
    "co2": lu.CO2(2, 4),
    "bll": lu.BLL(2),
    "pipeline": lu.Pipeline(2),
}


# Runs with other options than the common ones.
SPECIAL_RUNS = {
    "backup": (lu.BackupSGD(3), {}),
    "ddp_link": (lu.DDP(2), {"link": lu.Link(latency=0.1), "max_grad_norm": 1.0}),
    "layup_link": (lu.LayUp(3, probability=1.0), {"link": lu.Link(latency=0.5)}),
    "layup_rmsprop": (lu.LayUp(2), {"optimizer": torch.optim.RMSprop, "lr": 0.001, "max_layer_grad_norm": 1.0}),
    "layup_float16": (lu.LayUp(2), {"autocast": "float16"}),
}


def task() -> lu.Task:
    """Create a task with 512 random samples in three classes and a small MLP."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(512, 16, generator=generator)
    y = (x @ torch.randn(16, 3, generator=generator)).argmax(1)
    loss = lu.tasks.classification_loss
    score = lu.tasks.classification_accuracy
    return lu.Task(partial(lu.models.mlp, 16, 1, 16, 3), (x, y), (x, y), loss, score, name="fixture")


def resume_copy(saved: Path) -> dict[str, object]:
    """Resume a copy of a checkpoint up to twice its samples, and return the final weights and counters."""
    options = {"optimizer": torch.optim.RMSprop} if "rmsprop" in saved.stem else {}
    with TemporaryDirectory() as folder:
        run = lu.resume(shutil.copy(saved, folder), samples=1_920, task=task(), progress=False, **options)
    weights = torch.nn.utils.parameters_to_vector(run.model.parameters()).detach()
    return {"weights": weights, **{name: getattr(run, name) for name in ("samples", "updates", "seconds", "score")}}


def make(folder: Path) -> None:
    """Write a checkpoint for each method, and the results of resuming them to expected.pt."""
    folder.mkdir(parents=True)
    runs = dict(SPECIAL_RUNS)
    for name, method in METHODS.items():
        rule = lu.rules.AdamW(lr=0.01) if name == "hogwild" else lu.rules.SGD(lr=0.05, momentum=0.9)
        runs[name] = method, {"rule": rule}

    expected = {}
    common = {"samples": 960, "batch_size": 32, "engine": "virtual", "slow": {0: 2.0}, "progress": False}
    for name, (method, options) in runs.items():
        saved = folder / f"{name}.pt"
        lu.train(task(), method, save=saved, **common, **options)
        expected[name] = resume_copy(saved)
    torch.save(expected, folder / "expected.pt")


if __name__ == "__main__":
    make(Path(sys.argv[1]))
