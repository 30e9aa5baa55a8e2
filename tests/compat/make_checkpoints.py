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
    with TemporaryDirectory() as folder:
        run = lu.resume(shutil.copy(saved, folder), samples=1_920, task=task(), progress=False)
    weights = torch.nn.utils.parameters_to_vector(run.model.parameters()).detach()
    return {"weights": weights, **{name: getattr(run, name) for name in ("samples", "updates", "seconds", "score")}}


def make(folder: Path) -> None:
    """Write a checkpoint for each method, and the results of resuming them to expected.pt."""
    folder.mkdir(parents=True)
    expected = {}
    for name, method in METHODS.items():
        rule = lu.rules.AdamW(lr=0.01) if name == "hogwild" else lu.rules.SGD(lr=0.05, momentum=0.9)
        saved = folder / f"{name}.pt"
        options = {"engine": "virtual", "slow": {0: 2.0}, "progress": False}
        lu.train(task(), method, samples=960, batch_size=32, rule=rule, save=saved, **options)
        expected[name] = resume_copy(saved)
    torch.save(expected, folder / "expected.pt")


if __name__ == "__main__":
    make(Path(sys.argv[1]))
