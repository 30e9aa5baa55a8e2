"""The checks of frozen weights and plain attributes work on GPUs."""

from unittest.mock import patch

import pytest
import torch
from gpus import ONE_GPU, placements
from recipes import make_task, train

import minilayup as lu
from minilayup.runtime import copying
from tests.runtime.checkpoint.test_frozen import USES, WARNING, Pooled, start_script
from tests.runtime.engines.test_attributes import run, warns_about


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


@placements
def test_tensor_in_a_plain_attribute_is_named(devices):
    def add_random_table(self, y):
        if self.table is None:
            self.table = torch.randn(6).to(y.device)
        return y + self.table

    with warns_about("table"):
        run(add_random_table, lu.SyncSGD(2), engine="threads", devices=devices)
