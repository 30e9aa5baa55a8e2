"""`lu.load_state_dict` returns the state dict of a run's averaged model, without any of the run's code."""

import multiprocessing
import os
from pathlib import Path

import pytest
import torch
from recipes import ENGINES, make_task, mlp, train, train_plain
from torch import nn

import minilayup as lu
from minilayup.errors import DataError
from tests.compat import make_jobs
from tests.trainer import test_resume
from tests.trainer.checkpoint.test_file import ExecutesWhenUnpickled


class Model(nn.Module):
    """A model with every kind of entry in its state dict."""

    def __init__(self):
        super().__init__()
        self.base = nn.Linear(6, 8).requires_grad_(False)
        self.first = nn.Linear(8, 8)
        self.norm = nn.BatchNorm1d(8)
        self.second = nn.Linear(8, 8)
        self.second.weight = self.first.weight
        self.head = nn.utils.parametrizations.spectral_norm(nn.Linear(8, 3))
        self.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
        self.register_buffer("cache", torch.ones(2), persistent=False)
        self.extra = {"version": 2, "scales": [torch.arange(2.0)]}

    def forward(self, x):
        return self.head(self.second(self.norm(self.first(self.base(x))).tanh()))

    def get_extra_state(self):
        return self.extra

    def set_extra_state(self, state):
        self.extra = state


@pytest.fixture
def path(tmp_path):
    return tmp_path / "run.pt"


def check(path, expected):
    loaded = lu.load_state_dict(path)
    assert list(loaded) == list(expected)
    assert loaded._metadata == expected._metadata
    torch.testing.assert_close(loaded, expected, rtol=0, atol=0)
    return loaded


@pytest.mark.parametrize("engine", ENGINES)
def test_single_worker_gives_the_state_dict_of_plain_pytorch(path, engine):
    train(make_task(Model), engine=engine, save=path)
    loaded = check(path, train_plain(Model).state_dict())
    Model().load_state_dict(loaded, strict=True)
    assert loaded["first.weight"] is loaded["second.weight"]
    assert loaded["first.bias"].untyped_storage().nbytes() == loaded["first.bias"].nbytes


@pytest.mark.parametrize("engine", ENGINES)
def test_replicas_give_the_averaged_model(path, engine):
    result = train(make_task(Model), lu.LayUp(2, exchange="push-sum"), engine=engine, save=path, save_every=48)
    expected = check(path, result.model.state_dict())
    for parameter in result.model.parameters():
        parameter.data.zero_()
    check(result.save(path.with_name("result.pt")), expected)
    check(lu.resume(path, task=make_task(Model)).save(path.with_name("copy.pt")), expected)


@pytest.mark.sampled
@pytest.mark.parametrize("name", test_resume.METHODS)
def test_every_method_gives_its_model(path, name):
    result = train(test_resume.make_task(), test_resume.METHODS[name], samples=240, save=path)
    check(path, result.model.state_dict())


def train_on_ranks(path):
    result = train(make_task(Model), lu.LayUp(2, exchange="push-sum"), engine="torchrun", save=path, save_every=48)
    result.save(path.with_name(f"rank{os.environ['RANK']}.pt"))
    return result.model.state_dict()


@pytest.mark.slow
def test_ranks_give_the_averaged_model(path):
    expected, _ = lu.launch(train_on_ranks, 2, path)
    check(path, expected)
    check(path.with_name("rank0.pt"), expected)
    with pytest.raises(DataError, match="leader"):
        lu.load_state_dict(path.with_name("rank1.pt"))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Gossip skipped")
def test_lost_worker_is_left_out(path):
    def kill(point, model):
        for process in multiprocessing.active_children():
            if process.name == "minilayup-0":
                process.kill()

    result = train(make_task(Model), lu.LayUp(3), engine="processes", save=path, on_evaluation=kill)
    assert list(result.lost_workers) == [0]
    check(path, result.model.state_dict())


@pytest.mark.parametrize(("method", "copies"), [(lu.SGD(), 1), (lu.Hogwild(2), 1), (lu.SyncSGD(2), 2)], ids=str)
def test_weights_and_buffers_that_a_replica_has_are_not_stored_again(path, method, copies):
    def create_model():
        model = nn.Sequential(nn.Linear(6, 400), nn.Linear(400, 400), nn.Linear(400, 3))
        model.register_buffer("table", torch.ones(400, 400))
        return model

    result = train(make_task(create_model), method, samples=16, save=path)
    size = sum(tensor.nbytes for tensor in result.model.state_dict().values())
    assert path.stat().st_size < (copies + 0.1) * size
    lu.resume(path, task=make_task(create_model)).save(path)
    assert path.stat().st_size < (copies + 0.1) * size


def test_extra_state_with_code_is_not_stored_and_the_checkpoint_still_resumes(path, monkeypatch):
    monkeypatch.chdir(path.parent)
    monkeypatch.setattr(Model, "get_extra_state", lambda self: ExecutesWhenUnpickled())
    assert not train(make_task(Model), samples=8, save=path).unsaved
    with pytest.raises(DataError, match=r"_extra_state of type ExecutesWhenUnpickled.*lu\.resume"):
        lu.load_state_dict(path)
    assert lu.resume(path, task=make_task(Model)).samples == 8
    assert not os.path.exists("executed")


def test_keys_are_those_of_the_models_own_state_dict(path):
    def rename(module, state_dict, prefix, metadata):
        state_dict["renamed"] = state_dict.pop("0.weight")
        state_dict["half"] = state_dict.pop("2.weight").half()

    model = mlp()
    model.register_state_dict_post_hook(rename)
    expected = check(path, train(make_task(model), save=path).model.state_dict())
    torch.testing.assert_close(lu.resume(path, task=make_task(model)).model.state_dict(), expected)


@pytest.mark.parametrize("release", ["9e1a84e", "a55ee308"])
@pytest.mark.parametrize("engine", ["virtual", "torchrun"])
def test_older_checkpoint_points_to_resume_which_can_upgrade_it(path, release, engine):
    old = Path(make_jobs.__file__).parent / "jobs" / release / f"{engine}.pt"
    with pytest.raises(DataError, match=r"before 0\.14.*lu\.resume\(.*samples=0"):
        lu.load_state_dict(old)
    result = lu.resume(old, samples=0, task=make_jobs.task())
    check(result.save(path), result.model.state_dict())
