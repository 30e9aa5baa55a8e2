"""The one-page scripts match the library bit for bit, and match ``torch.optim.SGD`` with one batch in flight."""

import re
import subprocess
import sys
from concurrent.futures import Future
from functools import partial
from pathlib import Path

import pytest
import torch
from common import run_isolated, slow_case

import minilayup as lu
from minilayup.data import Stream
from minilayup.host.process_state import seeded
from minilayup.methods.blockwise.bll import feedback_layer
from minilayup.methods.blockwise.partition import partition_model
from minilayup.standalone import one_page, one_page_bll, one_page_pd_asgd

ROOT = Path(__file__).parents[2]
LR = 0.05
BATCH_SIZE = 32
BATCHES = 30
FORWARD = 1.0
BACKWARD = 2.0


def is_bitwise_equal(one, other):
    return all(torch.equal(a, b) for a, b in zip(one.parameters(), other.parameters(), strict=True))


@pytest.fixture(scope="module")
def task():
    return lu.tasks.fashion_mnist("small-mlp")


def make_model(task):
    with seeded(0):
        return task.model()


def make_batches(task):
    sampler = Stream(task.train, BATCH_SIZE, seed=0)
    return [task.train.batch(sampler.rows(k)) for k in range(BATCHES)]


def with_virtual_time(clock, loss_of, slow):
    """Wrap a loss so that both passes consume virtual time parameter by parameter, as in the library."""
    parameters = {}
    read = {}

    def advance(seconds, module):
        clock.sleep(seconds * slow.get(clock.program.index, 1.0) / len(parameters[module]))

    def on_forward(root, module, inputs):
        for parameter in module.parameters(recurse=False):
            advance(FORWARD * bool(read[root]), root)  # The time of the previous parameter, if any.
            read[root].append(parameter)

    def loss(model, batch):
        if model not in parameters:
            parameters[model] = list(model.parameters())
            for module in model.modules():
                module.register_forward_pre_hook(partial(on_forward, model))
            for parameter in parameters[model]:
                parameter.register_hook(lambda gradient: advance(BACKWARD, model))
        read[model] = []
        value = loss_of(model, batch)
        advance(FORWARD, model)
        return value

    return loss


def make_pool_type(clock):
    """Create a stand-in for ThreadPoolExecutor whose threads run on ``clock``."""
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
            items = iter(items)
            others = [pool for pool in pools if pool is not self]

            def run_items():
                for item in items:
                    function(item)
                for pool in others:
                    pool.queue.close()

            def run_jobs(pool):
                for job in pool.queue:
                    job()

            bodies = [run_items] * self.size
            for pool in others:
                pool.queue = clock.queue(producers=self.size)
                bodies += [partial(run_jobs, pool)] * pool.size
            clock.run([lu.Program(i, body, index=i) for i, body in enumerate(bodies)])
            return []

    return Pool


def train_with_library(task, method, slow):
    return lu.train(
        task,
        method,
        samples=BATCHES * BATCH_SIZE,
        batch_size=BATCH_SIZE,
        rule=lu.rules.SGD(LR),
        slow=slow,
        engine=lu.Virtual(FORWARD, BACKWARD, jitter=0),
        layers="parameter",
        progress=False,
    )


@pytest.mark.sampled
@pytest.mark.parametrize("slow", [{}, {0: 4.0}], ids=["equal", "straggler"])
@pytest.mark.parametrize("workers", [1, 2, slow_case(4)])
def test_layup_script_matches_library(task, workers, slow, monkeypatch):
    clock = lu.VirtualClock()
    monkeypatch.setattr(one_page, "ThreadPoolExecutor", make_pool_type(clock))
    mean = one_page.layup(make_model(task), with_virtual_time(clock, task.loss, slow), make_batches(task), workers, LR)
    run = train_with_library(task, lu.LayUp(workers), slow)
    assert is_bitwise_equal(mean, run.model)
    assert (run.merges > 0) == (workers > 1)


@pytest.mark.parametrize("slow", [{}, {0: 4.0}], ids=["equal", "straggler"])
@pytest.mark.parametrize(("forwards", "backwards"), [slow_case(1, 1), (1, 2), slow_case(2, 3)])
def test_pd_asgd_script_matches_library(task, forwards, backwards, slow, monkeypatch):
    clock = lu.VirtualClock()
    model = make_model(task)
    monkeypatch.setattr(one_page_pd_asgd, "Threads", make_pool_type(clock))
    monkeypatch.setattr(one_page_pd_asgd, "Queue", clock.queue)
    one_page_pd_asgd.pd_asgd(
        model, with_virtual_time(clock, task.loss, slow), make_batches(task), LR, forwards, backwards
    )
    run = train_with_library(task, lu.PDASGD(forwards, backwards), slow)
    assert is_bitwise_equal(model, run.model)
    assert max(run.staleness()) > 0


