"""Checkpoints keep the frozen weights of a model on a GPU."""

from unittest.mock import patch

import pytest
import torch
from gpus import ONE_GPU
from recipes import make_task, train

import minilayup as lu
from minilayup.runtime import copying
from tests.runtime.checkpoint.test_frozen import USES, WARNING, Pooled, start_script


def test_frozen_weights_are_hashed_only_when_the_result_is_saved(tmp_path):
    with patch.object(copying, "hashlib", None):
        result = train(start_script(1), samples=8, engine="threads", devices=ONE_GPU)
    result.model.cpu()[0].bias.data += 1  # The user's change must not enter the checkpoint.
    path = result.save(tmp_path / "run.pt")
    lu.resume(path, task=start_script(1))
    with pytest.warns(UserWarning, match=WARNING):
        lu.resume(path, task=start_script(2), devices=ONE_GPU)


def test_unused_frozen_weights_may_differ(tmp_path):
    options = {"engine": "threads", "devices": ONE_GPU, "save": tmp_path / "run.pt", "resume": True}
    for samples in (8, 16):
        assert not train(make_task(Pooled(USES["unused"])), samples=samples, **options).unsaved
