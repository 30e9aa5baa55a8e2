"""Test data for lesson 06: the findings its figure must show and the wrong answers its checks must recognize."""

from functools import partial
from statistics import fmean

from minilayup._compat.figures.ratio_machine import BACKWARDS
from minilayup.course import stored
from minilayup.course.figures.forward_backward import ideal, virtual_run

BETA = round(stored("lesson06")["cnn"]["beta"], 2)
SEEDS = range(3)


def spread(values):
    return max(values) - min(values)


def slack_adds_staleness_but_no_throughput(data):
    """Compare slack 0 and 8 with one or two backward threads, on three seeds each."""
    for backward in (1, 2):
        small, large = ([virtual_run(1, backward, slack, 1.0, BETA, seed) for seed in SEEDS] for slack in (0, 8))
        for more, less in zip(large, small):
            assert more.staleness > less.staleness + 7 > less.staleness + 20 * spread([r.staleness for r in small])
            assert more.in_flight > 3 * less.in_flight
            assert more.rate < 1.07 * less.rate
    rows = data["virtual_slack"]
    return rows["staleness"][-1] > 4 * rows["staleness"][0] and rows["speed_up"][-1] < 1.05 * rows["speed_up"][0]


def more_backward_threads_stop_helping(data):
    """Check that on two cores a second backward thread raises throughput, but further ones do not."""
    for seed in SEEDS:
        speed = [virtual_run(1, b, 1, 1.0, BETA, seed).speed_up(2) for b in BACKWARDS]
        assert speed[1] > 1.3 * speed[0]
        assert max(speed[2:]) < 1.03 * speed[1]
    speed = data["closed"]["speed_up"]
    return speed[1] > 1.3 * speed[0] and max(speed) < 1.02 * speed[1] and data["limit"] == "the cores"


def forward_threads_are_bottleneck_on_many_cores(data):
    speed = data["virtual"]["speed_up"]
    return speed[2] > 2.2 * speed[0] and speed[5] < 1.03 * speed[2] and data["limit"] == "the forward threads"


def closed_form_and_virtual_clock_agree(data):
    """Compare the closed form with simulations of layouts in which one thread group is clearly the bottleneck.

    Staleness has the widest tolerance, because the closed form assumes that all layers are read at the same time.
    """
    for forward, backward, slack, beta in [
        (1, 1, 0, 2.4),
        (1, 1, 6, 2.4),
        (1, 2, 0, 2.4),
        (1, 2, 4, 2.4),
        (1, 3, 2, 2.4),
        (2, 1, 1, 2.4),
        (2, 3, 1, 2.4),
        (2, 6, 3, 2.4),
        (3, 6, 2, 2.4),
        (1, 2, 2, 4.0),
        (1, 3, 8, 4.0),
        (2, 5, 4, 1.0),
        (1, 3, 1, 1.0),
        (1, 1, 3, 3.0),
    ]:
        closed_form = ideal(forward, backward, 1.0, beta, slack, 99)
        runs = [virtual_run(forward, backward, slack, 1.0, beta, seed) for seed in SEEDS]
        assert abs(fmean(r.rate for r in runs) / closed_form.rate - 1) < 0.05
        assert abs(fmean(r.in_flight for r in runs) / closed_form.in_flight - 1) < 0.1
        assert abs(fmean(r.staleness for r in runs) / closed_form.staleness - 1) < 0.2
    return abs(data["virtual_speed_up"] / data["speed_up"] - 1) < 0.05


def simulation_matches_training(data):
    """Check that stored runs with real gradients agree with simulations whose passes only take time."""
    for cell in stored("lesson06")["virtual"].values():
        assert abs(cell["rate"] / cell["timer_rate"] - 1) < 0.05
        assert abs(cell["staleness"] / cell["timer_staleness"] - 1) < 0.12
    return data["in_flight"] == data["pool"]


def extra_backward_thread_beats_extra_forward_thread(data):
    """Check that 1 forward : 2 backward has about twice the throughput of 2 : 1 and less staleness, on every seed."""
    for seed in SEEDS:
        one = virtual_run(1, 2, 1, 1.0, BETA, seed)
        other = virtual_run(2, 1, 1, 1.0, BETA, seed)
        assert one.rate > 1.8 * other.rate
        assert one.staleness < other.staleness
    return data["limit"] == "the backward threads"


def real_threads_are_not_faster_with_more_backward_threads(data):
    """Check the stored two-core runs: six backward threads are slower than two, and staleness is about 1 + slack."""
    speed = data["measured"]["speed"]
    lower_quartile = dict(zip(speed["backward"], speed["low"]))
    upper_quartile = dict(zip(speed["backward"], speed["high"]))
    assert upper_quartile[6] < lower_quartile[2]

    counts = data["measured_slack"]["counts"]
    for slack, tau in zip(counts["slack"], counts["staleness"]):
        assert abs(tau - (1 + slack)) < 0.2 * (1 + slack)
    return len(counts["slack"]) >= 4


FINDINGS = [
    ("RatioMachine forward=1 backward=2 slack=1 cores=2", slack_adds_staleness_but_no_throughput),
    ("RatioMachine forward=1 backward=6 slack=1 cores=2", more_backward_threads_stop_helping),
    ("RatioMachine forward=1 backward=6 slack=1 cores=12", forward_threads_are_bottleneck_on_many_cores),
    ("RatioMachine forward=2 backward=3 slack=1 cores=12", closed_form_and_virtual_clock_agree),
    ("RatioMachine forward=1 backward=2 slack=4 cores=12", simulation_matches_training),
    ("RatioMachine forward=2 backward=1 slack=1 cores=12", extra_backward_thread_beats_extra_forward_thread),
    ("RatioMachine forward=1 backward=1 slack=1 cores=2", real_threads_are_not_faster_with_more_backward_threads),
]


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
