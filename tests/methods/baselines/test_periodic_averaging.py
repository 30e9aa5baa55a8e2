"""Baselines whose workers meet after so many steps, each against a few lines that compute its update anew."""

import pytest
import torch
from quadratic import BATCH, LR, STEPS, assert_exact, gradient, start, task, trained
from torch import nn

import minilayup as lu


# -- local SGD ---------------------------------------------------------------------------------------------------------
def local_steps(x, step):
    """Each worker's next local step, in place; x: [worker, weights]."""
    for i in range(len(x)):
        x[i] -= LR * gradient(x[i], step * len(x) + i)


@pytest.mark.parametrize("workers, steps, post_local", [(2, 6, 0), (4, 5, 0), (3, 4, 7 * 3 * BATCH)])
def test_local_sgd(workers, steps, post_local):
    x, since = start().repeat(workers, 1), 0
    for step in range(STEPS):
        local_steps(x, step)
        since += 1
        if since == steps or step < post_local / workers / BATCH or step == STEPS - 1:
            x, since = x.mean(0).repeat(workers, 1), 0
    assert_exact(trained(lu.LocalSGD(workers, steps, post_local))[0], x)


def test_local_sgd_that_averages_after_each_step_is_synchronous_sgd():
    rule = lu.rules.SGD(LR, momentum=0.9, weight_decay=0.1, nesterov=True)
    assert_exact(trained(lu.LocalSGD(3, steps=1), rule=rule)[0], trained(lu.SyncSGD(3), rule=rule)[0])


# -- local SGD with an outer step --------------------------------------------------------------------------------------
def outer_steps(workers, steps, outer):
    """Local steps; after each round all go on from ``outer(where it began, the mean of where it ended)``."""
    x = start().repeat(workers, 1)
    begun = x[0].clone()
    for step in range(STEPS):
        local_steps(x, step)
        if (step + 1) % steps == 0 or step == STEPS - 1:
            begun = outer(begun, x.mean(0))
            x = begun.repeat(workers, 1)
    return x


@pytest.mark.parametrize("workers, steps, alpha, beta", [(2, 5, 1.0, 0.5), (4, 3, 0.8, 0.2)])
def test_slowmo(workers, steps, alpha, beta):
    u = torch.zeros(7, dtype=torch.float64)

    def slow_momentum(x, mean):
        u[:] = beta * u + (x - mean) / LR
        return x - alpha * LR * u

    assert_exact(trained(lu.SlowMo(workers, steps, alpha, beta))[0], outer_steps(workers, steps, slow_momentum))


@pytest.mark.parametrize("workers, steps", [(2, 5), (3, 4)])
def test_diloco(workers, steps):
    theta = nn.Parameter(start())
    outer = torch.optim.SGD([theta], lr=0.7, momentum=0.9, nesterov=True)

    def nesterov(x, mean):
        theta.grad = x - mean
        outer.step()
        return theta.detach().clone()

    assert_exact(trained(lu.DiLoCo(workers, steps))[0], outer_steps(workers, steps, nesterov))


