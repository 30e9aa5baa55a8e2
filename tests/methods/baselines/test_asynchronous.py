"""Baselines whose workers go at their own pace, each against a few lines that compute its update anew."""

import heapq
import math
import random

import pytest
import torch
from quadratic import BATCH, LR, SEED, STEPS, assert_exact, gradient, start, trained
from torch import nn

import minilayup as lu
from minilayup.methods.baselines.lppsgd import blocks
from minilayup.replica import Replica

SLOW = {0: 1.0, 1: 1.3, 2: 1.7}  # no two events at the same time, so that their order is plain


# -- gossip ------------------------------------------------------------------------------------------------------------
def ends_and_beginnings(workers):
    """What happens when all go at their own pace, in order: (worker, batch that it ends, batch that it begins)."""
    yield from ((i, None, i) for i in range(workers))
    events, taken = [(3 * SLOW[i], i, i) for i in range(workers)], workers
    while events:
        now, i, ended = heapq.heappop(events)
        if taken < STEPS * workers:
            heapq.heappush(events, (now + 3 * SLOW[i], i, taken))
            yield i, ended, taken
            taken += 1
        else:
            yield i, ended, None


def sources(workers):
    """Where each worker draws its peers."""
    return [random.Random(f"worker {i} of seed {SEED}") for i in range(workers)]


def others(workers, i):
    return [j for j in range(workers) if j != i]


def test_gosgd():
    workers, p = 3, 0.6
    x, draw = start().repeat(workers, 1), sources(workers)
    a, queue = [1.0] * workers, [[] for _ in range(workers)]
    for i, ended, begun in ends_and_beginnings(workers):
        if ended is not None:
            x[i] -= LR * gradient(x[i], ended)
            if draw[i].random() < p:
                a[i] /= 2
                queue[draw[i].choice(others(workers, i))].append((x[i].clone(), a[i]))
        if begun is not None:
            for x_s, a_s in queue[i]:
                x[i] = (a[i] * x[i] + a_s * x_s) / (a[i] + a_s)
                a[i] += a_s
            queue[i] = []
    found, run = trained(lu.GoSGD(workers, p), slow=SLOW)
    assert_exact(found, x)
    rule = run.transport.exchange
    assert [rule.weight(0, i) for i in range(workers)] == a and sum(a) < workers  # the rest waits
    assert sum(a) + sum(rule.waiting(i, 0).mass for i in range(workers)) == workers


def test_ad_psgd():
    workers = 3
    x, draw = start().repeat(workers, 1), sources(workers)
    g, steps, peer = torch.zeros_like(x), torch.zeros_like(x[0]), [0] * workers
    for i, ended, begun in ends_and_beginnings(workers):
        if ended is not None:
            x[[i, peer[i]]] = (x[i] + x[peer[i]]) / 2
            x[i] -= LR * g[i]
            steps -= LR * g[i]
        if begun is not None:
            peer[i] = draw[i].choice(others(workers, i))
            g[i] = gradient(x[i], begun)
    found, _ = trained(lu.ADPSGD(workers), slow=SLOW)
    assert_exact(found, x)
    assert_exact(found.sum(0), workers * start() + steps)  # what the averages keep


