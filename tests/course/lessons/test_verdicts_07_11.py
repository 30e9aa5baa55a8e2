"""Tests that the checks of lessons 07 and 11 accept unusual right answers and reject nearly right ones."""

import copy
import itertools
import math
import queue
import threading
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F

import minilayup as lu
from minilayup import course
from minilayup.course.lessons import lesson_07, lesson_11, thread_monitor

pytestmark = pytest.mark.usefixtures("no_leaked_threads")


def take_batches(style, batches, todo, lock, index, count):
    """Yield the batches of forward thread ``index`` out of ``count``."""
    if style == "remainder dropped":
        size = len(batches) // count
        yield from batches[index * size : (index + 1) * size]
    elif style == "chunks rounded up":
        size = math.ceil(len(batches) / count)
        yield from batches[index * size : (index + 1) * size]
    elif style == "reversed order":
        yield from batches[::-1][index::count]
    elif style == "empty() before get()":
        while not todo.empty():
            yield todo.get()
    elif style == "qsize() before get()":
        while todo.qsize() > 0:
            yield todo.get()
    elif style == "empty() and get() under a lock":
        while True:
            with lock:
                if todo.empty():
                    return
                batch = todo.get()
            yield batch
    elif style == "empty() before a guarded get_nowait()":
        while not todo.empty():
            try:
                yield todo.get_nowait()
            except queue.Empty:
                return
    else:
        yield from batches[index::count]


def take_losses(style, ready, done):
    """Yield the items of one backward thread. ``done`` is set once the forward threads have ended."""
    if style == "stops at an empty queue":
        while not ready.empty():
            yield ready.get()
    elif style in ("stop event", "stop event and an empty queue"):
        while not done.is_set() or (style != "stop event" and not ready.empty()):
            try:
                yield ready.get(timeout=0.1)
            except queue.Empty:
                continue
    elif style == "stops after a timeout":
        try:
            yield from iter(lambda: ready.get(timeout=0.1), None)
        except queue.Empty:
            return
    else:
        yield from iter(ready.get, None)


def make_view(style, model, lr):
    def update(own, shared):
        if style == "out of place":
            own.data = own.data - lr * own.grad
        elif style == "out of place on the model":
            shared.data = shared.data - lr * own.grad
        elif style == "sign of the gradient":
            own.data -= lr * own.grad.sign()
        elif style == "float64":
            own.data.copy_(own.double() - lr * own.grad.double())
        elif style == "views see only their own updates":
            own.data -= lr * own.grad
            shared.data -= lr * own.grad
        else:
            own -= lr * own.grad  # Autograd is off in a hook.
        own.grad = None

    view = copy.deepcopy(model)
    for own, shared in zip(view.parameters(), model.parameters()):
        if style != "views see only their own updates":
            own.data = shared.data
        own.register_post_accumulate_grad_hook(lambda own, shared=shared: update(own, shared))
    return view


def create_answer(style):
    """Return an answer to exercise 07.5 in a style of `RIGHT` or `WRONG`."""

    def pd_asgd(model, loss_fn, batches, lr, num_forward, num_backward, slack):
        lr /= {"rate divided by F": num_forward, "rate divided by B": num_backward}.get(style, 1)
        todo, free, ready = queue.Queue(), queue.Queue(), queue.Queue()
        lock, done = threading.Lock(), threading.Event()
        for batch in batches:
            todo.put(batch)
        for _ in range(num_forward + num_backward + slack):
            free.put(make_view(style, model, lr))

        def forward(index):
            for batch in take_batches(style, batches, todo, lock, index, num_forward):
                view = free.get()
                ready.put((view, loss_fn(view, batch)))

        def backward():
            for view, loss in take_losses(style, ready, done):
                loss.backward()
                free.put(view)
                ready.task_done()

        def send_sentinels():
            for _ in range(num_backward):
                ready.put(None)

        producers = [threading.Thread(target=forward, args=(index,)) for index in range(num_forward)]
        consumers = [threading.Thread(target=backward) for _ in range(num_backward)]
        for thread in producers + consumers:
            thread.start()
        if style == "sentinels before the join":
            send_sentinels()
        for thread in producers:
            thread.join()
        done.set()
        if style in ("joins only the queue", "joins the queue and one thread"):
            ready.join()
        if not style.startswith("stop"):
            send_sentinels()
        if style == "waits with is_alive()":
            while any(thread.is_alive() for thread in consumers):
                threading.Event().wait(0.1)
            return
        for thread in consumers[: {"joins only the queue": 0, "joins the queue and one thread": 1}.get(style)]:
            thread.join()

    return pd_asgd


RIGHT = [
    "plain",
    "chunks rounded up",
    "reversed order",
    "empty() and get() under a lock",
    "empty() before a guarded get_nowait()",
    "stop event and an empty queue",
    "waits with is_alive()",
    "float64",
]
WRONG = {
    "remainder dropped": "22 of 23 batches had a forward pass",
    "empty() before get()": "between empty() or qsize() and get()",
    "qsize() before get()": "between empty() or qsize() and get()",
    "sentinels before the join": "ended too early",
    "stops at an empty queue": "ended too early",
    "stops after a timeout": "ended too early",
    "stop event": "stopped too early",
    "joins only the queue": "a backward thread was still running",
    "joins the queue and one thread": "a backward thread was still running",
    "out of place": "in place",
    "out of place on the model": "in place",
    "views see only their own updates": "missed updates",
    "sign of the gradient": "a weight changed by",
    "rate divided by F": "a weight changed by -0.5 ×",
    "rate divided by B": "a weight changed by -0.333",
}


