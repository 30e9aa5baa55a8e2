"""Baselines that average periodically, each compared with a short reference implementation."""

import pytest
import torch
from quadratic import BATCH, LAYERS, LR, STEPS, assert_exact, gradient, initial_weights, make_task, train
from torch import nn

import minilayup as lu


def apply_local_step(x, step):
    """Apply one local SGD step per worker, in place, to ``x`` of shape [workers, weights]."""
    for i in range(len(x)):
        x[i] -= LR * gradient(x[i], step * len(x) + i)


@pytest.mark.parametrize("workers, steps, post_local", [(2, 6, 0), (4, 5, 0), (3, 4, 7 * 3 * BATCH)])
def test_local_sgd_matches_reference(workers, steps, post_local):
    x = initial_weights().repeat(workers, 1)
    round_steps = 0
    for step in range(STEPS):
        apply_local_step(x, step)
        round_steps += 1
        if round_steps == steps or step < post_local / workers / BATCH or step == STEPS - 1:
            x = x.mean(0).repeat(workers, 1)
            round_steps = 0
    assert_exact(train(lu.LocalSGD(workers, steps, post_local)).weights, x)


def test_local_sgd_that_averages_after_each_step_is_synchronous_sgd():
    rule = lu.rules.SGD(LR, momentum=0.9, weight_decay=0.1, nesterov=True)
    assert_exact(train(lu.LocalSGD(3, steps=1), rule=rule).weights, train(lu.SyncSGD(3), rule=rule).weights)


def run_outer_loop(workers, steps, outer):
    """Run local SGD in which each round starts from ``outer(previous start, mean of the workers' weights)``."""
    x = initial_weights().repeat(workers, 1)
    round_start = x[0].clone()
    for step in range(STEPS):
        apply_local_step(x, step)
        if (step + 1) % steps == 0 or step == STEPS - 1:
            round_start = outer(round_start, x.mean(0))
            x = round_start.repeat(workers, 1)
    return x


@pytest.mark.parametrize("workers, steps, alpha, beta", [(2, 5, 1.0, 0.5), (4, 3, 0.8, 0.2)])
def test_slowmo_matches_reference(workers, steps, alpha, beta):
    u = torch.zeros(7, dtype=torch.float64)

    def slow_momentum(x, mean):
        u[:] = beta * u + (x - mean) / LR
        return x - alpha * LR * u

    assert_exact(train(lu.SlowMo(workers, steps, alpha, beta)).weights, run_outer_loop(workers, steps, slow_momentum))


@pytest.mark.parametrize("workers, steps", [(2, 5), (3, 4)])
def test_diloco_matches_torch_nesterov_outer_optimizer(workers, steps):
    theta = nn.Parameter(initial_weights())
    outer = torch.optim.SGD([theta], lr=0.7, momentum=0.9, nesterov=True)

    def nesterov(x, mean):
        theta.grad = x - mean
        outer.step()
        return theta.detach().clone()

    assert_exact(train(lu.DiLoCo(workers, steps)).weights, run_outer_loop(workers, steps, nesterov))


