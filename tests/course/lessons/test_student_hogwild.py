"""Tests that the check of exercise 04.4 accepts different correct styles and cleans up after broken answers."""

import copy
import itertools
import queue
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.pool import ThreadPool

import pytest
import torch

from minilayup import course
from minilayup.course.lessons import thread_stepper
from minilayup.course.lessons.thread_stepper import ThreadStepper
from tests.course.lessons.lesson_04 import make_hogwild, make_view, start_and_join, update_in_place

pytestmark = pytest.mark.usefixtures("no_leaked_threads")


def grade(answer):
    return course.open("04").grade("04.4", answer)


def step_without_grad_attribute(model, loss_fn, lr, batch):
    inputs, targets = batch
    gradients = torch.autograd.grad(loss_fn(model(inputs), targets), list(model.parameters()))
    for parameter, gradient in zip(model.parameters(), gradients):
        parameter.data -= lr * gradient


def with_locked_iterator(model, loss_fn, batches, lr, num_threads):
    iterator = iter(batches)
    lock = threading.Lock()

    def worker():
        while True:
            with lock:
                batch = next(iterator, None)
            if batch is None:
                return
            step_without_grad_attribute(model, loss_fn, lr, batch)

    start_and_join([threading.Thread(target=worker) for _ in range(num_threads)])


def with_thread_pool(model, loss_fn, batches, lr, num_threads):
    with ThreadPoolExecutor(num_threads) as pool:
        list(pool.map(partial(step_without_grad_attribute, model, loss_fn, lr), batches))


def with_functional_call(model, loss_fn, batches, lr, num_threads, copy_module=copy.deepcopy):
    def worker(module, shard):
        for inputs, targets in shard:
            leaves = {name: parameter.data.requires_grad_() for name, parameter in model.named_parameters()}
            loss_fn(torch.func.functional_call(module, leaves, inputs), targets).backward()
            for leaf in leaves.values():
                leaf.data.sub_(lr * leaf.grad)

    shards = [batches[k::num_threads] for k in range(num_threads)]
    start_and_join([threading.Thread(target=worker, args=(copy_module(model), shard)) for shard in shards])


def with_hooks(model, loss_fn, batches, lr, num_threads):
    def on_gradient(parameter):
        parameter.data.add_(parameter.grad, alpha=-lr)
        parameter.grad.zero_()

    def worker(k):
        view = make_view(model)
        for parameter in view.parameters():
            parameter.register_post_accumulate_grad_hook(on_gradient)
        for inputs, targets in batches[k::num_threads]:
            loss_fn(view(inputs), targets).backward()

    start_and_join([threading.Thread(target=worker, args=(k,)) for k in range(num_threads)])


def with_queue(model, loss_fn, batches, lr, num_threads, sentinels=True):
    pending = queue.Queue()
    for batch in batches + [None] * num_threads * sentinels:
        pending.put(batch)

    def worker():
        while batch := pending.get():
            step_without_grad_attribute(model, loss_fn, lr, batch)

    start_and_join([threading.Thread(target=worker) for _ in range(num_threads)])


def with_multiprocessing_thread_pool(model, loss_fn, batches, lr, num_threads):
    done = queue.Queue()
    pool = ThreadPool(num_threads)
    for batch in batches:
        pool.apply_async(step_without_grad_attribute, (model, loss_fn, lr, batch), callback=done.put)
    for _ in batches:
        done.get()
    pool.close()
    pool.join()


def with_shared_memory(model, *arguments, **options):
    model.share_memory()
    make_hogwild(**options)(model, *arguments)


def compute_loss_twice(loss_fn, outputs, targets):
    loss_fn(outputs.detach(), targets).item()
    return loss_fn(outputs.double(), targets.double())


def join_with_timeout(threads):
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(timeout=3600)


def join_if_alive(threads):
    for thread in threads:
        thread.start()
    for thread in threads:
        if thread.is_alive():
            thread.join()


