"""Test data for lesson 07: the findings its figure must show and the wrong answers its checks must recognize."""

import minilayup as lu
from minilayup.course.lessons.lesson_07 import _paired_test


def layer_wise_raises_the_rate(data):
    """Check that layer-wise updates significantly raise the critical learning rate, coupled or decoupled."""
    block, layer, dasgd, pdasgd = data["rates"]
    return _paired_test(layer, block) == _paired_test(pdasgd, dasgd) == "holds"


def decoupled_is_not_faster(data):
    return max(data["speed_up"][2:]) < 0.95 * min(data["speed_up"][:2])


def decoupling_does_not_raise_the_rate(data):
    block, layer, dasgd, pdasgd = data["rates"]
    return _paired_test(dasgd, block) != "holds" and _paired_test(pdasgd, layer) != "holds"


LIVE = 'Ablation threads="12" weights="live" x="seconds"'
FEW = 'Ablation threads="3" weights="live" x="samples"'
STASHED = 'Ablation threads="12" weights="stashed" x="updates"'

FINDINGS = [
    (LIVE, layer_wise_raises_the_rate),
    (LIVE, decoupled_is_not_faster),
    (LIVE, decoupling_does_not_raise_the_rate),
    (FEW, decoupled_is_not_faster),
    (FEW, decoupling_does_not_raise_the_rate),
    (STASHED, layer_wise_raises_the_rate),
    # With live weights, the critical rate is at most 0.051 + 0.0028.
    (STASHED, lambda data: min(data["rate"]) > 0.054 and max(data["memory"]) > 3000),
]

RIGHT = {"a": "holds", "b": "holds", "c": "not shown", "d": "not shown", "e": "holds"}


def queues(close=True, pooled=True, release_early=False, serial=False, keep_all=True):
    """Return an answer to exercise 07.4 with the selected bugs."""

    def programs(run):
        weights = run.replica()
        free = run.clock.queue()
        ready = run.clock.queue()
        for _ in range(4):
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


MUTANTS = {
    "07.1": {
        "as fast as six threads": (1.0, "ever waits"),
        "against one thread": (16 / 3, "one thread"),
        "three times faster because it decouples": (3.0, "at most"),
        "only backward threads work": (4 / 6, "forward threads work"),
        "the forward threads decide": (0.5, "slower one"),
    },
    "07.2": {
        "all claims hold": (dict.fromkeys("abcde", "holds"), "Look at c"),
        "judged by staleness": (RIGHT | {"e": "does not hold"}, "Look at e"),
        "overlapping spreads show nothing": (RIGHT | {"a": "not shown"}, "one seed each"),
        "the means alone": (RIGHT | {"c": "holds"}, "seed by seed"),
        "layer-wise writing always helps": (RIGHT | {"d": "holds"}, "Look at d"),
        "yes and no": (dict.fromkeys("abcde", "yes"), "none of the three"),
    },
    "07.3": {
        "the most samples": ((lu.Hogwild(6), 0.03), "staleness"),
        "backward threads starve": ((lu.PDASGD(4, 2, slack=0), 0.03), "wait"),
        "safe and slow": ((lu.PDASGD(2, 4, slack=0), 0.005), "slow"),
        "seven threads": ((lu.PDASGD(3, 4), 0.06), "count"),
        "far above the stability threshold": ((lu.Hogwild(6), 5.0), "diverged"),
        "fewer threads": ((lu.Hogwild(4), 0.01), "allowed"),
        "seeds that differ": ((lu.Hogwild(6, "layer", "stashed"), 0.04), "staleness"),
    },
    "07.4": {
        "the queue is never closed": (queues(close=False), "no batch will come"),
        "a new view for each batch": (queues(pooled=False), "under way at once"),
        "a view is free when it is taken": (queues(release_early=True), "still in it"),
        "the forward thread does it all": (queues(serial=True), "as fast as one"),
        "some batches are lost": (queues(keep_all=False), "54 of 60"),
    },
}