@pytest.mark.parametrize("style", RIGHT)
def test_right_pd_asgd_passes(style):
    verdict = course.open("07").grade("07.5", create_answer(style))
    assert verdict.passed, str(verdict)


@pytest.mark.parametrize("style", WRONG)
def test_wrong_pd_asgd_fails(style):
    verdict = course.open("07").grade("07.5", create_answer(style))
    assert not verdict.passed
    assert WRONG[style] in f"{verdict.yours} {verdict.hint}"


def test_timeout_expires_on_a_clock_that_does_not_tick(monkeypatch):
    def get():
        with pytest.raises(queue.Empty):
            queue.Queue().get(timeout=0.1)

    # After a frozen timeout, the clock reads 0.4 + 0.1 less a rounding error, unless the monitor adds a margin.
    for now in (0.4, 0.7, 1000.3, 86_400.015625):
        monkeypatch.setattr(thread_monitor, "time", SimpleNamespace(monotonic=lambda now=now: now))
        with thread_monitor.ThreadMonitor(freeze_timeouts=True) as monitor:
            monitor.call(lambda: [get() for _ in range(20)])
            for _ in range(20):
                monitor.settle()
            assert not monitor.running, now


def test_rejected_design_prints_numbers_that_miss_the_targets(monkeypatch):
    monkeypatch.setattr(lesson_07, "_score_design", lambda *arguments: lesson_07._Outcome(0.5498, 4.002, 6_099.7))
    verdict = course.open("07").grade("07.3", (lu.Hogwild(6), 0.05))
    assert "score 54.98%, mean staleness 4.002, 6,099.7 samples" in verdict.yours


def variants(parameters):
    choices = [(asked.own, *asked.others) for asked in parameters.values()]
    return [dict(zip(parameters, values)) for values in itertools.product(*choices)]


@pytest.mark.parametrize("numbers", variants(lesson_07.THROUGHPUT_PARAMETERS), ids=str)
def test_relative_throughput_in_every_variant(numbers):
    grade = course.open("07").exercises["07.1"].with_numbers(numbers).grade
    forward, backward, beta = numbers.values()
    threads = forward + backward
    right = backward / beta * (1 + beta) / threads
    assert grade(round(right, 2)).passed
    for wrong in (1, 1 / right, backward / threads, backward / beta / threads, forward * (1 + beta) / threads):
        assert not grade(wrong).passed, wrong


@pytest.mark.parametrize("numbers", variants(lesson_11.TRAFFIC_PARAMETERS), ids=str)
def test_traffic_in_every_variant(numbers):
    grade = course.open("11").exercises["11.1"].with_numbers(numbers).grade
    workers, weights, batches, steps = numbers.values()
    size = 4 * weights / 1e3 * batches
    right = {"sync": 2 * (workers - 1) * size, "local": 2 * (workers - 1) * size / steps, "layup": workers * size}

    def scale(factor):
        return {name: float(f"{volume * factor:.3g}") for name, volume in right.items()}

    assert grade(scale(1)).passed
    for unit in (1e9, 1e3, 8, 1e9 / 2**30, 1e3 / 2**10):
        assert "1 GB = 10⁹ bytes" in grade(scale(unit)).hint, unit
    for name, factor in itertools.product(right, (workers / (workers - 1), (workers - 1) / workers)):
        assert not grade(right | {name: right[name] * factor}).passed
    assert "gossip" not in grade(right | {"sync": 2 * right["sync"]}).hint


def one_sequence_at_a_time(model, sequences, batch_size):
    return torch.stack([F.cross_entropy(model(row[:-1]), row[1:]) for row in sequences]).mean().exp()


def on_a_float64_copy(model, sequences, batch_size):
    model = copy.deepcopy(model).double().eval()
    total = torch.zeros(1, dtype=torch.float64)
    for batch in sequences.split(batch_size):
        total += F.cross_entropy(model(tokens=batch[:, :-1]).transpose(1, 2), batch[:, 1:], reduction="sum")
    return (total / sequences[:, 1:].numel()).exp()


@pytest.mark.parametrize("answer", [one_sequence_at_a_time, on_a_float64_copy])
def test_right_perplexity_passes(answer):
    verdict = course.open("11").grade("11.2", answer)
    assert verdict.passed, str(verdict)


def test_perplexity_that_confuses_vocabulary_and_length_fails():
    def perplexity(model, sequences, batch_size):
        total = count = 0
        for batch in sequences.split(batch_size):
            logits = model(batch[:, :-1])
            total += F.cross_entropy(logits.transpose(1, 2), batch[:, 1:], reduction="sum").item()
            count += logits.shape[0] * logits.shape[-1]
        return math.exp(total / count)

    assert not course.open("11").grade("11.2", perplexity).passed