@pytest.mark.parametrize("workers, steps, fragments, delay, alpha", [(2, 8, 2, 3, 0.0), (3, 6, 3, 1, 0.25)])
def test_streaming_diloco_matches_reference(workers, steps, fragments, delay, alpha):
    x = initial_weights().repeat(workers, 1)
    theta = initial_weights()
    interval = steps // fragments
    v = torch.zeros_like(theta)
    for step in range(STEPS):
        apply_local_step(x, step)
        fragment = [part for layer, part in enumerate(LAYERS) if layer % fragments == step // interval % fragments]
        ends_interval = step % interval == interval - 1 or step == STEPS - 1
        if step % interval == interval - 1 - delay:
            delta = (theta - x).mean(0)
        if ends_interval:
            for part in fragment:
                v[part] = 0.9 * v[part] + delta[part]
                theta[part] -= 0.7 * (delta[part] + 0.9 * v[part])
                x[:, part] = (1 - alpha) * theta[part] + alpha * x[:, part]
    method = lu.StreamingDiLoCo(workers, steps, fragments, delay, alpha)
    assert_exact(train(method).weights, x)


def test_streaming_diloco_with_one_fragment_and_no_delay_matches_diloco():
    assert_exact(train(lu.StreamingDiLoCo(3, 6, fragments=1, delay=0)).weights, train(lu.DiLoCo(3, 6)).weights)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "method, idle_seconds",
    [
        (lu.LocalSGD(2, steps=5), 4 * 5),
        (lu.StreamingDiLoCo(2, steps=5, fragments=1, delay=1), 4 * 2),
        (lu.StreamingDiLoCo(2, steps=5, fragments=1, delay=2), 0),
        (lu.CO2(2, steps=5), 5),
    ],
    ids=str,
)
def test_overlap_hides_all_reduce_latency(method, idle_seconds):
    """Each of 4 rounds has five 3-second steps and a 5-second all-reduce. CO2 waits only for the last all-reduce."""
    options = dict(samples=20 * 2 * BATCH, batch_size=BATCH, engine=lu.Virtual(jitter=0), progress=False)
    assert lu.train(make_task(), method, link=lu.Link(latency=2.5), **options).seconds == pytest.approx(
        60 + idle_seconds
    )


@pytest.mark.parametrize("workers, steps, beta, gap, phi", [(2, 4, 0.0, 1.0, None), (3, 3, 0.5, 1.5, 0.2)])
def test_co2_matches_reference(workers, steps, beta, gap, phi):
    starts = [
        initial_weights(),
        initial_weights(),
    ]  # Round 1 also starts from the initial weights, because no mean has arrived yet.
    means = []
    m = torch.zeros(7, dtype=torch.float64)

    def apply_round(index):
        m[:] = beta * m + (starts[index] - means[index]) / gap
        if phi is not None:
            m.clamp_(-phi, phi)
        starts.append(starts[-1] - 0.9 * m)

    for index, first_step in enumerate(range(0, STEPS, steps)):
        x = starts[-1].repeat(workers, 1)
        for step in range(first_step, min(first_step + steps, STEPS)):
            apply_local_step(x, step)
        means.append(x.mean(0))
        if index > 0:
            apply_round(index - 1)
    apply_round(len(means) - 1)

    method = lu.CO2(workers, steps, alpha=0.9, beta=beta, gap=gap, phi=phi)
    assert_exact(train(method).weights, starts[-1].repeat(workers, 1))


def test_co2_with_one_round_matches_local_sgd():
    assert_exact(train(lu.CO2(3, STEPS, phi=None)).weights, train(lu.LocalSGD(3, STEPS)).weights)


@pytest.mark.ci_cases("1.0-1.0")
@pytest.mark.slow
@pytest.mark.parametrize("gap, loss_ratio", [(1.0, 1.0), (2.0, 0.01)])
def test_co2_oscillates_without_staleness_penalty(gap, loss_ratio):
    """At curvature 1, 60 steps with learning rate 0.3 reach the minimum, so x_(t+1) = x_t - x_(t-1) / gap."""
    task = lu.tasks.quadratic([1.0])
    method = lu.CO2(2, 60, gap=gap, phi=None)
    options = dict(batch_size=1, rule=lu.rules.SGD(0.3), engine="virtual", evaluate_every=120, progress=False)
    losses = [point.score for point in lu.train(task, method, samples=120 * 24, **options).points]
    assert losses[-1] / losses[0] == pytest.approx(loss_ratio, abs=0.02)


@pytest.mark.parametrize(
    "method", [lu.SlowMo(3, 4, alpha=1.0, beta=0.0), lu.DiLoCo(3, 4, outer_lr=1.0, outer_momentum=0.0)], ids=str
)
def test_unit_outer_step_without_momentum_matches_local_sgd(method):
    schedule = lu.rules.Cosine(10 * 3 * BATCH)  # The learning rate is 0 for the second half of the run.
    with pytest.warns(UserWarning, match="The schedule keeps"):
        assert_exact(train(method, schedule=schedule).weights, train(lu.LocalSGD(3, 4), schedule=schedule).weights)
