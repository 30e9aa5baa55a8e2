# %% 06.1
# The forward threads allow 2 / 10 ms = 200 batches/s, the backward threads 3 / 24 ms = 125, and eight cores 235. The
# backward threads are the bottleneck, so batches queue up until all 2 + 3 + 3 = 8 views are in use. Each holds
# one batch's 5 MB of activations.
throughput = min(2 / 0.010, 3 / 0.024, 8 / (0.010 + 0.024))
views = 2 + 3 + 3
answer_06_1 = {"batches/s": throughput, "in flight": views, "MB": 5 * views}

# %% 06.2
# Four cores allow 4 / 35 ms = 114 batches/s, one forward thread 100, and three backward threads 120 (two only 80). The
# forward thread is the bottleneck and the queue stays empty, so slack would not help.
# Two cores allow at most 57 batches/s. One forward and two backward threads could reach 80, so they keep both cores
# busy. The three threads need all three permitted views, so the slack is 0.
answer_06_2 = {"4 cores": (1, 3, 0), "2 cores": (1, 2, 0)}

# %% 06.3
# There were three bugs. The queue was created for one producer but has two, so it did not close correctly. Every batch
# got a new `SiteView`, so nothing blocked the forward threads. And each view was returned to its pool before its
# backward pass had finished.
from functools import partial


def connect(site):
    ready = site.queue(producers=site.forward)
    homes = [site.queue() for _ in range(site.forward)]
    for home in homes:
        for _ in range(site.each):
            home.put(site.view())

    def forward(home):
        for batch in site.batches():
            view = home.get()
            ready.put((home, view, view.forward(batch)))
        ready.close()

    def backward():
        for home, view, loss in ready:
            view.backward(loss)
            home.put(view)

    return [partial(forward, home) for home in homes] + [backward] * site.backward


answer_06_3 = connect
