"""Tests that the checks of lessons 05 to 07 accept every correct style and are not decided by timing or noise."""

import copy
import itertools
import queue
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch

import minilayup as lu
from minilayup import Program, course, models, tasks
from minilayup.course.lessons import lesson_07, thread_monitor
from minilayup.course.lessons.update_timeline import compute_timeline
from tests.course.lessons.lesson_07 import BUGS, make_context, plain_pd_asgd

pytestmark = pytest.mark.usefixtures("no_leaked_threads")


def offset_hogwild(update: str, offset: float) -> lu.Hogwild:
    """Return Hogwild! with two workers, the second of which starts ``offset`` virtual seconds late."""

    class OffsetHogwild(lu.Hogwild):
        def programs(self, run: Any) -> list[Program]:
            programs = super().programs(run)
            body = programs[1].body

            def delayed_body() -> None:
                run.clock.sleep(offset)
                body()

            programs[1].body = delayed_body
            return programs

    return OffsetHogwild(2, update)


@pytest.mark.parametrize(("offset", "beta"), [(35, 1.5), (70, 2), (85, 2.5)])
def test_timeline_matches_virtual_clock(offset, beta):
    data = torch.zeros(64, 8), torch.zeros(64, dtype=torch.long)
    task = lu.Task(lambda: models.mlp(4, 6, 8, 2), data, data, tasks.classification_loss)  # Seven layers.
    engine = lu.Virtual(backward=beta, jitter=0)
    versions = {}
    for update in ("block", "layer"):
        method = offset_hogwild(update, offset / 100 * (1 + beta))
        events = lu.train(task, method, samples=2, batch_size=1, engine=engine, progress=False).trace.events()
        reads = [event for event in events if event.kind == "forward" and event.worker == 1]
        versions[update] = [event.version for event in reads]
    timeline = compute_timeline(offset, beta, layers=7)
    assert [times.other_read for times in timeline] == pytest.approx([event.start for event in reads])
    assert [times.is_fresher for times in timeline] == [a > b for a, b in zip(versions["layer"], versions["block"])]


def test_design_verdicts_have_a_margin_of_three_standard_errors():
    design = course.stored("lesson07")["design"]
    assert design["seeds"] == lesson_07.SEEDS
    rows = [row for row in design["rows"] if row["outcome"] != "too few samples"]  # A mutant covers that outcome.
    assert {row["outcome"] for row in rows} == {"passes", "too stale", "too slow"}
    for row in rows:
        score_margin = (row["score"]["mean"] - lesson_07.TARGET) / row["score"]["error"]
        staleness_margin = (lesson_07.MAX_STALENESS - row["staleness"]["mean"]) / row["staleness"]["error"]
        margins = {
            "passes": min(score_margin, staleness_margin),
            "too stale": -staleness_margin,
            "too slow": -score_margin,
        }
        assert margins[row["outcome"]] > 3, row


@pytest.mark.slow
def test_design_check_accepts_another_layout():
    verdict = course.open("07").grade("07.3", (lu.PDASGD(forward=2, backward=4, slack=0), 0.06))
    assert verdict.passed, str(verdict)


def with_executors(model, loss_fn, batches, lr, num_forward, num_backward, slack):
    contexts = queue.SimpleQueue()
    for _ in range(num_forward + num_backward + slack):
        contexts.put(make_context(model, lr))

    def forward(batch):
        context = contexts.get()
        return backward_pool.submit(backward, context, loss_fn(context, batch))

    def backward(context, loss):
        loss.backward()
        contexts.put(context)

    with ThreadPoolExecutor(num_backward) as backward_pool, ThreadPoolExecutor(num_forward) as forward_pool:
        for future in forward_pool.map(forward, batches):
            future.result()


def with_polling_and_stashing(model, loss_fn, batches, lr, num_forward, num_backward, slack):
    """Use a semaphore, a lock that is held while waiting, a stop event, and a private copy of the weights per batch."""
    slots = threading.Semaphore(num_forward + num_backward + slack)
    lock = threading.Lock()
    stop = threading.Event()
    ready = queue.Queue()

    def forward(shard):
        for batch in shard:
            with lock:
                slots.acquire()
            context = copy.deepcopy(model)
            for own, shared in zip(context.parameters(), model.parameters()):
                own.register_hook(lambda gradient, shared=shared: shared.data.sub_(lr * gradient))
            ready.put(loss_fn(context, batch))

    def backward():
        while not stop.is_set():
            try:
                ready.get(timeout=60).backward()
            except queue.Empty:
                continue
            slots.release()
            ready.task_done()

    producers = [threading.Thread(target=forward, args=(batches[k::num_forward],)) for k in range(num_forward)]
    consumers = [threading.Thread(target=backward, daemon=True) for _ in range(num_backward)]
    for thread in consumers + producers:
        thread.start()
    for thread in producers:
        thread.join()
    ready.join()
    stop.set()
    for thread in consumers:
        thread.join()


@pytest.mark.parametrize("answer", [plain_pd_asgd("none"), with_executors, with_polling_and_stashing])
def test_pd_asgd_check_accepts_other_styles(answer):
    verdict = course.open("07").grade("07.5", answer)
    assert verdict.passed, str(verdict)


@pytest.mark.slow
def test_pd_asgd_verdicts_do_not_depend_on_thread_switches():
    lesson = course.open("07")
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        assert lesson.grade("07.5", plain_pd_asgd("none")).passed
        for bug, phrase in BUGS.items():
            assert phrase.lower() in str(lesson.grade("07.5", plain_pd_asgd(bug))).lower(), bug
    finally:
        sys.setswitchinterval(interval)


def test_deadlock_verdict_quotes_waiting_lines_and_restores_threading():
    originals = (threading.Condition.wait, threading.Thread.start, threading.Lock, queue.SimpleQueue)
    verdict = course.open("07").grade("07.5", plain_pd_asgd("one sentinel"))
    assert "of pd_asgd: thread.join()" in verdict.yours
    assert "of backward: while item := ready.get(" in verdict.yours
    assert (threading.Condition.wait, threading.Thread.start, threading.Lock, queue.SimpleQueue) == originals


def test_busy_loop_gets_verdict_and_is_ended(monkeypatch):
    def spin(*arguments):
        for _ in itertools.count():
            pass

    monkeypatch.setattr(thread_monitor, "STALL_POLLS", 2)
    assert "no forward pass" in course.open("07").grade("07.5", spin).yours
