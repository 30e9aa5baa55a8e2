"""Gossip and locally asynchronous baselines, each compared with a short reference implementation."""

import heapq
import math
import random

import pytest
import torch
from quadratic import BATCH, LAYERS, LR, SEED, STEPS, assert_exact, gradient, initial_weights, train
from torch import nn

import minilayup as lu
from minilayup.methods.baselines.lppsgd import partition_layers
from minilayup.weights.replica import Replica

SLOW = {0: 1.0, 1: 1.3, 2: 1.7}  # Distinct speeds make the order of events unambiguous.


def simulate_schedule(workers):
    """Yield (worker, finished batch, started batch) in time order. A batch takes 3 seconds times the slowdown."""
    yield from ((i, None, i) for i in range(workers))
    events = [(3 * SLOW[i], i, i) for i in range(workers)]
    next_batch = workers
    while events:
        now, i, finished = heapq.heappop(events)
        if next_batch < STEPS * workers:
            heapq.heappush(events, (now + 3 * SLOW[i], i, next_batch))
            yield i, finished, next_batch
            next_batch += 1
        else:
            yield i, finished, None


def make_rngs(workers):
    """Return the generators from which the workers draw their peers."""
    return [random.Random(f"worker {i} of seed {SEED}") for i in range(workers)]


def list_peers(workers, i):
    return [j for j in range(workers) if j != i]


def test_gosgd_matches_reference():
    workers = 3
    p = 0.6
    x = initial_weights().repeat(workers, 1)
    rngs = make_rngs(workers)
    a = [1.0] * workers
    inboxes = [[] for _ in range(workers)]

    for i, finished, started in simulate_schedule(workers):
        if finished is not None:
            x[i] -= LR * gradient(x[i], finished)
            if rngs[i].random() < p:
                a[i] /= 2
                inboxes[rngs[i].choice(list_peers(workers, i))].append((x[i].clone(), a[i]))
        if started is not None:
            for x_s, a_s in inboxes[i]:
                x[i] = (a[i] * x[i] + a_s * x_s) / (a[i] + a_s)
                a[i] += a_s
            inboxes[i] = []

    weights, run = train(lu.GoSGD(workers, p), slow=SLOW)
    assert_exact(weights, x)

    exchange = run.transport.exchange
    assert [exchange.weight(0, i) for i in range(workers)] == a
    assert sum(a) < workers  # The remaining push-sum weight is still in the inboxes.
    assert sum(a) + sum(exchange.waiting(i, 0).mass for i in range(workers)) == workers


def test_ad_psgd_matches_reference():
    workers = 3
    x = initial_weights().repeat(workers, 1)
    rngs = make_rngs(workers)
    g = torch.zeros_like(x)
    steps = torch.zeros_like(x[0])
    peer = [0] * workers

    for i, finished, started in simulate_schedule(workers):
        if finished is not None:
            x[[i, peer[i]]] = (x[i] + x[peer[i]]) / 2
            x[i] -= LR * g[i]
            steps -= LR * g[i]
        if started is not None:
            peer[i] = rngs[i].choice(list_peers(workers, i))
            g[i] = gradient(x[i], started)

    weights = train(lu.ADPSGD(workers), slow=SLOW).weights
    assert_exact(weights, x)
    assert_exact(weights.sum(0), workers * initial_weights() + steps)  # Pairwise averaging conserves the sum.