def with_evaluations(model, loss_fn, batches, lr, num_threads):
    @torch.no_grad()
    def evaluate(module):
        return loss_fn(module(batches[0][0]), batches[0][1])

    evaluate(model)
    update = lambda view, lr: (update_in_place(view, lr), evaluate(view))  # noqa: E731
    make_hogwild(update=update)(model, loss_fn, batches, lr, num_threads)
    evaluate(model)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "answer",
    [
        make_hogwild(),
        make_hogwild(launch=join_if_alive),
        with_evaluations,
        make_hogwild(launch=join_with_timeout),
        make_hogwild(compute_loss=compute_loss_twice),
        with_shared_memory,
        with_locked_iterator,
        with_functional_call,
        with_hooks,
        with_queue,
        with_thread_pool,
        pytest.param(with_multiprocessing_thread_pool, marks=pytest.mark.exhaustive),
    ],
)
def test_correct_styles_pass(answer):
    verdict = grade(answer)
    assert verdict.passed, str(verdict)


@pytest.mark.sampled
@pytest.mark.parametrize("joined", [0, -1])
def test_joining_only_the_thread_with_the_most_batches_fails(joined):
    def launch(threads):
        for thread in threads:
            thread.start()
        threads[joined].join()

    def shard(batches, k, n):
        return batches[k::n] if joined == 0 else batches[k * len(batches) // n : (k + 1) * len(batches) // n]

    assert grade(make_hogwild(launch=launch, shard=shard)).hint == thread_stepper.NOT_JOINED


def test_reading_the_progress_leaves_no_reference_cycle():
    """Python prints a BufferError if it collects a cycle with the frames of a ``ThreadPool``."""
    stepper = ThreadStepper(2, lambda: None)

    def poll():
        local = torch.zeros(1)
        stepper._get_progress()
        return weakref.ref(local)

    assert poll()() is None


def test_functional_call_on_a_shared_module_fails():
    assert not grade(partial(with_functional_call, copy_module=lambda model: model)).passed


def test_lock_is_found_after_share_memory():
    assert 'with locks["update"]' in grade(partial(with_shared_memory, locked="update")).yours


def test_deadlock_is_reported_with_its_line():
    verdict = grade(partial(with_queue, sentinels=False))
    assert "deadlock" in verdict.yours
    assert "pending.get()" in verdict.yours


def test_barrier_after_each_step_fails():
    barrier = threading.Barrier(3)

    def update(view, lr):
        update_in_place(view, lr)
        barrier.wait()

    assert "barrier.wait()" in grade(make_hogwild(update=update)).yours


@pytest.mark.slow
@pytest.mark.ci_cases("in the answer")  # The monitor cannot see a global lock, and takes seconds to detect each wait.
@pytest.mark.parametrize("origin", ["in the answer", "global"])
def test_lock_within_one_line_fails(origin):
    global_lock = threading.Lock()

    def answer(*arguments, **options):
        lock = global_lock if origin == "global" else threading.Lock()

        def update(view, lr):
            for parameter in view.parameters():
                with lock: parameter.data -= lr * parameter.grad  # noqa: E701  # fmt: skip

        make_hogwild(update=update)(*arguments, **options)

    assert "with lock" in grade(answer).yours


@pytest.mark.slow
def test_global_lock_is_reported_and_released():
    lock = threading.Lock()  # The monitor cannot see this lock, because it exists before the check.

    def update(view, lr):
        lock.acquire()
        update_in_place(view, lr)
        lock.release()

    assert "lock.acquire()" in grade(make_hogwild(update=update)).yours
    assert not lock.locked()


def test_wrong_thread_arguments_get_a_hint():
    def answer(model, loss_fn, batches, lr, num_threads):
        start_and_join([threading.Thread(target=lambda shard: None, args=batches)])

    assert "needs a comma" in grade(answer).hint


def test_endless_training_loop_ends():
    verdict = grade(make_hogwild(shard=lambda batches, k, n: itertools.cycle(batches[k::n])))
    assert "more than once" in verdict.yours


def test_endless_python_loop_ends(monkeypatch):
    def spin(*arguments):
        for _ in itertools.count():
            pass

    monkeypatch.setattr(thread_stepper, "TIMEOUT_SECONDS", 0)
    assert "never ends" in grade(spin).hint


def test_check_restores_global_state():
    def get_state():
        return threading.excepthook, threading.gettrace(), torch.get_num_threads(), torch.get_rng_state().tolist()

    before = get_state()
    grade(make_hogwild(view=lambda model: torch.set_num_threads(3)))
    assert get_state() == before
