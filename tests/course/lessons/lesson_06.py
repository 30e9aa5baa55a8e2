"""Test data for lesson 06: the wrong answers that its checks must recognize."""

from functools import partial


def buggy_threads(
    producers=lambda site: site.forward,
    pool_size=lambda site: site.each,
    pooled=True,
    release_early=False,
    serial=False,
    is_returned=True,
    shares_pool=False,
    repeats_view=False,
):
    """Return an answer to exercise 06.3 with the selected bugs, which is correct with the default arguments."""

    def connect(site):
        ready = site.clock.queue(producers(site))
        pools = [site.clock.queue() for _ in range(site.forward)]
        if shares_pool:
            pools = pools[:1] * site.forward
        for pool in pools:
            first = site.view()
            for _ in range(pool_size(site)):
                pool.put(first if repeats_view else site.view())

        def forward(pool):
            for batch in site.batches():
                view = pool.get() if pooled else site.view()
                loss = view.forward(batch)
                if serial:
                    view.backward(loss)
                    pool.put(view)
                else:
                    ready.put((pool, view, loss))
            ready.close()

        def backward():
            for pool, view, loss in ready:
                if release_early:
                    pool.put(view)
                view.backward(loss)
                if not release_early and is_returned:
                    pool.put(view)

        return [*(partial(forward, pool) for pool in pools), *[backward] * site.backward]

    return connect


def predicted(rate, in_flight, mb):
    return {"batches/s": rate, "in flight": in_flight, "MB": mb}


MUTANTS = {
    "06.1": {
        "the forward threads set the pace": (predicted(200, 8, 40), "forward threads can do"),
        "every core is busy": (predicted(235, 8, 40), "eight cores"),
        "each thread does both passes": (predicted(147, 8, 40), "five threads"),
        "the slack is all that is in flight": (predicted(125, 3, 15), "slack alone"),
        "a batch for each thread": (predicted(125, 5, 25), "for each thread"),
        "only waiting batches keep activations": (predicted(125, 8, 15), "activations"),
    },
    "06.2": {
        "more backward threads are always faster": ({"4 cores": (1, 6, 0), "2 cores": (1, 2, 0)}, "the threads"),
        "twice as many, for twice the time": ({"4 cores": (1, 2, 0), "2 cores": (1, 2, 0)}, "the backward threads"),
        "more forward threads": ({"4 cores": (2, 1, 0), "2 cores": (1, 2, 0)}, "the backward threads"),
        "all cores busy, never mind the pool": ({"4 cores": (2, 3, 0), "2 cores": (1, 2, 0)}, "every view"),
        "slack makes it faster": ({"4 cores": (1, 3, 4), "2 cores": (1, 2, 0)}, "the slack"),
        "one layout fits all": ({"4 cores": (1, 3, 0), "2 cores": (1, 3, 0)}, "3 views"),
        "a thread for each core": ({"4 cores": (1, 3, 0), "2 cores": (1, 1, 0)}, "the backward threads"),
    },
    "06.3": {
        "unrepaired": (buggy_threads(producers=lambda site: 1, pooled=False, release_early=True), "deadlock"),
        "never closed": (buggy_threads(producers=lambda site: 1), "deadlock"),
        "too many producers": (buggy_threads(producers=lambda site: 3), "number of producers"),
        "counts the consumers": (buggy_threads(producers=lambda site: site.backward), "site.backward = 3"),
        "always two producers": (buggy_threads(producers=lambda site: 2), "site.forward = 5"),
        "a producer for each view": (buggy_threads(producers=lambda site: site.each), "site.forward = 5"),
        "always two views": (buggy_threads(pool_size=lambda site: 2), "2 different views"),
        "a view for each backward thread": (buggy_threads(pool_size=lambda site: site.backward), "own pool"),
        "one pool for all": (buggy_threads(shares_pool=True), "own pool"),
        "one view twice in a pool": (buggy_threads(repeats_view=True), "how can a pool offer it"),
        "pools never filled": (buggy_threads(pool_size=lambda site: 0), "pool is empty"),
        "views never returned": (buggy_threads(is_returned=False), "follow one view"),
        "a pool without bounds": (buggy_threads(pooled=False), "in flight at once"),
        "view released before its backward pass": (buggy_threads(release_early=True), "still held"),
        "forward and backward in one thread": (buggy_threads(serial=True), "batches per virtual second"),
    },
}