@pytest.mark.parametrize(
    "workers, late, latency", [(2, 0, 0), (4, 0, 0), (3, 1, 0), (4, 2, 0), (4, 5, 7.0), (3, 2, 100.0)]
)
def test_sgp(workers, late, latency):
    """With x and w, as the paper has it; ours stores x / w."""
    x, w, hops = start().repeat(workers, 1), torch.ones(workers, 1, dtype=torch.float64), [1, 2][: workers - 1]
    steps, on_its_way = torch.zeros_like(x[0]), None
    takes = min(late, max(1, math.ceil(latency / 3)))  # steps, of 3 s each, until a message is merged

    def push(turn):
        nonlocal x, w
        x, w = x / 2, w / 2
        return [part.roll(hops[turn % len(hops)], 0) for part in (x, w)]

    for step in range(STEPS):
        if late and step % late == 0:
            on_its_way = push(step // late)
        g = torch.stack([gradient(x[i] / w[i], step * workers + i) for i in range(workers)])
        x = x - LR * g
        steps -= LR * g.sum(0)
        if not late:
            on_its_way = push(step)
        if on_its_way and (not late or step % late == takes - 1 or step == STEPS - 1):
            x, w, on_its_way = x + on_its_way[0], w + on_its_way[1], None
    found, run = trained(lu.SGP(workers, late), link=lu.Link(latency=latency) if late else None)
    assert_exact(found, x / w)
    assert [run.mass(i, run.replicas[i].layers[0]) for i in range(workers)] == w.flatten().tolist()
    assert_exact((w * found).sum(0), workers * start() + steps)


# -- shared replicas with a mean -------------------------------------------------------------------------------------
@pytest.mark.parametrize("trainers, steps", [(1, 3), (2, 5)])
def test_lapsgd(trainers, steps):
    workers, mu, slow = 2, 0.5, [1.0, 1.37]
    x, made, averaged = start().repeat(workers, 1), [0] * workers, 0
    trainer = [dict(device=k // trainers, v=torch.zeros(7)) for k in range(workers * trainers)]
    events, taken = [], 0

    def begin(k, now):
        nonlocal taken
        if taken < STEPS * workers:
            trainer[k]["g"] = gradient(x[trainer[k]["device"]], taken)
            heapq.heappush(events, (now + 3 * slow[trainer[k]["device"]], k))
            taken += 1

    for k in range(len(trainer)):
        begin(k, 0)
    while events:
        now, k = heapq.heappop(events)
        one = trainer[k]
        one["v"] = mu * one["v"] + one["g"]
        x[one["device"]] -= LR * one["v"]
        made[one["device"]] += 1
        begin(k, now)  # before the mean is taken
        if max(made) >= averaged + steps and not any(at == now for at, _ in events):
            x, averaged = x.mean(0).repeat(workers, 1), max(made)
    rule, slowed = lu.rules.SGD(LR, momentum=mu), {1: slow[1]}
    assert_exact(trained(lu.LAPSGD(workers, trainers, steps), rule=rule, slow=slowed)[0], x)


def test_no_step_is_lost_while_the_mean_is_on_its_way(monkeypatch):
    steps, write = torch.zeros(7, dtype=torch.float64), lu.Run.write

    def observed(run, view, layer, grads, *options):
        before = torch.cat([t.clone() for t in layer.tensors])
        write(run, view, layer, grads, *options)
        own = slice(*[(0, 2), (2, 6), (6, 7)][layer.index])
        steps[own] += torch.cat(layer.tensors) - before

    monkeypatch.setattr(lu.Run, "write", observed)
    found, run = trained(lu.LAPSGD(3, trainers=2, steps=2), link=lu.Link(latency=1.7))
    assert sum(run.meeting.bytes) > 0
    assert_exact(found.sum(0), 3 * start() + steps)


def test_lapsgd_on_one_device_is_hogwild():
    samples = 60 * BATCH
    assert torch.equal(trained(lu.LAPSGD(1, 3), samples=samples)[0], trained(lu.Hogwild(3), samples=samples)[0])


def test_lppsgd():
    """One device, three trainers with a layer each.  All passes of a layer take 1/3 s forward and 0.7 s back; through a
    layer above one's block it takes half, below there is nothing to do."""
    parts = {0: slice(0, 2), 1: slice(2, 6), 2: slice(6, 7), None: slice(0, 7)}
    seconds = {None: 1 + 3 * 0.7, 0: 1 + 2 * 0.7, 1: 1 + 1.5 * 0.7, 2: 1 + 0.7}
    x, v, batches = start(), torch.zeros(3, 7, dtype=torch.float64), 40
    events = [(seconds[None], k, gradient(x, k), None) for k in range(3)]  # when who ends, its gradient, its block
    for batch in range(3, batches + 3):
        now, k, g, block = heapq.heappop(events)
        own = parts[block]
        v[k, own] = 0.5 * v[k, own] + g[own]
        x[own] -= LR * v[k, own]
        if batch < batches:
            block = k if block is None and now > 3 * seconds[None] - 0.1 else None
            heapq.heappush(events, (now + seconds[block], k, gradient(x, batch), block))
    method = lu.LPPSGD(1, trainers=3, full_until=6 * BATCH)  # the first three batches of each
    engine, rule = lu.Virtual(forward=1.0, backward=2.1, jitter=0), lu.rules.SGD(LR, momentum=0.5)
    found, run = trained(method, samples=batches * BATCH, rule=rule, engine=engine)
    assert_exact(found[0], x)
    assert run.clock.ended == pytest.approx(now)


def test_lppsgd_with_one_trainer_has_one_block():
    assert torch.equal(trained(lu.LPPSGD(2, 1, 4))[0], trained(lu.LAPSGD(2, 1, 4))[0])


@pytest.mark.parametrize("count, wanted", [(1, [(0, 3)]), (2, [(0, 2), (2, 3)]), (4, [(0, 1), (1, 2), (2, 2), (2, 3)])])
def test_blocks_are_of_about_equal_size(count, wanted):
    model = nn.Sequential(nn.Linear(7, 4), nn.Linear(4, 8), nn.Linear(8, 4))  # 32, 40 and 36 weights
    assert [(block.start, block.stop) for block in blocks(Replica(model), count)] == wanted
