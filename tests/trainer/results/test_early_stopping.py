"""The manual's recipe for early stopping keeps the best model and its patience across restarts."""

import pytest
import torch
from recipes import X, Y, assert_same, mlp

import minilayup as lu
from tests.project.test_docs import code_blocks

[RECIPE] = [block for block in code_blocks("docs/recipes.md", "python") if "def keep_best" in block]


class Interruption(Exception):
    pass


def run_recipe(folder, monkeypatch, interrupt_at=None):
    """Run the recipe in a new namespace, as a restarted job does, on a task whose test loss soon rises."""

    def train(*arguments, on_evaluation, **options):
        def interruptible(point, model):
            should_stop = on_evaluation(point, model)
            if interrupt_at is not None and point.samples >= interrupt_at:
                raise Interruption
            return should_stop

        return lu.trainer.train.train(*arguments, on_evaluation=interruptible, batch_size=8, lr=0.3, **options)

    folder.mkdir(exist_ok=True)
    monkeypatch.chdir(folder)
    monkeypatch.setattr(lu, "train", train)
    noisy = torch.where(torch.arange(len(Y)) % 3 == 0, (Y + 1) % 3, Y)
    task = lu.Task(mlp, (X, Y), (X, noisy), lu.tasks.classification_loss, lu.tasks.classification_accuracy)
    namespace = {"lu": lu, "torch": torch, "task": task}
    exec(RECIPE, namespace)
    return namespace["result"], task


def test_restarted_job_ends_with_the_best_model_of_an_uninterrupted_one(tmp_path, monkeypatch):
    expected, task = run_recipe(tmp_path / "whole", monkeypatch)
    best = min(expected.points, key=lambda point: point.metrics["loss"])
    assert best.samples > 0
    assert expected.samples == best.samples + 3 * len(X)
    assert task.loss(expected.model, task.test.source).item() == pytest.approx(best.metrics["loss"])

    with pytest.raises(Interruption), pytest.warns(UserWarning, match="Checkpoint saved"):
        run_recipe(tmp_path / "restarted", monkeypatch, interrupt_at=best.samples + len(X))
    restarted, _ = run_recipe(tmp_path / "restarted", monkeypatch)
    with pytest.warns(UserWarning, match="finished run"):
        repeated, _ = run_recipe(tmp_path / "restarted", monkeypatch)
    for result in (restarted, repeated):
        assert result.samples == expected.samples
        assert_same(result.model, expected.model)
