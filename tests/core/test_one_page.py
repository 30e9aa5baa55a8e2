"""The pages are the methods: the library's bits on the virtual clock, and torch.optim.SGD with one worker."""

import re
import subprocess
import sys
from concurrent.futures import Future
from functools import partial
from inspect import getsource
from pathlib import Path

import pytest
import torch

import minilayup as lu
from minilayup import one_page, one_page_bll, one_page_pd_asgd
from minilayup.data import Stream
from minilayup.methods.blockwise.bll import feedback_layer
from minilayup.methods.blockwise.partition import cut
from minilayup.runtime.engines.process_state import seeded

ROOT = Path(__file__).parents[2]
LR, ROWS, BATCHES, FORWARD, BACKWARD = 0.05, 32, 60, 1.0, 2.0


def same_bits(one, other):
    return all(torch.equal(a, b) for a, b in zip(one.parameters(), other.parameters(), strict=True))


@pytest.fixture
def task():
    return lu.tasks.fashion_mnist("small-mlp")


def model_of(task):
    with seeded(0):
        return task.model()


def batches_of(task):
    stream = Stream(task.train, ROWS, seed=0)
    return [task.train.batch(stream.rows(k)) for k in range(BATCHES)]


def timed(clock, loss_of, slow):
    """The loss; and passes take virtual time, parameter by parameter, as they do in the library."""
    known, read = {}, {}

    def take(seconds, module):
        clock.sleep(seconds * slow.get(clock.program.index, 1.0) / len(known[module]))

    def reads(root, module, inputs):
        for parameter in module.parameters(recurse=False):
            take(FORWARD * bool(read[root]), root)  # for the parameter before
            read[root].append(parameter)

    def loss(model, batch):
        if model not in known:
            known[model] = list(model.parameters())
            for module in model.modules():
                module.register_forward_pre_hook(partial(reads, model))
            for parameter in known[model]:
                parameter.register_hook(lambda gradient: take(BACKWARD, model))
        read[model] = []
        found = loss_of(model, batch)
        take(FORWARD, model)
        return found

    return loss


def pools_on(clock):
    """What stands for ThreadPoolExecutor: its threads are programs of the clock."""
    pools = []

    class Pool:
        def __init__(self, size):
            self.size = size
            pools.append(self)

        def __enter__(self):
            return self

        def __exit__(self, *error):
            pass

        def submit(self, function, *arguments):
            self.queue.put(partial(function, *arguments))
            return Future()

        def map(self, function, items):
            items, others = iter(items), [pool for pool in pools if pool is not self]

            def mine():
                for item in items:
                    function(item)
                for pool in others:
                    pool.queue.close()

            def theirs(pool):
                for job in pool.queue:
                    job()

            bodies = [mine] * self.size
            for pool in others:
                pool.queue = clock.queue(producers=self.size)
                bodies += [partial(theirs, pool)] * pool.size
            clock.run([lu.Program(i, body, index=i) for i, body in enumerate(bodies)])
            return []

    return Pool


def by_library(task, method, slow):
    return lu.train(
        task, method, samples=BATCHES * ROWS, batch_size=ROWS, rule=lu.rules.SGD(LR), slow=slow,
        engine=lu.Virtual(FORWARD, BACKWARD, jitter=0), layers="parameter", progress=False,
    )  # fmt: skip


@pytest.mark.parametrize("slow", [{}, {0: 4.0}], ids=["equal", "one slow"])
@pytest.mark.parametrize("workers", [1, 2, 4])
def test_the_page_is_the_librarys_layup(task, workers, slow, monkeypatch):
    clock = lu.VirtualClock()
    monkeypatch.setattr(one_page, "ThreadPoolExecutor", pools_on(clock))
    mean = one_page.layup(model_of(task), timed(clock, task.loss, slow), batches_of(task), workers, LR)
    run = by_library(task, lu.LayUp(workers), slow)
    assert same_bits(mean, run.model) and (run.merges > 0) == (workers > 1)


@pytest.mark.parametrize("slow", [{}, {0: 4.0}], ids=["equal", "one slow"])
@pytest.mark.parametrize(("forwards", "backwards"), [(1, 1), (1, 2), (2, 3)])
def test_the_page_is_the_librarys_pd_asgd(task, forwards, backwards, slow, monkeypatch):
    clock, model = lu.VirtualClock(), model_of(task)
    monkeypatch.setattr(one_page_pd_asgd, "Threads", pools_on(clock))
    monkeypatch.setattr(one_page_pd_asgd, "Queue", clock.queue)
    one_page_pd_asgd.pd_asgd(model, timed(clock, task.loss, slow), batches_of(task), LR, forwards, backwards)
    run = by_library(task, lu.PDASGD(forwards, backwards), slow)
    assert same_bits(model, run.model) and max(run.staleness()) > 0


