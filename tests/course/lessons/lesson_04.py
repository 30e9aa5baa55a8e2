"""Test data for lesson 04: the wrong answers that its checks must recognize."""

import copy
import threading
from collections import defaultdict
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch


def _aliased(gradient: Any, theta: Any, lr: float, tau: int, steps: int) -> Any:
    """Reproduce the notebook's bug: all entries of the history alias one array."""
    history = [theta] * (tau + 1)
    for _ in range(steps):
        theta -= lr * gradient(history[-1 - tau])
        history.append(theta)
    return history[tau:]


def _newest(gradient: Any, theta: Any, lr: float, tau: int, steps: int) -> Any:
    history = [theta] * (tau + 1)
    for _ in range(steps):
        history.append(history[-1] - lr * gradient(history[-1]))
    return history[tau:]


def _one_short(gradient: Any, theta: Any, lr: float, tau: int, steps: int) -> Any:
    history = [theta] * (tau + 1)
    for _ in range(steps):
        history.append(history[-1] - lr * gradient(history[-max(tau, 1)]))
    return history[tau:]


def _half_copied(gradient: Any, theta: Any, lr: float, tau: int, steps: int) -> Any:
    """Copy the appended weights, but leave the initial history aliased."""
    history = [theta] * (tau + 1)
    for _ in range(steps):
        theta -= lr * gradient(history[-1 - tau])
        history.append(theta.copy())
    return history[tau:]


def _copied_at_first(gradient: Any, theta: Any, lr: float, tau: int, steps: int) -> Any:
    """Copy the initial history, but leave the appended weights aliased."""
    history = [theta.copy()] * (tau + 1)
    for _ in range(steps):
        theta -= lr * gradient(history[-1 - tau])
        history.append(theta)
    return history[tau:]


def descend(gradient: Any, theta: Any, lr: float, tau: int, steps: int, newest: int = -1) -> Any:
    """Solve exercise 04.3, unless ``newest`` is changed."""
    history = [theta] * (tau + 1)
    for _ in range(steps):
        history.append(history[-1] - lr * gradient(history[newest - tau]))
    return history[tau:]


def make_view(model):
    view = copy.deepcopy(model)
    for private, shared in zip(view.parameters(), model.parameters()):
        private.data = shared.data
    return view


def update_in_place(view, lr):
    with torch.no_grad():
        for parameter in view.parameters():
            parameter -= lr * parameter.grad


def start_and_join(threads):
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def make_hogwild(
    view=make_view,
    shard=lambda batches, k, n: batches[k::n],
    update=update_in_place,
    launch=start_and_join,
    clears=True,
    locked=None,
    compute_loss=lambda loss_fn, outputs, targets: loss_fn(outputs, targets),
):
    """Return an answer to exercise 04.4 that is correct with the default arguments."""

    def hogwild(model, loss_fn, batches, lr, num_threads):
        locks = defaultdict(nullcontext, {locked: threading.Lock()})

        def worker(k):
            module = view(model)
            for inputs, targets in shard(batches, k, num_threads):
                with locks["step"]:
                    if clears:
                        module.zero_grad()
                    with locks["forward"]:
                        loss = compute_loss(loss_fn, module(inputs), targets)
                    with locks["backward"]:
                        loss.backward()
                    with locks["update"]:
                        update(module, lr)

        launch([threading.Thread(target=worker, args=(k,)) for k in range(num_threads)])

    return hogwild


def _make_detached_view(model):
    view = copy.deepcopy(model)
    for name, layer in view.named_children():
        for key, shared in model.get_submodule(name).named_parameters():
            setattr(layer, key, torch.nn.Parameter(shared.detach()))
    return view


def _share_only_weights(model):
    view = copy.deepcopy(model)
    for name, layer in view.named_children():
        layer.weight.data = model.get_submodule(name).weight.data
    return view


