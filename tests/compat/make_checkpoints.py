"""Runs as a release saved them, and what each became when that release went on with it.

``python tests/saved_runs.py FOLDER`` makes them with the minilayup that is imported. A folder of `tests/saved_runs/`
bears the commit that made it and is never made again: `test_saved_runs.py` holds every later version to it.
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
}


def task() -> lu.Task:
    """512 random rows in three classes, for a small MLP."""
    draw = torch.Generator().manual_seed(0)
    x = torch.randn(512, 16, generator=draw)
    y = (x @ torch.randn(16, 3, generator=draw)).argmax(1)
    loss, score = lu.tasks.classification_loss, lu.tasks.classification_accuracy
    return lu.Task(partial(lu.models.mlp, 16, 1, 16, 3), (x, y), (x, y), loss, score, name="fixture")


def gone_on(saved: Path) -> dict[str, object]:
    """What the saved run becomes with twice its samples; a copy goes on, the file itself stays as it is."""
    with TemporaryDirectory() as folder:
        run = lu.resume(shutil.copy(saved, folder), samples=1_920, task=task(), progress=False)
    weights = torch.nn.utils.parameters_to_vector(run.model.parameters()).detach()
    return {"weights": weights, **{name: getattr(run, name) for name in ("samples", "updates", "seconds", "score")}}


def make(folder: Path) -> None:
    """Save half of a run with each method, and in `gone_on.pt` what each becomes."""
    folder.mkdir(parents=True)
    became = {}
    for name, method in METHODS.items():
        rule = lu.rules.AdamW(lr=0.01) if name == "hogwild" else lu.rules.SGD(lr=0.05, momentum=0.9)
        saved, how = folder / f"{name}.pt", {"engine": "virtual", "slow": {0: 2.0}, "progress": False}
        lu.train(task(), method, samples=960, batch_size=32, rule=rule, save=saved, **how)
        became[name] = gone_on(saved)
    torch.save(became, folder / "gone_on.pt")


if __name__ == "__main__":
    make(Path(sys.argv[1]))