@pytest.mark.sampled
@pytest.mark.parametrize("blocks", [2, 3])
def test_bll_script_matches_library(task, blocks):
    """The script runs on real threads here, because its result does not depend on their interleaving."""
    model = make_model(task)
    feedback = []
    parts = [block.extract(model) for block in partition_model(model, blocks)]
    for k, part in enumerate(parts[:-1]):
        with seeded(k):
            feedback.append(feedback_layer(10, part[-2].out_features))
    one_page_bll.bll(parts, feedback, make_batches(task), LR)
    run = train_with_library(task, lu.BLL(blocks, feedback="direct"), {})
    assert is_bitwise_equal(model, run.model)


def layup_with_one_worker(model, loss, batches):
    return one_page.layup(model, loss, batches, workers=1, lr=LR)


def pd_asgd_with_one_view(model, loss, batches):
    one_page_pd_asgd.pd_asgd(model, loss, batches, LR, forwards=1, backwards=1, slack=-1)
    return model


def bll_with_one_block(model, loss, batches):
    one_page_bll.bll([model], [], batches, LR)
    return model


@pytest.mark.parametrize("train", [layup_with_one_worker, pd_asgd_with_one_view, bll_with_one_block])
def test_one_batch_in_flight_matches_torch_optim(task, train):
    trained = train(make_model(task), task.loss, make_batches(task))
    model = make_model(task)
    threads = torch.get_num_threads()
    optimizer = torch.optim.SGD(model.parameters(), LR)
    torch.set_num_threads(1)
    for batch in make_batches(task):
        optimizer.zero_grad()
        task.loss(model, batch).backward()
        optimizer.step()
    torch.set_num_threads(threads)
    assert is_bitwise_equal(trained, model)


@pytest.mark.parametrize("page", [one_page, one_page_pd_asgd, one_page_bll])
def test_script_fits_on_a_page_and_does_not_use_the_package(page):
    source = Path(page.__file__).read_text(encoding="utf-8")
    assert source.count("\n") < 100
    assert "minilayup" not in re.sub('""".*?"""', "", source, flags=re.DOTALL)


@pytest.mark.ci_cases("minilayup.standalone.one_page")
@pytest.mark.slow
@pytest.mark.parametrize("page", [one_page, one_page_pd_asgd, one_page_bll])
def test_script_runs_standalone_and_learns(page, tmp_path):
    source = Path(page.__file__).read_text(encoding="utf-8")
    (tmp_path / "page.py").write_text(source, encoding="utf-8")
    process = subprocess.run([sys.executable, "page.py"], cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert process.returncode == 0, process.stderr
    assert [float(accuracy) > 75 for accuracy in re.findall(r"([\d.]+)% accuracy", process.stdout)] == [True] * 3


class FailingLinear(torch.nn.Linear):
    def forward(self, x):
        return 1 / 0


def failing_loss(model, batch):
    loss = model(batch).mean()
    loss.register_hook(lambda gradient: 1 / 0)
    return loss


def fail_in_layup():
    one_page.layup(torch.nn.Linear(4, 1), failing_loss, [torch.ones(2, 4)] * 100, workers=2, lr=0.1)


def fail_in_pd_asgd():
    batches = [torch.ones(2, 4)] * 100
    one_page_pd_asgd.pd_asgd(torch.nn.Linear(4, 1), failing_loss, batches, lr=0.1, forwards=2, backwards=2)


def fail_in_bll():
    blocks = [torch.nn.Linear(4, 4), FailingLinear(4, 4), torch.nn.Linear(4, 2)]
    feedback = [torch.nn.Linear(2, 4, bias=False)] * 2
    batches = [(torch.ones(2, 4), torch.ones(2).long())] * 100
    one_page_bll.bll(blocks, feedback, batches, lr=0.1)


@pytest.mark.parametrize("train", [fail_in_layup, fail_in_pd_asgd, fail_in_bll])
def test_exception_in_a_thread_ends_the_script(train):
    process = run_isolated(train)
    assert process.returncode == 1
    assert process.stderr.endswith("ZeroDivisionError: division by zero\n")
