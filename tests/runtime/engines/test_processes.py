"""A process for each worker: the same numbers as threads, exact counts, and everything that workers must be sent."""

import copy
import glob
import os
import subprocess
import sys
import time

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.errors import ArgumentError
from minilayup.runtime.engines.spawning import suspects


def task(rows=96):
    noise = torch.Generator().manual_seed(0)
    x, y = torch.randn(rows, 12, generator=noise), torch.randint(4, (rows,), generator=noise)
    net = nn.Sequential(nn.Linear(12, 16), nn.ReLU(), nn.Linear(16, 4))
    return lu.Task(net, (x, y), (x, y), lu.tasks.classification_loss, lu.tasks.classification_accuracy)


RULES = [
    lu.rules.SGD(lr=0.1),
    lu.rules.SGD(lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.01),
    lu.rules.AdamW(lr=0.01),
]


def weights(run):
    return torch.cat([p.detach().flatten() for p in run.model.parameters()])


@pytest.mark.parametrize("rule", RULES, ids=str)
@pytest.mark.parametrize("method", [lu.SGD(), lu.Hogwild(1), lu.LayUp(1), lu.SyncSGD(1), lu.DDP(1)], ids=str)
def test_one_worker_equals_plain_sgd_bit_for_bit(method, rule):
    mine, options = task(), dict(samples=192, batch_size=8, rule=rule, progress=False)
    here, there = lu.train(mine, lu.SGD(), **options), lu.train(mine, method, engine="processes", **options)
    assert torch.equal(weights(here), weights(there))
    assert [point.score for point in here.points] == [point.score for point in there.points]


@pytest.mark.parametrize("method", [lu.SyncSGD, lu.DDP])
def test_n_synchronous_workers_equal_one_big_batch(method):
    mine, options = task(), dict(samples=384, rule=RULES[1], shuffle=False, progress=False)
    one = lu.train(mine, lu.SGD(), batch_size=24, **options)
    three = lu.train(mine, method(3), batch_size=8, engine="processes", **options)
    assert (three.samples, three.updates, three.points[-1].drift < 1e-10) == (384, 16, True)
    torch.testing.assert_close(weights(three), weights(one), rtol=0, atol=1e-5)
    assert three.bytes_put > 0 or method is lu.DDP  # torch does not say what it sends


@pytest.mark.parametrize("method", [lu.Hogwild(4), lu.LayUp(4, exchange="push-sum"), lu.PDASGD(1, 2)], ids=str)
@pytest.mark.parametrize("samples", [8 * 997, 8 * 1009])
def test_every_gradient_is_applied_exactly_once(method, samples):
    run = lu.train(
        task(), method, samples=samples, batch_size=8, rule=RULES[0], engine="processes", evaluate_every=3000,
        progress=False,
    )  # fmt: skip
    assert run.samples == samples and run.updates == samples // 8
    assert sum(run.staleness().values()) == 2 * run.updates  # a write of each of the two layers
    assert [point.samples // 3000 for point in run.points] == [0, 1, 2, 2]
    assert all(sum(column) == pytest.approx(1) for column in zip(*run.masses))
    assert len(run.trace.events("write")) + run.trace.dropped >= 2 * run.updates


def test_skewed_shards_slow_workers_seconds_and_targets():
    skewed = lu.tasks.fashion_mnist("mlp", skew=0.5)
    run = lu.train(skewed, lu.LayUp(2), seconds=0.5, slow={0: 4.0}, engine="processes", progress=False)
    batches = [0, 0]
    for event in run.trace.events("write"):
        batches[event.worker] += 1
    assert run.seconds >= 0.5 and batches[0] < batches[1]
    run = lu.train(skewed, lu.LayUp(2), target=0.4, engine="processes", evaluate_every=1000, progress=False)
    assert run.score >= 0.4 and run.evaluated == "on the fly"


def test_spawn_twice_in_a_row():
    for _ in range(2):
        engine = lu.Processes(start="spawn")
        assert lu.train(task(), lu.LayUp(2), samples=80, batch_size=8, engine=engine, progress=False).updates == 10


def test_what_cannot_work_is_refused():
    with pytest.raises(ArgumentError, match="DDP needs one process for each worker"):
        lu.train(task(), lu.DDP(2), samples=80)
    with pytest.raises(ArgumentError, match="link= is simulated"):
        lu.train(task(), lu.LayUp(2), samples=80, engine="processes", link=lu.Link(latency=1.0))
    with pytest.raises(ArgumentError, match="Did you mean 'spawn'"):
        lu.Processes(start="spwan")
    mine = copy.copy(task())
    mine.loss = lambda module, batch: module(batch[0]).square().mean()
    with pytest.raises(ArgumentError, match=r"the loss cannot be sent to another process.*a file of its own"):
        lu.train(mine, lu.LayUp(2), samples=80, batch_size=8, engine="processes")


def test_windows_is_told_what_to_use_instead(monkeypatch):
    monkeypatch.setitem(sys.modules, "fcntl", None)
    with pytest.raises(ArgumentError, match="need Linux or macOS: here use engine='threads'"):
        lu.train(task(), lu.LayUp(2), samples=80, engine="processes")
    with pytest.raises(ArgumentError, match=r"need Linux or macOS: here use lu\.layerwise"):
        lu.launch(torch.sum, 2)


def test_too_little_shared_memory_is_explained_also_for_the_data(monkeypatch):
    share = torch.UntypedStorage._share_fd_cpu_

    def small(storage):
        if storage.nbytes() > 50_000:  # more than the weights
            raise RuntimeError("unable to allocate shared memory(shm) for file </torch_1_2_3>: No space left on device")
        return share(storage)

    monkeypatch.setattr(torch.UntypedStorage, "_share_fd_cpu_", small)
    explained = r"too little shared memory.*--shm-size=1g.*, or "
    with pytest.raises(ArgumentError, match=explained + "use engine='threads'"):
        lu.train(task(rows=2_000), lu.LayUp(2), samples=80, batch_size=8, engine="processes", progress=False)
    with pytest.raises(ArgumentError, match=explained + "load the data inside"):
        lu.launch(torch.sum, 2, torch.zeros(20_000))


def test_gpu_memory_that_containers_do_not_let_others_open_is_suspected(monkeypatch):
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "max_split_size_mb:64,expandable_segments:True")
    assert suspects(own_main=False) == ""  # nothing is on a GPU
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    assert "asks for expandable_segments" in suspects(own_main=False)