@pytest.mark.sampled
@pytest.mark.parametrize(
    "workers, late, latency", [(2, 0, 0), (4, 0, 0), (3, 1, 0), (4, 2, 0), (4, 5, 7.0), (3, 2, 100.0)]
)
def test_sgp_matches_reference(workers, late, latency):
    """The reference tracks x and w as the paper does, whereas the library stores x / w."""
    x = initial_weights().repeat(workers, 1)
    w = torch.ones(workers, 1, dtype=torch.float64)
    hops = [1, 2][: workers - 1]
    steps = torch.zeros_like(x[0])
    in_flight = None
    merge_delay = min(late, max(1, math.ceil(latency / 3)))  # In steps, which take 3 seconds each.

    def push(push_index):
        nonlocal x, w
        x = x / 2
        w = w / 2
        return [part.roll(hops[push_index % len(hops)], 0) for part in (x, w)]

    for step in range(STEPS):
        if late and step % late == 0:
            in_flight = push(step // late)
        g = torch.stack([gradient(x[i] / w[i], step * workers + i) for i in range(workers)])
        x = x - LR * g
        steps -= LR * g.sum(0)
        if not late:
            in_flight = push(step)
        if in_flight and (not late or step % late == merge_delay - 1 or step == STEPS - 1):
            received_x, received_w = in_flight
            x = x + received_x
            w = w + received_w
            in_flight = None

    weights, run = train(lu.SGP(workers, late), link=lu.Link(latency=latency) if late else None)
    assert_exact(weights, x / w)
    assert [run.mass(i, run.replicas[i].layers[0]) for i in range(workers)] == w.flatten().tolist()
    assert_exact((w * weights).sum(0), workers * initial_weights() + steps)


@pytest.mark.parametrize("trainers, steps", [(1, 3), (2, 5)])
def test_lapsgd_matches_reference(trainers, steps):
    workers = 2
    momentum = 0.5
    slow = {0: 1.0, 1: 1.37}
    x = initial_weights().repeat(workers, 1)
    velocity = torch.zeros(workers * trainers, 7, dtype=torch.float64)
    step_counts = [0] * workers
    last_averaged = 0
    batches = iter(range(STEPS * workers))
    events = []

    def start_batch(trainer, now):
        device = trainer // trainers
        if (batch := next(batches, None)) is not None:
            heapq.heappush(events, (now + 3 * slow[device], trainer, gradient(x[device], batch)))

    for trainer in range(workers * trainers):
        start_batch(trainer, now=0)
    while events:
        now, trainer, g = heapq.heappop(events)
        device = trainer // trainers
        velocity[trainer] = momentum * velocity[trainer] + g
        x[device] -= LR * velocity[trainer]
        step_counts[device] += 1
        start_batch(trainer, now)  # The trainer reads the weights before they are averaged.
        if max(step_counts) >= last_averaged + steps and not any(time == now for time, _, _ in events):
            x = x.mean(0).repeat(workers, 1)
            last_averaged = max(step_counts)

    outcome = train(lu.LAPSGD(workers, trainers, steps), rule=lu.rules.SGD(LR, momentum=momentum), slow=slow)
    assert_exact(outcome.weights, x)


def test_lapsgd_keeps_updates_made_during_all_reduce(monkeypatch):
    steps = torch.zeros(7, dtype=torch.float64)
    step = lu.Run.step

    def recording_step(run, view, grads, *options):
        before = {layer: torch.cat(layer.tensors) for layer in grads}
        step(run, view, grads, *options)
        for layer in grads:
            steps[LAYERS[layer.index]] += torch.cat(layer.tensors) - before[layer]

    monkeypatch.setattr(lu.Run, "step", recording_step)
    weights, run = train(lu.LAPSGD(3, trainers=2, steps=2), link=lu.Link(latency=1.7))
    assert sum(run.collectives.bytes) > 0
    assert_exact(weights.sum(0), 3 * initial_weights() + steps)


def test_lapsgd_on_one_device_is_hogwild():
    samples = 60 * BATCH
    assert torch.equal(train(lu.LAPSGD(1, 3), samples=samples).weights, train(lu.Hogwild(3), samples=samples).weights)


def test_lppsgd_matches_reference():
    """Three trainers on one device own one layer each.

    A layer takes 1/3 s forward and 0.7 s backward. In a partial pass, layers after the trainer's block take half the
    backward time, and layers before it take none.
    """
    seconds = {None: 1 + 3 * 0.7, 0: 1 + 2 * 0.7, 1: 1 + 1.5 * 0.7, 2: 1 + 0.7}
    x = initial_weights()
    v = torch.zeros(3, 7, dtype=torch.float64)
    batches = 40
    events = [(seconds[None], k, gradient(x, k), None) for k in range(3)]  # (end time, trainer, gradient, block)
    for batch in range(3, batches + 3):
        now, k, g, block = heapq.heappop(events)
        active = slice(None) if block is None else LAYERS[block]
        v[k, active] = 0.5 * v[k, active] + g[active]
        x[active] -= LR * v[k, active]
        if batch < batches:
            block = k if block is None and now > 3 * seconds[None] - 0.1 else None
            heapq.heappush(events, (now + seconds[block], k, gradient(x, batch), block))

    method = lu.LPPSGD(1, trainers=3, full_until=6 * BATCH)  # Each trainer starts with three full passes.
    engine = lu.Virtual(forward=1.0, backward=2.1, jitter=0)
    rule = lu.rules.SGD(LR, momentum=0.5)
    weights, run = train(method, samples=batches * BATCH, rule=rule, engine=engine)
    assert_exact(weights[0], x)
    assert run.clock.ended == pytest.approx(now)


def test_lppsgd_with_one_trainer_matches_lapsgd():
    assert torch.equal(train(lu.LPPSGD(2, 1, 4)).weights, train(lu.LAPSGD(2, 1, 4)).weights)


@pytest.mark.parametrize(
    "count, expected", [(1, [(0, 3)]), (2, [(0, 2), (2, 3)]), (4, [(0, 1), (1, 2), (2, 2), (2, 3)])]
)
def test_lppsgd_partition_balances_parameter_counts(count, expected):
    model = nn.Sequential(nn.Linear(7, 4), nn.Linear(4, 8), nn.Linear(8, 4))  # 32, 40 and 36 weights
    assert [(block.start, block.stop) for block in partition_layers(Replica(model), count)] == expected
