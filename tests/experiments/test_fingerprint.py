"""Tests that the cache detects changes to custom data, weights and code, and only those."""

import sys
import types
from dataclasses import replace

import networkx as nx
import pytest
import torch

import minilayup as lu
from minilayup.experiments import trials
from minilayup.experiments.fingerprint import fingerprint
from minilayup.experiments.trials import Trial, run_all
from tests.experiments.helpers import toy_task

OPTIONS = {"samples": 16, "batch_size": 4, "engine": "virtual"}
NOTEBOOK = """
from dataclasses import dataclass
import numpy as np
import torch
from torch import nn
import minilayup as lu

torch.manual_seed(0)
x = torch.randn(16, 2)
SCALE = np.array([1.5])

class Base(nn.Module):
    shift = 0.25

    @property
    def gain(self):
        return 3.0

class Net(Base):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(2, 2)
        self.dropout = nn.Dropout(0.1)
        self.first = nn.Parameter(torch.zeros(2))
        self.second = nn.Parameter(torch.zeros(2))
        self.linear.register_forward_hook(lambda module, inputs, output: output * 7)

    def forward(self, x):
        return self.dropout(self.linear(x)).tanh() * self.gain + self.shift + self.first * x + self.second

@dataclass(frozen=True)
class Mine(lu.SGD):
    note: int = 11

def penalty(output, power=2):
    return sum(row.pow(power).mean() * float(SCALE[0]) for row in output)

def make_loss(weight):
    return lambda module, batch: weight * penalty(module(batch))

model = Net()
task = lu.Task(model, x, x[:4], make_loss(0.125))
optimizer = torch.optim.SGD([{"params": [*model.linear.parameters(), model.first]}, {"params": model.second, "lr": 0}])
options = {"optimizer": optimizer, "schedule": lambda samples: 0.75}
"""
HOOK = "model.first.register_hook(lambda grad: grad * 0)\n"


def run_notebook(source=NOTEBOOK):
    namespace = {"__name__": "__main__"}
    exec(source, namespace)
    return Trial(namespace["task"], namespace["Mine"](), OPTIONS | namespace["options"])


def get_key(task, method=None):
    return Trial(task, method or lu.SGD(), OPTIONS).key()


def test_key_survives_redefinition_comments_and_training():
    trial = run_notebook()
    key = trial.key()
    trial.run()
    assert trial.key() == key
    assert run_notebook("# A comment.\nunused = 1\n" + NOTEBOOK).key() == key


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("model = Net()", "model = Net(); x[-1, -1] += 1"),
        ("x[:4]", "x[1:5]"),
        ("model = Net()", "model = Net(); model.linear.bias.data[0] += 1"),
        ("model = Net()", "model = Net(); model.linear.bias.requires_grad_(False)"),
        ("task = ", HOOK + "task = "),
        ("Dropout(0.1)", "Dropout(0.2)"),
        ("tanh", "relu"),
        ("output * 7", "output + 7"),
        ("0.25", "0.5"),
        ("3.0", "4.0"),
        ("1.5", "2.5"),
        ("power=2", "power=4"),
        ("0.125", "0.5"),
        ("0.75", "0.5"),
        ("= 11", "= 12"),
        ('"lr": 0', '"lr": 1'),
        ('first]}, {"params": model.second', 'second]}, {"params": model.first'),
    ],
)
@pytest.mark.filterwarnings("ignore:These modules are in evaluation mode")
def test_edit_changes_the_key(old, new):
    assert run_notebook(NOTEBOOK.replace(old, new)).key() != run_notebook().key()


def test_key_covers_a_modified_built_in_task():
    task = lu.tasks.quadratic()
    key = get_key(task)
    task.train.source[0] += 1
    assert get_key(task) != key


def test_key_covers_samples_and_weights_in_files(tmp_path):
    class Files:
        def __len__(self):
            return 70

        def __getitem__(self, index):
            return torch.rand(4) + (tmp_path / str(index)).exists(), 0

    def load_model():
        model = torch.nn.Linear(4, 3)
        model.bias.data += (tmp_path / "weights").exists()
        return model

    task = replace(toy_task(), model=load_model, train=Files())
    keys = {get_key(task), get_key(task)}
    for name in ("69", "weights"):
        (tmp_path / name).touch()
        keys.add(get_key(task))
    assert len(keys) == 3


def test_imported_modules_named_files_and_environment_variables_are_covered(tmp_path, monkeypatch):
    config = types.ModuleType("my_config")
    config.path = tmp_path / "scale.txt"
    monkeypatch.setitem(sys.modules, "my_config", config)

    def read_settings():
        import os

        import my_config

        return my_config.scale, my_config.path.read_text(), os.environ["MY_SCALE"]

    hashes = {fingerprint(read_settings, "function")}
    for change in (lambda: setattr(config, "scale", 2), config.path.touch, lambda: monkeypatch.setenv("MY_SCALE", "2")):
        change()
        hashes.add(fingerprint(read_settings, "function"))
    assert len(hashes) == 4


def test_graph_is_hashed_by_its_edges():
    method = lu.LayUp(3, topology=nx.path_graph(3))
    key = get_key(toy_task(), method)
    Trial(toy_task(), method, OPTIONS).run()
    assert get_key(toy_task(), method) == key
    assert get_key(toy_task(), lu.LayUp(3, topology=nx.star_graph(2))) != key


def test_tensors_of_any_layout_and_dtype_are_told_apart():
    eye = torch.eye(2)
    tensors = [eye, eye.flatten(), eye.bfloat16(), eye.bool(), eye[:, 0], eye[:, 1], eye[0, 0], eye[:0]]
    tensors += [eye.to_sparse(), eye.flip(0).to_sparse()]
    assert len({fingerprint(tensor, "tensor") for tensor in tensors}) == len(tensors)


@pytest.mark.slow
def test_notebook_code_runs_in_the_pool_and_is_cached(tmp_path, monkeypatch):
    expected = run_notebook(NOTEBOOK + HOOK).run()
    monkeypatch.setattr(trials, "train", lambda *_, **__: pytest.fail("The trial ran in this process."))
    for _ in range(2):
        ((_, result),) = run_all([run_notebook(NOTEBOOK + HOOK)], tmp_path)
        assert result.curve() == expected.curve()
        monkeypatch.setattr(trials, "map_in_processes", lambda *_: pytest.fail("Cache miss."))


FACTOR = 1.0


def read_factor(samples):
    return FACTOR


@pytest.mark.slow
@pytest.mark.parametrize("line", ["", "import threading; Base.lock = threading.Lock()"], ids=["differs", "unpicklable"])
def test_trial_that_cannot_be_copied_runs_in_this_process(line, tmp_path, monkeypatch):
    monkeypatch.setitem(globals(), "FACTOR", 0.5)  # A new process imports the original value.
    trial = replace(run_notebook(NOTEBOOK + line), options={**OPTIONS, "schedule": read_factor})
    with pytest.warns(UserWarning, match="one after another"):
        ((_, result),) = run_all([trial], tmp_path)
    assert result.curve() == trial.run().curve()


def test_lazy_import_has_the_hash_of_its_value():
    def define(imports):
        notebook = {"__name__": "__main__"}
        exec(f"lazy import not_installed\n{imports}\nuse = lambda: root(4) or not_installed", notebook)
        return notebook["use"]

    use = define("lazy from math import sqrt as root")
    unused = fingerprint(use, "use")
    assert use() == 2
    assert unused == fingerprint(use, "use") == fingerprint(define("from math import sqrt as root"), "use")
    assert unused != fingerprint(define("lazy from math import cbrt as root"), "use")
