"""Test data for lesson 03: the wrong answers that its checks must recognize."""

import threading

A_LOCK = threading.Lock()


def answer_with(**changes):
    return {"a": 1, "b": 0, "c": 1, "d": 2, "e": 48, **changes}


def unrepaired(i, j, w, locks, compute):
    first = w[i]
    second = w[j]
    locks[i].acquire()
    locks[j].acquire()
    w[i], w[j] = compute(first, second)
    locks[j].release()
    locks[i].release()


def order_only(i, j, w, locks, compute):
    first = w[i]
    second = w[j]
    for k in sorted((i, j)):
        locks[k].acquire()
    w[i], w[j] = compute(first, second)
    for k in (i, j):
        locks[k].release()


def read_inside_only(i, j, w, locks, compute):
    locks[i].acquire()
    locks[j].acquire()
    w[i], w[j] = compute(w[i], w[j])
    locks[j].release()
    locks[i].release()


def no_locks(i, j, w, locks, compute):
    w[i], w[j] = compute(w[i], w[j])


def in_place_without_locks(i, j, w, locks, compute):
    first = w[i]
    second = w[j]
    after, later = compute(first, second)
    w[i] += after - first
    w[j] += later - second


def lock_around_the_write(i, j, w, locks, compute):
    new = compute(w[i], w[j])
    for k in sorted((i, j)):
        locks[k].acquire()
    w[i], w[j] = new
    for k in (i, j):
        locks[k].release()


def write_after_release(i, j, w, locks, compute):
    with locks[min(i, j)], locks[max(i, j)]:
        first, second = compute(w[i], w[j])
    w[i], w[j] = first, second


def one_write_after_release(i, j, w, locks, compute):
    low, high = sorted((i, j))
    with locks[low]:
        with locks[high]:
            w[low], second = compute(w[low], w[high])
        w[high] = second


def swaps_the_weights(i, j, w, locks, compute):
    low, high = sorted((i, j))
    with locks[low], locks[high]:
        w[i], w[j] = compute(w[low], w[high])


def returns_the_result(i, j, w, locks, compute):
    with locks[min(i, j)], locks[max(i, j)]:
        return compute(w[i], w[j])


def locks_the_range(i, j, w, locks, compute):
    held = locks[min(i, j) : max(i, j) + 1]
    for lock in held:
        lock.acquire()
    w[i], w[j] = compute(w[i], w[j])
    for lock in held:
        lock.release()


def backs_off(i, j, w, locks, compute):
    with locks[i]:
        locks[j].acquire(timeout=0.5)


def one_big_lock(i, j, w, locks, compute):
    locks[0].acquire()
    w[i], w[j] = compute(w[i], w[j])
    locks[0].release()


def never_released(i, j, w, locks, compute):
    for k in sorted((i, j)):
        locks[k].acquire()
    w[i], w[j] = compute(w[i], w[j])


def spins(i, j, w, locks, compute):
    while locks[i].holder or locks[j].holder or True:
        pass


def nested_in_argument_order(i, j, w, locks, compute):
    with locks[i], locks[j]:
        w[i], w[j] = compute(w[i], w[j])


def misspelled(i, j, w, locks, compute):
    locks[i].aquire()


def real_lock(i, j, w, locks, compute):
    with A_LOCK:
        w[i], w[j] = compute(w[i], w[j])


MUTANTS = {
    "03.1": {
        "every race loses an update": (answer_with(b=1), "in place"),
        "what is not lost is fresh": (answer_with(c=0), "stale without being lost"),
        "one race loses one update": (answer_with(d=1), "more than one"),
        "the GIL makes it safe: nothing is lost": (answer_with(a=0, d=0), "without a lock"),
        "both of two equal reads are stale": (answer_with(c=2), "first write is fresh"),
        "the late write does not count": (answer_with(e=36), "stores last"),
    },
    "03.2": {
        "untouched: a deadlock": (unrepaired, "order"),
        "the locks are in order, the reads still outside": (order_only, "lost"),
        "the reads are inside, the order is not": (read_inside_only, "deadlock"),
        "the GIL makes it safe: no locks": (no_locks, "lost"),
        "adding in place is enough": (in_place_without_locks, "stale"),
        "only the write is locked": (lock_around_the_write, "lost"),
        "the write follows the release": (write_after_release, "between your read and your write"),
        "one write follows the release": (one_write_after_release, "between your read and your write"),
        "the weights are read in the order of the locks": (swaps_the_weights, "wrong values"),
        "the result is returned instead of stored": (returns_the_result, "wrong values"),
        "every lock from i to j": (locks_the_range, "one waits for the other"),
        "a timeout": (backs_off, "takes no arguments"),
        "one lock for everything": (one_big_lock, "unnecessarily"),
        "a lock is not released": (never_released, "release every lock"),
        "with statements in argument order": (nested_in_argument_order, "deadlock"),
        "a typo": (misspelled, "locks[i].aquire()"),
        "an endless loop": (spins, "never ends"),
        "a lock that the clock does not see": (real_lock, "a_lock"),
    },
    "03.3": {
        "taking turns": ("AB" * 9, "late store"),
        "one after the other": ("AAABBB" * 3, "before either one writes"),
        "one late store": ("A" + "B" * 9 + "A" * 8, "late store"),
        "too long": ("ABB" * 9, "nine letters"),
        "spaces between the groups": ("A BBBBBB AA B AAAAAA BB", "without spaces"),
    },
}
