"""Tests for the check of exercise 02.4 and for the launcher of notebook functions, beyond the lesson's mutants."""

import linecache
import multiprocessing
import threading
from contextlib import suppress
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.nn.parallel import DistributedDataParallel

from minilayup import course
from minilayup.course.lessons import student_all_reduce
from minilayup.course.lessons.ranks import call_in_ranks, run_ranks, serialize

pytestmark = pytest.mark.usefixtures("no_leaked_threads")

IMPORTS = """import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.distributed import all_reduce
from torch.nn.utils import parameters_to_vector, vector_to_parameters
"""
ONE_BUCKET = """
def train(model, batches, lr):
    dist.init_process_group("gloo")
    state = [model.state_dict()]
    dist.broadcast_object_list(state, src=0)
    model.load_state_dict(state[0])
    for x, y in batches:
        loss = F.cross_entropy(model(x), y) / dist.get_world_size()
        bucket = parameters_to_vector(torch.autograd.grad(loss, list(model.parameters())))
        all_reduce(bucket, op=dist.ReduceOp.SUM)
        vector_to_parameters(parameters_to_vector(model.parameters()) - lr * bucket, model.parameters())
    dist.destroy_process_group()
"""
OVERLAPPED = """
def train(model, batches, lr):
    handles = []
    for p in model.parameters():
        dist.broadcast(p.data, 0)
        p.register_post_accumulate_grad_hook(lambda p: handles.append(all_reduce(p.grad, async_op=True)))
    for x, y in batches:
        F.cross_entropy(model(x), y).backward()
        while handles:
            handles.pop().wait()
        for p in model.parameters():
            p.data -= lr * p.grad / 2
            p.grad = None
"""


@pytest.fixture
def define(monkeypatch):
    """Return a function that runs source code as a notebook cell would, and returns the cell's ``train``."""

    def run_cell(source):
        source = IMPORTS + source
        monkeypatch.setitem(linecache.cache, "cell.py", (len(source), None, source.splitlines(True), "cell.py"))
        namespace = {"__name__": "__main__"}
        exec(compile(source, "cell.py", "exec"), namespace)
        return namespace["train"]

    return run_cell


def grade(answer):
    children = set(multiprocessing.active_children())
    verdict = course.open("02").grade("02.4", answer)
    assert set(multiprocessing.active_children()) <= children
    return verdict


@pytest.mark.slow
@pytest.mark.parametrize("source", [ONE_BUCKET, OVERLAPPED], ids=["one bucket", "overlapped"])
def test_other_correct_styles_pass(define, source):
    verdict = grade(define(source))
    assert verdict.passed, str(verdict)


@pytest.mark.slow
def test_diagnosis_ignores_the_default_device(define, monkeypatch):
    answer = define(OVERLAPPED)
    reports = call_in_ranks(student_all_reduce._run_answer, 2, serialize(answer))
    monkeypatch.setattr(student_all_reduce, "call_in_ranks", lambda *args: reports)
    with torch.device("meta"):
        assert student_all_reduce.check_training_loop(answer).passed


@pytest.mark.slow
@pytest.mark.parametrize(
    "line, phrase",
    [
        ("model.zero_gard()", "AttributeError"),
        ("dist.gather(torch.ones(1), dst=0)", "on rank 0"),  # Fails on rank 0 while rank 1 is inside Gloo.
        ("all_reduce(torch.ones(1 + dist.get_rank()))", "mismatched collectives"),
        ("all_reduce(torch.ones(1), async_op=True)", "never waited for"),
        ("dist.recv(torch.ones(1))", "Use collectives"),
        ("torch.nn.parallel.DistributedDataParallel(model)", "Call the collectives yourself"),
    ],
)
def test_verdict_quotes_the_line_of_the_cell(define, line, phrase):
    verdict = grade(define(f"def train(model, batches, lr):\n    {line}\n"))
    assert not verdict.passed
    assert phrase in str(verdict)
    assert "line 7 of train" in str(verdict)
    assert line in str(verdict)


def join_with_a_slow_peer():
    """Join the group while rank 1 lags in ``init_process_group``, and return whether it had finished connecting."""
    init_process_group = dist.init_process_group

    def init_slowly(backend, store, rank, **options):
        init_process_group(backend, store=store, rank=rank, **options)
        if rank == 1:
            with suppress(dist.DistStoreError):  # It times out if rank 0 waits, as it should.
                store.wait(["checked"], timedelta(seconds=1))
            store.set("connected", "")

    dist.init_process_group = init_slowly
    store, _ = student_all_reduce._join_group()
    is_connected = store.check(["connected"])
    store.set("checked", "")
    dist.destroy_process_group()
    return is_connected


@pytest.mark.slow
def test_answer_starts_only_after_both_ranks_have_connected():
    assert call_in_ranks(join_with_a_slow_peer, 2) == [True, True]


def train_with_ddp():
    """Return this rank's final weights in each test case."""
    _, rank = student_all_reduce._join_group()
    weights = []
    for case in student_all_reduce.CASES:
        model = DistributedDataParallel(student_all_reduce.create_model(case.seeds[rank]))
        optimizer = torch.optim.SGD(model.parameters(), lr=student_all_reduce.LR)
        for x, y in student_all_reduce._create_batches(rank, case.steps):
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
        weights.append(student_all_reduce._flatten_weights(model))
    dist.barrier()
    dist.destroy_process_group()
    return weights


@pytest.mark.slow
def test_reference_is_distributed_data_parallel():
    for case, *replicas in zip(student_all_reduce.CASES, *call_in_ranks(train_with_ddp, 2), strict=True):
        torch.testing.assert_close(student_all_reduce._simulate(case), replicas, rtol=0, atol=2e-7)


def test_unusable_answers_start_no_process(monkeypatch):
    monkeypatch.setattr(student_all_reduce, "call_in_ranks", lambda *args: pytest.fail("A process was started."))
    lock = threading.Lock()
    assert "not a function" in grade("train").yours
    assert "does nothing" in grade(lambda *args, **kwargs: None).yours
    assert "cannot be copied" in grade(lambda model, batches, lr: lock.acquire()).hint


@pytest.mark.slow
def test_run_ranks_prints_in_rank_order(define, capsys):
    source = """
def train():
    dist.init_process_group("gloo")
    total = torch.ones(1)
    all_reduce(total)
    print(dist.get_rank(), int(total))
    dist.destroy_process_group()
"""
    run_ranks(define(source), world_size=3)
    assert capsys.readouterr().out == "0 3\n1 3\n2 3\n"
