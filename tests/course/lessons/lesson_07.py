"""Test data for lesson 07: the wrong answers that its checks must recognize."""

import copy
import queue
import threading
from contextlib import nullcontext

import torch

import minilayup as lu

RIGHT = {"a": "holds", "b": "holds", "c": "not shown", "d": "not shown", "e": "holds"}


def queues(close=True, pooled=True, release_early=False, serial=False, keep_all=True, views=4):
    """Return an answer to exercise 07.4 with the selected bugs."""

    def programs(run):
        weights = run.replica()
        free = run.clock.queue()
        ready = run.clock.queue()
        for _ in range(views):
            free.put(run.view(weights, run.write))

        def forward():
            for batch in run.batches(0):
                view = free.get() if pooled else run.view(weights, run.write)
                loss = view.forward(batch)
                if serial:
                    view.backward(loss)
                    free.put(view)
                elif keep_all or batch.index % 10:
                    ready.put((view, loss))
                else:
                    free.put(view)
            if close:
                ready.close()

        def backward():
            for view, loss in ready:
                if release_early:
                    free.put(view)
                view.backward(loss)
                if not release_early:
                    free.put(view)

        return forward, backward

    return programs


def hogwild_threads(run):
    """Answer exercise 07.4 with threads that each run both passes."""
    replica = run.replica()

    def both():
        view = run.view(replica, run.write)
        for batch in run.batches(0):
            view.backward(view.forward(batch))

    return both, both


def make_context(model, lr, bug=""):
    """Return a copy of the model that shares its storage and updates it in hooks, unless ``bug`` prevents that."""

    def update(parameter):
        if bug == "typo in a hook":
            parameter.data.add_(parameter.gradient)
        target = parameter if bug == "shared version counter" else parameter.data
        target.add_(parameter.grad, alpha=lr if bug == "gradient ascent" else -lr)
        if bug != "gradient not cleared":
            parameter.grad = None

    context = copy.deepcopy(model)
    if bug != "separate weights":
        context.load_state_dict(model.state_dict(), assign=True)
    if bug != "whole-model update":
        for parameter in context.parameters():
            parameter.register_post_accumulate_grad_hook(update)
    return context


def plain_pd_asgd(bug):
    """Return an answer to exercise 07.5 with one of the `BUGS`, or a correct one for any other name."""

    def pd_asgd(model, loss_fn, batches, lr, num_forward, num_backward, slack):
        free = queue.Queue()
        ready = queue.Queue(maxsize=slack if bug == "maxsize=slack" else 0)
        lock = threading.Lock() if bug.startswith("a lock") else nullcontext()
        backward_has_locked = threading.Event()
        for _ in range(num_forward + num_backward + (0 if bug == "slack ignored" else slack)):
            free.put(model if bug == "one module for all batches" else make_context(model, lr, bug))
        remaining = iter(batches[:-1] if bug == "last batch dropped" else batches)
        todo = queue.Queue()
        for batch in batches:
            todo.put(batch)
        has_pool = bug not in ("no pool", "maxsize=slack")

        def run_backward(context, loss):
            if bug == "context returned early":
                free.put(context)
            with lock:
                backward_has_locked.set()
                loss.backward()
            if bug == "whole-model update":
                with torch.no_grad():
                    for parameter in context.parameters():
                        parameter.data -= lr * parameter.grad
                context.zero_grad()
            if bug not in ("context returned early", "context never returned"):
                free.put(context)

        def forward():
            if bug == "forward thread waits for more batches":
                for batch in iter(todo.get, None):
                    context = free.get()
                    ready.put((context, loss_fn(context, batch)))
            for batch in batches if bug == "every thread trains all batches" else remaining:
                context = free.get() if has_pool else make_context(model, lr)
                with lock:
                    loss = loss_fn(context, batch)
                if bug == "coupled passes":
                    run_backward(context, loss)
                else:
                    ready.put((context, loss))
                if bug == "a lock that a backward thread wins":  # One of the schedules of the plain lock.
                    backward_has_locked.wait()
            if bug == "early sentinels":
                for _ in range(num_backward):
                    ready.put(None)

        def backward():
            try:
                while item := ready.get(timeout=30 if bug == "timeout instead of a sentinel" else None):
                    run_backward(*item)
            except queue.Empty:
                pass

        forward_threads = [threading.Thread(target=forward) for _ in range(num_forward)]
        count = 1 if bug == "one backward thread" else num_backward
        backward_threads = [threading.Thread(target=backward) for _ in range(count)]
        for thread in forward_threads + backward_threads:
            thread.start()
            if bug == "threads run one by one":
                thread.join()
        for thread in forward_threads:
            thread.join()
        for _ in range({"one sentinel": 1, "timeout instead of a sentinel": 0}.get(bug, num_backward)):
            ready.put(None)
        for thread in [] if bug == "backward threads not joined" else backward_threads:
            thread.join()

    return pd_asgd