@pytest.mark.parametrize("workers, steps, fragments, delay, alpha", [(2, 8, 2, 3, 0.0), (3, 6, 3, 1, 0.25)])
def test_streaming_diloco(workers, steps, fragments, delay, alpha):
    parts = [slice(0, 2), slice(2, 6), slice(6, 7)]  # the layers
    x, theta, turn = start().repeat(workers, 1), start(), steps // fragments
    v = torch.zeros_like(theta)
    for step in range(STEPS):
        local_steps(x, step)
        own = [part for layer, part in enumerate(parts) if layer % fragments == step // turn % fragments]
        last = step % turn == turn - 1 or step == STEPS - 1
        if step % turn == turn - 1 - delay:
            delta = (theta - x).mean(0)
        if last:
            for part in own:
                v[part] = 0.9 * v[part] + delta[part]
                theta[part] -= 0.7 * (delta[part] + 0.9 * v[part])
                x[:, part] = (1 - alpha) * theta[part] + alpha * x[:, part]
    method = lu.StreamingDiLoCo(workers, steps, fragments, delay, alpha)
    assert_exact(trained(method)[0], x)


def test_streaming_diloco_of_one_fragment_without_delay_is_diloco():
    assert_exact(trained(lu.StreamingDiLoCo(3, 6, fragments=1, delay=0))[0], trained(lu.DiLoCo(3, 6))[0])


@pytest.mark.parametrize(
    "method, waits",
    [
        (lu.LocalSGD(2, steps=5), 4 * 5),
        (lu.StreamingDiLoCo(2, steps=5, fragments=1, delay=1), 4 * 2),
        (lu.StreamingDiLoCo(2, steps=5, fragments=1, delay=2), 0),
        (lu.CO2(2, steps=5), 5),
    ],
    ids=str,
)
def test_what_is_on_its_way_takes_no_time_where_it_is_soon_enough(method, waits):
    """20 steps of 3 s in 4 rounds, after each an all-reduce of 5 s; CO2 waits for the last one."""
    options = dict(samples=20 * 2 * BATCH, batch_size=BATCH, engine=lu.Virtual(jitter=0), progress=False)
    assert lu.train(task(), method, link=lu.Link(latency=2.5), **options).seconds == pytest.approx(60 + waits)


@pytest.mark.parametrize("workers, steps, beta, gap, phi", [(2, 4, 0.0, 1.0, None), (3, 3, 0.5, 1.5, 0.2)])
def test_co2(workers, steps, beta, gap, phi):
    x, m = [start(), start()], torch.zeros(7, dtype=torch.float64)  # where each round begins; after the first: again
    y = []  # the mean of where each has ended
    for first in range(0, STEPS, steps):
        own = x[-1].repeat(workers, 1)
        for step in range(first, min(first + steps, STEPS)):
            local_steps(own, step)
        y.append(own.mean(0))
        there = [len(y) - 2] if first + steps < STEPS else [len(y) - 2, len(y) - 1]  # rounds whose mean is used now
        for r in there if len(y) > 1 else []:
            m = beta * m + (x[r] - y[r]) / gap
            m = m if phi is None else m.clamp(-phi, phi)
            x.append(x[-1] - 0.9 * m)
    found, _ = trained(lu.CO2(workers, steps, 0.9, beta, gap, phi))
    assert_exact(found, x[-1].repeat(workers, 1))


def test_co2_of_one_round_is_local_sgd():
    assert_exact(trained(lu.CO2(3, STEPS, phi=None))[0], trained(lu.LocalSGD(3, STEPS))[0])


@pytest.mark.parametrize("gap, left", [(1.0, 1.0), (2.0, 0.01)])
def test_co2_goes_in_circles_where_rounds_reach_the_bottom(gap, left):
    """On a bowl of curvature 1, 60 steps of 0.3 reach the bottom; then x_(t+1) = x_t - x_(t-1) / gap."""
    bowl, method = lu.tasks.quadratic([1.0]), lu.CO2(2, 60, gap=gap, phi=None)
    options = dict(batch_size=1, rule=lu.rules.SGD(0.3), engine="virtual", evaluate_every=120, progress=False)
    losses = [point.score for point in lu.train(bowl, method, samples=120 * 24, **options).points]
    assert losses[-1] / losses[0] == pytest.approx(left, abs=0.02)


@pytest.mark.parametrize(
    "method", [lu.SlowMo(3, 4, alpha=1.0, beta=0.0), lu.DiLoCo(3, 4, outer_lr=1.0, outer_momentum=0.0)], ids=str
)
def test_an_outer_step_to_the_mean_is_local_sgd(method):
    ending = dict(schedule=lu.rules.Cosine(10 * 3 * BATCH))  # the rate is 0 after half of the run
    assert_exact(trained(method, **ending)[0], trained(lu.LocalSGD(3, 4), **ending)[0])