@pytest.mark.parametrize("blocks", [2, 3])
def test_the_page_is_the_librarys_block_local_learning(task, blocks):
    """On real threads, since the order of its threads does not count."""
    model, feedback = model_of(task), []
    parts = [block.of(model) for block in cut(model, blocks)]
    for k, part in enumerate(parts[:-1]):
        with seeded(k):
            feedback.append(feedback_layer(10, part[-2].out_features))
    one_page_bll.bll(parts, feedback, batches_of(task), LR)
    run = by_library(task, lu.BLL(blocks, feedback="direct"), {})
    assert same_bits(model, run.model)


@pytest.mark.parametrize(
    "train",
    [
        lambda *given: one_page.layup(*given, workers=1, lr=LR),
        lambda model, *given: one_page_pd_asgd.pd_asgd(model, *given, LR, 1, 1, slack=-1) or model,  # one view
        lambda model, loss, batches: one_page_bll.bll([model], [], batches, LR) or model,  # one block
    ],
    ids=["layup", "pd-asgd", "bll"],
)
def test_one_batch_at_a_time_is_torchs_sgd(task, train):
    ours = train(model_of(task), task.loss, batches_of(task))
    model, threads = model_of(task), torch.get_num_threads()
    optimizer = torch.optim.SGD(model.parameters(), LR)
    torch.set_num_threads(1)
    for batch in batches_of(task):
        optimizer.zero_grad()
        task.loss(model, batch).backward()
        optimizer.step()
    torch.set_num_threads(threads)
    assert same_bits(ours, model)


@pytest.mark.parametrize("page", [one_page, one_page_pd_asgd, one_page_bll])
def test_a_page_runs_by_itself(page, tmp_path):
    source = Path(page.__file__).read_text(encoding="utf-8")
    assert source.count("\n") < 100 and "minilayup" not in re.sub('""".*?"""', "", source, flags=re.DOTALL)
    (tmp_path / "page.py").write_text(source, encoding="utf-8")
    said = subprocess.run([sys.executable, "page.py"], cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert said.returncode == 0, said.stderr
    assert [float(right) > 75 for right in re.findall(r"([\d.]+)% right", said.stdout)] == [True] * 3


FAILS_IN_A_BLOCK = """
import torch
from minilayup.one_page_bll import bll

class Fails(torch.nn.Linear):
    def forward(self, x):
        return 1 / 0

blocks = [torch.nn.Linear(4, 4), Fails(4, 4), torch.nn.Linear(4, 2)]
bll(blocks, [torch.nn.Linear(2, 4, bias=False)] * 2, [(torch.ones(2, 4), torch.ones(2).long())] * 100, 0.1)
"""


def test_an_error_in_a_block_ends_its_page():
    said = subprocess.run([sys.executable, "-c", FAILS_IN_A_BLOCK], capture_output=True, text=True, timeout=300)
    assert said.returncode == 1 and said.stderr.endswith("ZeroDivisionError: division by zero\n")


FAILS = """
import torch
from minilayup.{page} import {train}

def loss_of(model, batch):
    loss = model(batch).mean()
    loss.register_hook(lambda gradient: 1 / 0)
    return loss

{train}(torch.nn.Linear(4, 1), loss_of, [torch.ones(2, 4)] * 100, {arguments})
"""


@pytest.mark.parametrize(
    "given",
    [
        {"page": "one_page", "train": "layup", "arguments": "2, 0.1"},
        {"page": "one_page_pd_asgd", "train": "pd_asgd", "arguments": "0.1, 2, 2"},
    ],
    ids=["layup", "pd-asgd"],
)
def test_an_error_in_a_thread_ends_a_page(given):
    said = subprocess.run([sys.executable, "-c", FAILS.format(**given)], capture_output=True, text=True, timeout=300)
    assert said.returncode == 1 and said.stderr.endswith("ZeroDivisionError: division by zero\n")


def test_the_readme_shows_the_page():
    assert f"```py\n{getsource(one_page.worker)}```" in (ROOT / "README.md").read_text(encoding="utf-8")
