"""Starting worker processes from scripts and notebooks, and the errors for unmet prerequisites."""

import runpy
import subprocess
import sys
import threading
from multiprocessing import forkserver
from types import ModuleType, SimpleNamespace

import fault_task
import pytest
import torch
from common import slow_case

import minilayup as lu
from minilayup.errors import ArgumentError
from minilayup.host import process_state
from minilayup.host.spawning import PRELOAD, get_context, suggest_startup_fixes

LIBRARY_MODEL_SCRIPT = """
import minilayup as lu

print(lu.train(lu.tasks.quadratic(), lu.LayUp(2), samples=640, engine="processes").samples)
"""

CUSTOM_MODEL_SCRIPT = """
import torch
import minilayup as lu

class Net(torch.nn.Linear):
    pass

if __name__ == "__main__":
    data = (torch.randn(64, 5), torch.randint(3, (64,)))
    task = lu.Task(lambda: Net(5, 3), data, data, lu.tasks.classification_loss)
    print(lu.train(task, lu.LayUp(2), samples=64, batch_size=8, engine="processes", progress=False).samples)
"""

WORKER_IMPORTS_SCRIPT = """
import sys
inherited = set(sys.modules)  # In a worker, these come from the fork server.

import multiprocessing
import torch
import minilayup as lu

def loss(model, batch):
    if multiprocessing.parent_process():
        model.imports.fill_(len(sys.modules.keys() - inherited))
    return model(batch).square().mean()

if __name__ == "__main__":
    model = torch.nn.Linear(4, 1)
    model.register_buffer("imports", torch.tensor(float("inf")))
    task = lu.Task(model, torch.ones(8, 4), torch.ones(8, 4), loss)
    options = dict(epochs=1, batch_size=2, engine="processes", progress=False)
    runs = [(lu.SyncSGD(2), None), (lu.SyncSGD(2), torch.optim.AdamW), (lu.DDP(2), None)]
    print(max(lu.train(task, method, optimizer=each, **options).model.imports.item() for method, each in runs))
"""

PRELOAD_SCRIPT = """
import tempfile
from unittest import mock
import torch

# Even counting the GPUs can initialize the driver.
functions = ["_cuda_init", "_cuda_getDeviceCount", "_xpu_init", "_xpu_getDeviceCount", "_mps_is_available"]
spies = {name: mock.Mock(wraps=getattr(torch._C, name)) for name in functions if hasattr(torch._C, name)}
vars(torch._C).update(spies)

import minilayup.host.preload
assert tempfile.tempdir is None
print([name for name, spy in spies.items() if spy.called])
"""

FEATURE_HOOK_SCRIPT = """
import torch
import minilayup as lu

features = {}

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(5, 3)
        self.register_forward_hook(lambda module, inputs, output: features.update(output=output))

def loss(module, batch):
    module(batch[0])
    return features["output"].square().mean()

data = (torch.randn(64, 5), torch.randint(3, (64,)))
task = lu.Task(Net, data, data, loss)
options = dict(samples=64, batch_size=8, progress=False)
results = [lu.train(task, lu.SGD(), engine=engine, **options) for engine in ("virtual", "processes")]
print(torch.equal(*(result.model.weight for result in results)))
"""

LARGE_UNGUARDED_SCRIPT = """
import numpy as np
import torch
import minilayup as lu

def loss(model, batch):
    return model(batch).mean()

model = torch.nn.Linear(4, 1)
model.table = np.zeros(100_000)  # More than a pipe holds.
task = lu.Task(model, torch.ones(8, 4), torch.ones(8, 4), loss)
"""

VISIBLE_DEVICES_SCRIPT = """
import os
import torch
import minilayup as lu

VISIBLE = os.getenv("CUDA_VISIBLE_DEVICES", "-1")  # A script may initialize CUDA on import.

def get_visible():
    return int(VISIBLE)

def loss(model, batch):
    model.visible.fill_(get_visible())
    return model(batch).mean()

if __name__ == "__main__":
    model = torch.nn.Linear(4, 1)
    model.register_buffer("visible", torch.tensor(0))
    task = lu.Task(model, torch.ones(8, 4), torch.ones(8, 4), loss)
    for os.environ["CUDA_VISIBLE_DEVICES"] in "57":
        result = lu.train(task, lu.SGD(), samples=8, batch_size=8, engine="processes", progress=False)
        print(int(result.model.visible), *lu.launch(get_visible, 1))
"""