def script(text, tmp_path, *, as_file):
    """What a script, or what is typed in, prints."""
    (tmp_path / "script.py").write_text(text, encoding="utf-8")
    command = [sys.executable, "script.py"] if as_file else [sys.executable, "-c", text]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    return done.stdout + done.stderr


def test_a_script_without_a_guard_works(tmp_path):
    text = "import minilayup as lu\nrun = lu.train(lu.tasks.quadratic(), lu.LayUp(2), samples=640, engine='processes')"
    assert script(text + "\nprint(run.samples)", tmp_path, as_file=True).splitlines()[-1] == "640"


OWN = """
import torch, minilayup as lu
class Net(torch.nn.Linear): pass
if __name__ == "__main__":
    x, y = torch.randn(64, 5), torch.randint(3, (64,))
    task = lu.Task(lambda: Net(5, 3), (x, y), (x, y), lu.tasks.classification_loss)
    print(lu.train(task, lu.LayUp(2), samples=64, batch_size=8, engine="processes", progress=False).samples)
"""


def test_a_model_of_the_script_itself_works_with_a_guard_and_is_refused_when_typed_in(tmp_path):
    assert script(OWN, tmp_path, as_file=True).splitlines()[-1] == "64"
    said = script(OWN, tmp_path, as_file=False)
    assert "the model is defined in the notebook, from where no worker can import it" in said and "%%writefile" in said
    said = script(OWN.replace('__name__ == "__main__"', "True").replace("LayUp", "SyncSGD"), tmp_path, as_file=True)
    assert 'put that part below: if __name__ == "__main__":' in said.splitlines()[-1]


ORPHANS = """
import multiprocessing, minilayup as lu
def watch(run):
    if run.samples > 1000:
        print(*(process.pid for process in multiprocessing.active_children()), flush=True)
lu.train(lu.tasks.quadratic(), lu.LayUp(2), seconds=600, engine="processes", progress=False, watch=watch)
"""


def test_workers_end_and_tidy_up_when_their_parent_is_killed(tmp_path):
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    command = [sys.executable, "-c", ORPHANS]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment)
    workers = process.stdout.readline().split()
    assert len(workers) == 2 and len(glob.glob(str(tmp_path / "minilayup-*"))) == 1
    process.kill()
    process.communicate()
    deadline = time.monotonic() + 60
    while any(os.path.exists(f"/proc/{pid}") for pid in workers) and time.monotonic() < deadline:
        os.sched_yield()
    assert not any(os.path.exists(f"/proc/{pid}") for pid in workers)
    assert not glob.glob(str(tmp_path / "minilayup-*"))