def _round_chunks_up(batches, k, n):
    size = -(-len(batches) // n)
    return batches[k * size : (k + 1) * size]


def _start_one_thread_per_batch(model, loss_fn, batches, lr, num_threads):
    make_hogwild()(model, loss_fn, batches, lr, len(batches))


def _rebind(view, lr):
    for parameter in view.parameters():
        parameter.data = parameter.data - lr * parameter.grad


def _store_old_copy(view, lr):
    updated = [parameter.data - lr * parameter.grad for parameter in view.parameters()]
    for parameter, value in zip(view.parameters(), updated):
        parameter.data.copy_(value)


def _clear_then_step(view, lr):
    view.zero_grad()
    torch.optim.SGD(view.parameters(), lr=lr).step()


def _update_first_layer(view, lr):
    update_in_place(view.hidden, lr)


def _update_after_all_batches(model, loss_fn, batches, lr, num_threads):
    """Apply every gradient once, so that the sum of the updates is right, but only at the end."""

    def worker(shard):
        parameters = list(model.parameters())
        for gradients in [torch.autograd.grad(loss_fn(model(x), y), parameters) for x, y in shard]:
            for parameter, gradient in zip(parameters, gradients):
                parameter.data -= lr * gradient

    start_and_join([threading.Thread(target=worker, args=(batches[k::num_threads],)) for k in range(num_threads)])


def _pair_with_first_targets(batches, k, n):
    return [(inputs, batches[k][1]) for inputs, _ in batches[k::n]]


def _misspelled(view, lr):
    view.paramters()


def _join_each_at_once(threads):
    for thread in threads:
        start_and_join([thread])


def _join_last(threads):
    for thread in threads:
        thread.start()
    thread.join()


MUTANTS: dict[str, dict[str, tuple[Any, str]]] = {
    "04.1": {
        "staleness is noise, so any number will do": (10_000, "noise"),
        "divide the undelayed threshold by N": (10, "1/N"),
        "divide it by the root of N": (100, "unstable"),
        "the staleness in place of the workers": (7, "workers does that staleness"),
        "no delay may remain": (1, "stable"),
        "a fraction of a worker": (8.35, "positive integer"),
        "a string": ("eight", "number"),
    },
    "04.2": {
        "the same rate as one worker": ({"lr": 0.2, "batch_size": 32}, "diverged"),
        "the rule of synchronous SGD: times N": ({"lr": 1.6, "batch_size": 32}, "synchronous"),
        "staleness is noise, so average more": ({"lr": 0.2, "batch_size": 256}, "less noisy, not less stale"),
        "average more, at a stable rate": ({"lr": 0.025, "batch_size": 256}, "only 50 updates"),
        "divide by the root of N": ({"lr": 0.2 / 8**0.5, "batch_size": 32}, "leave a margin"),
        "divide by the square of N": ({"lr": 0.2 / 64, "batch_size": 32}, "too slow"),
        "only a rate": (0.025, "batch_size"),
    },
    "04.3": {
        "every entry is one array": (_aliased, "same array"),
        "the gradient at the newest weights": (_newest, "0 updates old"),
        "one update short": (_one_short, "5 updates old"),
        "aliased initial history": (_half_copied, "wrong entry is entry 0"),
        "aliased later entries": (_copied_at_first, "wrong entry is entry 1"),
        "an index that is off by one": (partial(descend, newest=0), "5 updates old"),
        "ignores the initial weights": (lambda gradient, theta, *rest: descend(gradient, theta**0, *rest), "entry 0"),
        "a fixed learning rate": (lambda gradient, theta, lr, *rest: descend(gradient, theta, 0.3, *rest), "entry 1"),
        "no function": (0.3, "function"),
    },
    "04.4": {
        "one model for all threads": (make_hogwild(view=lambda model: model), "share .grad"),
        "a shallow copy": (make_hogwild(view=copy.copy), "share .grad"),
        "a lock to protect the shared .grad": (make_hogwild(view=lambda model: model, locked="update"), "share .grad"),
        "independent copies": (make_hogwild(view=copy.deepcopy), "do not share their storage"),
        "private biases": (make_hogwild(view=_share_only_weights), "do not share their storage"),
        "chunks rounded up": (make_hogwild(shard=_round_chunks_up), "4 batches: only 2 of 3 threads"),
        "one thread per batch": (_start_one_thread_per_batch, "more than 3 threads"),
        "other inputs": (make_hogwild(shard=lambda b, k, n: [(2 * x, y) for x, y in b[k::n]]), "not one of"),
        "a lock around the forward pass": (make_hogwild(locked="forward"), 'with locks["forward"]'),
        "a shared version counter": (make_hogwild(view=_make_detached_view), "version counter"),
        "an update out of place": (make_hogwild(update=_rebind), "update in place"),
        "storing a copy": (make_hogwild(update=_store_old_copy), "lost"),
        "no update": (make_hogwild(update=lambda view, lr: None), "has not changed"),
        "zero_grad between backward and step": (make_hogwild(update=_clear_then_step), "has not changed"),
        "all updates at the end": (_update_after_all_batches, "has not changed"),
        "only one layer is updated": (make_hogwild(update=_update_first_layer), "each parameter"),
        "swapped arguments": (make_hogwild(compute_loss=lambda fn, out, y: fn(y, out)), "in this order"),
        "an extra softmax": (make_hogwild(compute_loss=lambda fn, out, y: fn(out.softmax(1), y)), "unchanged"),
        "another batch's targets": (make_hogwild(shard=_pair_with_first_targets), "the batch's targets"),
        "averaging": (make_hogwild(update=lambda view, lr: update_in_place(view, lr / 3)), "0.333 times"),
        "no zero_grad": (make_hogwild(clears=False), "accumulates"),
        "all batches in every thread": (make_hogwild(shard=lambda batches, k, n: batches), "more than once"),
        "the remainder is dropped": (make_hogwild(shard=lambda batches, k, n: batches[k:9:n]), "[9] are never used"),
        "a lock around the step": (make_hogwild(locked="step"), 'with locks["step"]'),
        "a lock around the backward pass": (make_hogwild(locked="backward"), 'with locks["backward"]'),
        "a lock around the update": (make_hogwild(locked="update"), 'with locks["update"]'),
        "run instead of start": (
            make_hogwild(launch=lambda threads: [t.run() for t in threads]),
            "start() in a new one",
        ),
        "joining inside the loop": (make_hogwild(launch=_join_each_at_once), "join() waits"),
        "no join": (make_hogwild(launch=lambda threads: [t.start() for t in threads]), "join() on every thread"),
        "joining only the last thread": (make_hogwild(launch=_join_last), "join() on every thread"),
        "a typo in a thread": (make_hogwild(update=_misspelled), "view.paramters()"),
        "a wrong signature": (lambda model: None, "five arguments"),
    },
}