CHANGED_VARIABLE_SCRIPT = """
import os
import minilayup as lu

os.environ["STAGE"] = "imported"

def get_stage():
    return os.environ["STAGE"]

if __name__ == "__main__":
    os.environ["STAGE"] = "changed"
    print(*lu.launch(get_stage, 1))
"""

LOADER_SCRIPT = """
import multiprocessing, os
import torch
import minilayup as lu

vars(torch).setdefault("initialized_by", os.getpid())  # Like the CUDA driver, which a forked child cannot use.

def is_fresh():
    return torch.initialized_by == os.getpid()

def loss(model, batch):
    model.is_fresh.fill_(is_fresh())
    return model(batch).mean()

if __name__ == "__main__":
    multiprocessing.set_forkserver_preload(["script"])  # What Python does by default.
    list(torch.utils.data.DataLoader([0], num_workers=1, multiprocessing_context="forkserver"))
    model = torch.nn.Linear(4, 1)
    model.register_buffer("is_fresh", torch.tensor(False))
    task = lu.Task(model, torch.ones(8, 4), torch.ones(8, 4), loss)
    result = lu.train(task, lu.SGD(), samples=8, batch_size=8, engine="processes", progress=False)
    print(bool(result.model.is_fresh), *lu.launch(is_fresh, 1), torch.equal(*lu.launch(torch.rand, 2, 4)))
"""


def train_in_processes(task):
    return lu.train(task, lu.LayUp(2), samples=80, batch_size=8, engine="processes", progress=False)


def run_script(source, folder):
    """Run a script in a new interpreter and return its last line of output, with stderr following stdout."""
    (folder / "script.py").write_text(source, encoding="utf-8")
    process = subprocess.run([sys.executable, "script.py"], cwd=folder, capture_output=True, text=True, timeout=100)
    return (process.stdout + process.stderr).splitlines()[-1]


@pytest.mark.slow
def test_script_with_a_library_model_needs_no_main_guard_or_compiler_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", f"{__file__}/cache")  # Not even root can create this folder.
    assert run_script(LIBRARY_MODEL_SCRIPT, tmp_path) == "640"


@pytest.mark.slow
def test_model_defined_in_a_guarded_script_trains(tmp_path):
    assert run_script(CUSTOM_MODEL_SCRIPT, tmp_path) == "64"


@pytest.mark.slow
def test_model_defined_in_an_unguarded_script_suggests_a_main_guard(tmp_path):
    source = CUSTOM_MODEL_SCRIPT.replace('__name__ == "__main__"', "True").replace("LayUp", "SyncSGD")
    last_line = run_script(source, tmp_path)
    assert "WorkerLost" in last_line
    assert 'if __name__ == "__main__":' in last_line


@pytest.mark.exhaustive
def test_lambda_and_top_level_function_share_the_globals_of_a_script(tmp_path):
    assert run_script(FEATURE_HOOK_SCRIPT, tmp_path) == "True"


@pytest.mark.slow
def test_workers_import_few_modules_with_any_optimizer(tmp_path):
    assert float(run_script(WORKER_IMPORTS_SCRIPT, tmp_path)) < 50  # torch._dynamo imports about 800.


@pytest.mark.slow
def test_workers_and_ranks_avoid_the_fork_server_of_a_data_loader(tmp_path):
    assert run_script(LOADER_SCRIPT, tmp_path) == "True True False"


@pytest.mark.slow
def test_fork_server_initializes_no_gpu(tmp_path):
    assert run_script(PRELOAD_SCRIPT, tmp_path) == "[]"


def test_model_and_loss_defined_in_a_notebook_train(monkeypatch, capsys):
    notebook = ModuleType("__main__")  # like a kernel's main module, it has no __file__
    monkeypatch.setitem(sys.modules, "__main__", notebook)
    exec(FEATURE_HOOK_SCRIPT, vars(notebook))
    assert capsys.readouterr().out == "True\n"


def test_unpicklable_loss_is_rejected():
    lock = threading.Lock()

    def loss(module, batch):
        with lock:
            return module(batch[0]).square().mean()

    task = fault_task.task()
    task.loss = loss
    with pytest.raises(ArgumentError, match=r"loss cannot be sent.*lock.*separate file"):
        train_in_processes(task)


