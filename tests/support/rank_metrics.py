"""Runs with a named metric, which `lu.launch` starts on each rank."""

from importlib.util import find_spec

from recipes import mlp
from sklearn.metrics import f1_score
lazy import torchmetrics

import minilayup as lu


def macro_f1(logits, labels):
    return f1_score(labels, logits.argmax(dim=1), average="macro")


def train_with_metrics(methods, train, test, folder):
    """Return each run's metrics and model. With torchmetrics, the metric would wait for all ranks if it could."""
    metric = macro_f1
    if find_spec("torchmetrics"):
        metric = torchmetrics.F1Score("multiclass", num_classes=3, average="macro", dist_sync_on_step=True)
    task = lu.Task(
        mlp, train, test, lu.tasks.classification_loss, lu.tasks.classification_accuracy, metrics={"f1": metric}
    )
    options = {"epochs": 3, "batch_size": 8, "evaluate_every": "epoch", "save_every": "epoch", "progress": False}
    reports = []
    for method in methods:
        result = lu.train(task, method, engine=lu.Torchrun(silence=60), save=folder / f"{method.name}.pt", **options)
        reports.append(([point.metrics for point in result.points], result.model))
    return reports