BUGS = {
    "coupled passes": "both a forward and a backward pass",
    "threads run one by one": "1 of 2 threads had been started",
    "one backward thread": "is 1 instead of 3",
    "a lock around the passes": "any lock that is held",
    "a lock that a backward thread wins": "any lock that is held",
    "one module for all batches": "share .grad",
    "context returned early": "share .grad",
    "context never returned": "deadlock after 3 of 23",
    "no pool": "23 batches were in flight",
    "maxsize=slack": "maxsize=0",
    "slack ignored": "stopped at 2 of 3",
    "every thread trains all batches": "two forward passes",
    "last batch dropped": "22 of 23 batches had a forward pass",
    "early sentinels": "stopped too early",
    "forward thread waits for more batches": "of forward: for batch in iter(todo.get, None)",
    "one sentinel": "stops only one thread",
    "timeout instead of a sentinel": "ended too early",
    "backward threads not joined": "returned while",
    "separate weights": "never changed",
    "gradient not cleared": "left in a view's .grad",
    "gradient ascent": "changed by 1 × lr",
    "whole-model update": "whole-model update",
    "shared version counter": "parameter.data instead",
    "typo in a hook": "of update: parameter.data.add_(parameter.gradient)",
}

MUTANTS = {
    "07.1": {
        "as fast as six threads": (1.0, "ever waits"),
        "against one thread": (16 / 3, "one thread"),
        "three times faster because it decouples": (3.0, "at most"),
        "only backward threads work": (4 / 6, "forward threads work"),
        "the forward threads decide": (0.5, "50% as many batches"),
    },
    "07.2": {
        "all claims hold": (dict.fromkeys("abcde", "holds"), "Claim c"),
        "judged by staleness": (RIGHT | {"e": "does not hold"}, "Claim e"),
        "overlapping spreads show nothing": (RIGHT | {"a": "not shown"}, "Claim a"),
        "the means alone": (RIGHT | {"c": "holds"}, "mean difference is 0.0015"),
        "layer-wise updates always help": (RIGHT | {"d": "holds"}, "Claim d"),
        "yes and no": (dict.fromkeys("abcde", "yes"), "not an option"),
    },
    "07.3": {
        "the most samples": ((lu.Hogwild(6), 0.03), "when each layer is updated"),
        "backward threads starve": ((lu.PDASGD(4, 2, slack=0), 0.03), "F:B ratio"),
        "safe and slow": ((lu.PDASGD(2, 4, slack=0), 0.005), "only the score"),
        "seven threads": ((lu.PDASGD(3, 4), 0.06), "count"),
        "far above the stability threshold": ((lu.Hogwild(6), 5.0), "diverged"),
        "fewer threads": ((lu.Hogwild(4), 0.01), "too few samples"),
        "a long queue": ((lu.PDASGD(2, 4, slack=3), 0.02), "in a queue"),
        "a barrier": ((lu.SyncSGD(6), 0.2), "at a barrier"),
        "near the stability limit": ((lu.Hogwild(6, "layer"), 0.1), "only the score"),
    },
    "07.4": {
        "the queue is never closed": (queues(close=False), "until the queue is closed"),
        "a new view for each batch": (queues(pooled=False), "in flight at once"),
        "a view is free when it is taken": (queues(release_early=True), "still in flight"),
        "the forward thread does it all": (queues(serial=True), "wrong kind of thread"),
        "three Hogwild! threads": (hogwild_threads, "wrong kind of thread"),
        "one view": (queues(views=1), "the throughput of one"),
        "five views": (queues(views=5), "5 batches were in flight"),
        "some batches are lost": (queues(keep_all=False), "54 of 60"),
    },
    "07.5": {bug: (plain_pd_asgd(bug), phrase) for bug, phrase in BUGS.items()},
}