def test_windows_error_suggests_an_alternative(monkeypatch):
    monkeypatch.setitem(sys.modules, "fcntl", None)
    with pytest.raises(ArgumentError, match=r"Linux or macOS.*engine='threads'"):
        train_in_processes(fault_task.task())
    with pytest.raises(ArgumentError, match=r"Linux or macOS.*lu\.layerwise"):
        lu.launch(torch.sum, 2)


def test_data_that_exceeds_shared_memory_gets_an_explanation(monkeypatch):
    name = "_share_filename_cpu_" if torch.multiprocessing.get_sharing_strategy() == "file_system" else "_share_fd_cpu_"
    share = getattr(torch.UntypedStorage, name)

    def share_with_limit(storage):
        if storage.nbytes() > 50_000:  # the weights fit, but the dataset does not
            raise RuntimeError("unable to allocate shared memory(shm) for file </torch_1_2_3>: No space left on device")
        return share(storage)

    monkeypatch.setattr(torch.UntypedStorage, name, share_with_limit)
    with pytest.raises(ArgumentError, match=r"shared memory.*--shm-size=1g.*engine='threads'"):
        train_in_processes(fault_task.task())
    with pytest.raises(ArgumentError, match=r"shared memory.*--shm-size=1g.*load the data inside"):
        lu.launch(torch.sum, 2, torch.zeros(20_000))


def test_expandable_segments_hint_appears_only_with_cuda(monkeypatch):
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "max_split_size_mb:64,expandable_segments:True")
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: False)  # An earlier test may have used a GPU.
    assert suggest_startup_fixes(imports_main=False) == ""

    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    assert "expandable_segments" in suggest_startup_fixes(imports_main=False)


def run_as_main(source, folder):
    """Run a script in this process, whose fork server is already running."""
    (folder / "script.py").write_text(source, encoding="utf-8")
    runpy.run_path(str(folder / "script.py"), run_name="__main__")


@pytest.mark.parametrize(
    "call",
    [
        "lu.train(task, lu.SGD(), samples=8, batch_size=8, engine='processes')",
        "lu.launch(loss, 1, model, torch.ones(4))",
        slow_case("lu.train(task, lu.SGD(), samples=8, batch_size=8, engine=lu.Processes('spawn'))"),
    ],
    ids=["train", "launch", "spawn"],
)
def test_unguarded_script_with_a_large_model_gets_the_advice(call, tmp_path):
    with pytest.raises(lu.WorkerLost, match='if __name__ == "__main__":'):
        run_as_main(LARGE_UNGUARDED_SCRIPT + call, tmp_path)


@pytest.mark.slow
def test_workers_import_the_script_with_the_current_visible_devices(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
    monkeypatch.setattr(process_state, "_AT_CUDA_INIT", {})  # An earlier test may have used a GPU.
    run_as_main(VISIBLE_DEVICES_SCRIPT, tmp_path)
    assert capsys.readouterr().out == "5 5\n7 7\n"


def test_workers_see_a_variable_that_the_parent_has_changed_since_the_import(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("STAGE", "initial")
    run_as_main(CHANGED_VARIABLE_SCRIPT, tmp_path)
    assert capsys.readouterr().out == "changed\n"


@pytest.mark.parametrize(
    ("server", "expected"),
    [
        (SimpleNamespace(_forkserver_pid=None, _preload_modules=["__main__"]), "forkserver"),
        (SimpleNamespace(_forkserver_pid=7, _preload_modules=PRELOAD), "forkserver"),
        (SimpleNamespace(_forkserver_pid=7, _preload_modules=["__main__"]), "spawn"),
        (SimpleNamespace(_forkserver_pid=7, _preload_modules=["__main__", *PRELOAD]), "spawn"),
        (SimpleNamespace(_forkserver_pid=7), "spawn"),
        (SimpleNamespace(_preload_modules=PRELOAD), "spawn"),
        (None, "spawn"),
    ],
    ids=["not started", "ours", "another", "more imports", "no preload list", "no pid", "no server"],
)
def test_fork_server_is_used_only_if_its_imports_are_known(server, expected, monkeypatch):
    if server is None:
        monkeypatch.delattr(forkserver, "_forkserver")
    else:
        monkeypatch.setattr(forkserver, "_forkserver", server)
    assert [get_context("forkserver").get_start_method() for _ in range(2)] == [expected] * 2


def test_ranks_do_not_repeat_the_random_numbers_of_their_parent():
    torch.manual_seed(0)
    first, second = lu.launch(torch.rand, 2, 4)
    assert torch.rand(4).tolist() not in (first.tolist(), second.tolist())
