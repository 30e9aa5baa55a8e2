"""Tests of closed-form predictions against exact algebra and runs on the virtual clock."""

import itertools
import math
from functools import cache, partial
from statistics import fmean
from typing import NamedTuple

import numpy as np
import pytest
import torch
from scipy.linalg import solve_discrete_lyapunov
from torch import nn

import minilayup as lu
from minilayup import theory
from minilayup.experiments.trials import expect_divergence
from minilayup.gossip import Average
from minilayup.weights.memory import Memory
from minilayup.weights.replica import Replica

LAYERS = 18
BETA = 2.0
X = torch.randn(64, 2, generator=torch.Generator().manual_seed(0))
Y = torch.zeros(64, 2)


def eighteen_layers() -> nn.Module:
    return nn.Sequential(*(nn.PReLU() for _ in range(LAYERS)))  # Cheap layers: virtual time ignores their size.


def one_layer() -> nn.Module:
    return nn.Linear(2, 2)


def three_layers() -> nn.Module:
    return nn.Sequential(*(nn.Linear(2, 2) for _ in range(3)))


def mean_square(module, batch):
    x, y = batch
    return (module(x) - y).square().mean()


def run(method, batches=None, *, model=eighteen_layers, beta=BETA, jitter=0.0, seed=0, **options):
    """Train on the virtual clock, where a forward pass takes 1 second and a backward pass ``beta`` seconds."""
    task = lu.Task(model, (X, Y), (X[:2], Y[:2]), mean_square)
    samples = None if batches is None else 2 * batches
    engine = lu.Virtual(forward=1.0, backward=beta, jitter=jitter, per="layer")
    return lu.train(
        task,
        method,
        samples=samples,
        batch_size=2,
        engine=engine,
        seed=seed,
        evaluate_every=10**6,
        progress=False,
        rule=options.pop("rule", lu.rules.SGD(lr=1e-3)),
        **options,
    )


@pytest.mark.sampled
@pytest.mark.parametrize("slack", [0, 1, 3])
@pytest.mark.parametrize(
    "forward, backward, beta",
    [(1, 1, 2.0), (1, 3, 2.0), (1, 4, 2.0), (2, 1, 2.0), (2, 2, 2.5), (1, 2, 1.0), (2, 5, 1.5)],
)
def test_throughput_is_exact_without_jitter_away_from_critical_load(forward, backward, beta, slack):
    """In the steady state, the slower thread group completes batches at exactly the predicted rate."""
    batches = 80
    result = run(lu.PDASGD(forward, backward, slack), batches, model=one_layer, beta=beta)
    ends = sorted(event.end for event in result.trace.events("write"))
    first = 40
    last = first + 12 * (forward if forward < backward / beta else backward)  # Full rounds of the slower group.
    rate = (last - first) / (ends[last] - ends[first])
    assert rate == pytest.approx(theory.throughput(forward, backward, beta), rel=1e-9)


@pytest.mark.ci_cases("1-2-1")
@pytest.mark.slow
@pytest.mark.parametrize("forward, backward, slack", [(1, 1, 1), (1, 2, 0), (1, 2, 1), (1, 2, 4), (1, 3, 1), (2, 1, 1)])
def test_throughput_is_within_three_percent_with_jitter(forward, backward, slack):
    result = run(lu.PDASGD(forward, backward, slack), 160, jitter=0.1)
    ends = sorted(event.end for event in result.trace.events("write") if event.layer == 0)
    rate = 130 / (ends[150] - ends[20])
    assert rate == pytest.approx(theory.throughput(forward, backward, BETA), rel=0.03)


@pytest.mark.parametrize("workers", [1, 2, 3])
def test_per_thread_decoupling_gains_nothing_over_hogwild(workers):
    result = run(lu.Hogwild(workers), 12 * workers)
    assert result.seconds == pytest.approx(12 * (1 + BETA))
    assert theory.speed_up(1, 2, BETA) == 3 == theory.throughput(1, 2, BETA) * (1 + BETA)


SEEDS = range(5)
LAYOUTS = {
    "hogwild block": lu.Hogwild(3),
    "hogwild layer": lu.Hogwild(3, update="layer"),
    "1:2 block": lu.PDASGD(1, 2, 1, update="block"),
    "1:2 queue 0": lu.PDASGD(1, 2, 0),
    "1:2 queue 1": lu.PDASGD(1, 2, 1),
    "1:2 queue 4": lu.PDASGD(1, 2, 4),
    "1:3": lu.PDASGD(1, 3, 1),
    "1:1": lu.PDASGD(1, 1, 1),
    "2:1": lu.PDASGD(2, 1, 1),
}


# Hogwild's workers start in phase, and jitter alone takes thousands of steps to desynchronize them. Workers with
# slightly different speeds pass through all phases in a few dozen.
OUT_OF_STEP = {1: 1.07, 2: 1.17}


class Staleness(NamedTuple):
    mean: float
    maximum: int


@cache
def staleness(layout: str, seed: int, batches: int = 100) -> Staleness:
    """Measure the staleness of a thread layout, ignoring the first fifth of the run."""
    slow = OUT_OF_STEP if "hogwild" in layout else None
    updates = run(LAYOUTS[layout], batches, jitter=0.1, seed=seed, slow=slow).trace.events("write")
    taus = [event.staleness for event in updates if event.batch >= batches // 5]
    return Staleness(mean=fmean(taus), maximum=max(taus))


@pytest.mark.ci_cases("hogwild layer-*")
@pytest.mark.slow
@pytest.mark.parametrize(
    "layout, mean, largest",
    [("hogwild block", 1.77, 3), ("hogwild layer", 1.06, 3), ("1:3", 1.08, 3), ("1:1", 1.69, 2), ("2:1", 2.69, 3)],
)
def test_staleness_of_each_layout_matches_reference_values(layout, mean, largest):
    measured = [staleness(layout, seed) for seed in SEEDS]
    assert fmean(tau.mean for tau in measured) == pytest.approx(mean, rel=0.1)
    assert max(tau.maximum for tau in measured) <= largest + 1


@pytest.mark.slow
@pytest.mark.parametrize("update", ["block", "layer"])
def test_hogwild_staleness_over_all_phases_is_the_closed_form(update):
    measured = fmean(staleness(f"hogwild {update}", seed).mean for seed in SEEDS)
    assert measured == pytest.approx(theory.hogwild_staleness(3, LAYERS, update), rel=0.06)


def test_hogwild_in_lockstep_has_mean_staleness_one():
    """Without jitter, three workers read the same weights and update them in turn, with staleness 0, 1 and 2.

    The first layer is an exception, because each worker reads it again before the next worker's update.
    """
    trace = run(LAYOUTS["hogwild block"], 30).trace
    assert [trace.mean_staleness(layer) for layer in range(1, LAYERS)] == [1.0] * (LAYERS - 1)


@pytest.mark.ci_cases("1:2 queue 1-*")
@pytest.mark.slow
@pytest.mark.parametrize(
    "layout, low, high",
    [("1:2 block", 1.9, 3.0), ("1:2 queue 0", 0.85, 1.25), ("1:2 queue 1", 1.1, 1.9), ("1:2 queue 4", 1.1, 6.0)],
)
def test_staleness_at_critical_load_is_bounded(layout, low, high):
    """At 1F:2B with beta = 2, staleness depends on the jitter, but the number of views bounds it."""
    method = LAYOUTS[layout]
    for seed in SEEDS:
        mean, largest = staleness(layout, seed)
        assert low <= mean <= high
        assert largest < method.forward + 2 * method.backward + method.slack


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("block, layer", [("hogwild block", "hogwild layer"), ("1:2 block", "1:2 queue 1")])
def test_layer_wise_updates_are_less_stale_for_every_seed(block, layer, seed):
    assert staleness(layer, seed).mean < 0.8 * staleness(block, seed).mean


def test_staleness_grows_with_slack():
    """With one forward and one backward thread, the queue is always full."""
    taus = [run(lu.PDASGD(1, 1, slack), 60, model=three_layers).trace.max_staleness() for slack in (0, 1, 4)]
    assert taus == [1, 2, 5]


def test_time_saved_by_layer_wise_updates_matches_closed_form():
    update_times = {}
    for update in ("layer", "block"):
        events = run(lu.SGD(update=update), 3).trace.events("write")
        update_times[update] = {(event.batch, event.layer): event.end for event in events}
    saved = [update_times["block"][key] - update_times["layer"][key] for key in update_times["block"]]
    assert len(saved) == 3 * LAYERS
    assert fmean(saved) == pytest.approx(BETA * (1 / LAYERS) * (LAYERS - 1) / 2, abs=1e-9)  # 0.9444
    last_layer_first = [saved[key] for key in range(LAYERS)]
    assert max(last_layer_first) == pytest.approx(BETA * (LAYERS - 1) / LAYERS)


@pytest.mark.parametrize("tau", range(11))
def test_delayed_descent_is_stable_only_below_the_threshold(tau):
    threshold = theory.delay_border(tau)
    inside = theory.delayed_descent(0.97 * threshold, tau, 6_000)
    outside = theory.delayed_descent(1.03 * threshold, tau, 6_000)
    assert max(map(abs, inside[-100:])) < 1e-3
    assert max(map(abs, outside[-100:])) > 1e3


def test_stability_threshold_matches_reference_values():
    expected = {0: 2.0, 1: 1.0, 2: 0.6180, 5: 0.2846, 10: 0.1495}
    assert {tau: round(theory.delay_border(tau), 4) for tau in expected} == expected


@pytest.mark.ci_cases("1")
@pytest.mark.slow
@pytest.mark.parametrize("slack", [0, 1, 3])
def test_training_is_stable_only_below_the_threshold(slack):
    """Stashed PD-ASGD with one backward thread is gradient descent with a constant delay."""
    task = lu.tasks.quadratic(eigenvalues=[0.2, 1.0], rows=8)
    steps = 600 + 200 * slack  # Convergence slows down as staleness grows.

    def train_with_rate(a):
        result = lu.train(
            task,
            lu.PDASGD(1, 1, slack, weights="stashed"),
            samples=8 * steps,
            batch_size=8,
            rule=lu.rules.SGD(lr=a),
            engine=lu.Virtual(jitter=0),
            progress=False,
        )
        taus = {event.staleness for event in result.trace.events("write") if event.batch > 50}
        return result.points[-1].score / result.points[0].score, taus

    tau = 1 + slack
    inside, taus = train_with_rate(0.97 * theory.delay_border(tau))
    assert taus == {tau}
    assert inside < 1e-3
    with expect_divergence():
        assert train_with_rate(1.03 * theory.delay_border(tau))[0] > 1e3


@pytest.mark.parametrize("eta, tau", [(0.01, 1), (0.01, 5), (0.01, 20), (0.05, 5), (0.05, 10), (0.1, 5)])
def test_bias_of_stale_gradients_is_within_its_bound(eta, tau):
    generator = torch.Generator().manual_seed(0)
    values = torch.linspace(0.1, 1.0, 20, dtype=torch.float64)
    path = [torch.randn(20, dtype=torch.float64, generator=generator)] * (tau + 1)
    for _ in range(400):
        path.append(path[-1] - eta * values * path[-1 - tau])
    bias = max(float((values * (path[k - tau] - path[k])).norm()) for k in range(tau, len(path)))
    largest = max(float((values * x).norm()) for x in path)
    assert 1.2 < theory.bias_bound(largest, 1.0, eta, tau) / bias < 3.5
    assert theory.bias_bound(1.0, 1.0, 0.1, 10) == math.inf


@pytest.mark.parametrize("workers", [2, 3, 4, 8])
def test_pair_averaging_contracts_variance_as_predicted(workers):
    """Averaged over all pairs, one exchange multiplies the variance between replicas by 1 - 1 / (n - 1)."""
    start = torch.randn(workers, 12, dtype=torch.float64, generator=torch.Generator().manual_seed(workers))

    def variance(x):
        return float((x - x.mean(0)).square().sum())

    ratios = []
    for i, j in itertools.permutations(range(workers), 2):
        replicas = [Replica(nn.Linear(1, 1, bias=False).double(), k) for k in range(workers)]
        for replica, x in zip(replicas, start):
            replica.layers[0].flat = x.clone()
        rule = Average()
        rule.begin(1, workers, Memory())
        sender = replicas[i].layers[0]
        receiver = replicas[j].layers[0]
        rule.settle(i, j, sender, rule.receive(i, j, receiver, rule.send(i, j, sender)))
        ratios.append(variance(torch.stack([replica.layers[0].flat for replica in replicas])) / variance(start))
    assert fmean(ratios) == pytest.approx(theory.pair_contraction(workers), abs=1e-12)


STRAGGLER_METHODS = {
    "sync": partial(lu.SyncSGD, 3),
    "hogwild": partial(lu.Hogwild, 3),
    "layup": partial(lu.LayUp, 3),
    "layup, push-sum": partial(lu.LayUp, 3, exchange="push-sum"),
}


@pytest.mark.sampled
@pytest.mark.parametrize("factor", [2.0, 4.0])
@pytest.mark.parametrize("name", STRAGGLER_METHODS)
def test_throughput_with_a_straggler_matches_theory(name, factor):
    """The prediction is exact on the virtual clock if every worker completes an integer number of batches."""
    seconds = 40 * (1 + BETA) - 0.5  # Avoids a tie with the end of a batch.
    baseline = run(STRAGGLER_METHODS[name](), model=three_layers, seconds=seconds).samples
    slowed = run(STRAGGLER_METHODS[name](), model=three_layers, seconds=seconds, slow={1: factor}).samples
    assert baseline == 2 * 3 * 40
    sync, asynchronous = theory.straggler_speed(3, factor)
    assert slowed / baseline == pytest.approx(sync if name == "sync" else asynchronous, rel=1e-12)


def test_progress_shares_with_a_straggler():
    """Push-sum slows all workers to the harmonic mean of their rates, while symmetric averaging keeps the sum."""
    for exchange in ("average", "push-sum", "push"):
        assert theory.progress_shares([1, 1, 1], exchange) == pytest.approx([1, 1, 1])
    rates = [1, 1, 1, 0.1]
    assert sum(theory.progress_shares(rates, "average")) == pytest.approx(3.1)
    assert theory.progress_shares(rates, "push-sum") == pytest.approx([4 / 13] * 4)


@pytest.mark.parametrize("tau", [0, 1, 2, 5, 20])
def test_delayed_variance_solves_the_lyapunov_equation(tau):
    curvature = 3.0
    noise = 0.5
    limit = theory.delay_border(tau) / curvature
    for eta in (0.05 * limit, 0.5 * limit, 0.95 * limit):
        transition = np.eye(tau + 1, k=-1)  # The state is the last tau + 1 weights.
        transition[0, 0] += 1
        transition[0, tau] -= eta * curvature
        exact = solve_discrete_lyapunov(transition, np.diag([(eta * noise) ** 2] + [0] * tau))[0, 0]
        assert theory.delayed_variance(eta, curvature, noise, tau) == pytest.approx(exact, rel=1e-8)


def test_delayed_variance_is_infinite_from_the_stability_limit_on():
    for tau in range(200):
        limit = theory.delay_border(tau)
        assert theory.delayed_variance(math.nextafter(limit, 0), 1, 1, tau) > 1e6
        assert [theory.delayed_variance(factor * limit, 1, 1, tau) for factor in (1, 1.01, 4, 1e3)] == [math.inf] * 4


def test_sde_variance_is_the_limit_of_small_learning_rates():
    eta = 1e-4
    for tau in (0, 3, 30):
        excess = theory.delayed_variance(eta, 2, 3, tau) / theory.sde_variance(eta, 2, 3) - 1
        assert excess == pytest.approx(2 * eta * (tau + 0.5), rel=0.01)

    # With independent noise of 0.7 on the weight that is read, Var = (1 - a)^2 Var + eta^2 (sigma^2 + h^2 s^2).
    exact = eta**2 * (3**2 + 2**2 * 0.7**2) / (1 - (1 - 2 * eta) ** 2)
    assert theory.sde_variance(eta, 2, 3, stale_noise=0.7) == pytest.approx(exact, rel=2e-4)


def train_noisy_quadratic(method, curvature, eta, batches, every, jitter=0.0):
    """Train 200 coordinates with equal curvature and noise 2, and return the result and the initial weights."""
    task = lu.tasks.quadratic([curvature] * 200, noise=2.0, rows=10_000)
    options = {"progress": False, "trace": False, "score_worker0": False, "engine": lu.Virtual(jitter=jitter)}
    result = lu.train(task, method, samples=batches, batch_size=1, lr=eta, evaluate_every=every, **options)
    return result, task.model().theta.detach()


@pytest.mark.parametrize("tau", [0, 5])
def test_stationary_variance_matches_training(tau):
    method = lu.PDASGD(1, 1, slack=tau - 1, weights="stashed") if tau else lu.SGD()
    result, start = train_noisy_quadratic(method, curvature=0.5, eta=0.3, batches=400, every=10)
    variance = fmean(4 * point.score / len(start) for point in result.points[8:])
    assert variance == pytest.approx(theory.delayed_variance(0.3, 0.5, 2, tau), rel=0.05)


@pytest.mark.parametrize("workers, probability", [(2, 0.3), (2, 1.0), (3, 1.0), (5, 0.2)])
def test_layup_drift_is_the_fixed_point_of_the_covariance(workers, probability):
    identity = np.eye(workers)
    covariance = np.zeros_like(identity)
    pairs = list(itertools.permutations(identity, 2))
    for _ in range(500):
        outcomes = []
        for sender, peer in pairs:
            stepped = covariance + (0.1 * 3) ** 2 * np.outer(sender, sender)
            mixing = identity - np.outer(sender - peer, sender - peer) / 2
            outcomes.append((1 - probability) * stepped + probability * mixing @ stepped @ mixing)
        covariance = np.mean(outcomes, axis=0)
    drift = covariance.diagonal().mean() - covariance.mean()
    assert theory.layup_drift(0.1, 3, workers, probability) == pytest.approx(drift, abs=1e-9)


@pytest.mark.slow
def test_drift_of_layup_matches_training():
    method = lu.LayUp(4, probability=0.5)
    result, start = train_noisy_quadratic(method, curvature=0.0, eta=1e-4, batches=1_200, every=7, jitter=1.0)
    drift = fmean(point.drift for point in result.points[5:-2]) * float(start.square().mean())
    assert drift == pytest.approx(theory.layup_drift(1e-4, 2, 4, 0.5), rel=0.15)


@pytest.mark.parametrize("steps", [1, 4])
def test_drift_of_local_sgd_matches_training(steps):
    """Each evaluation follows one step of all workers, and precedes the averaging."""
    result, start = train_noisy_quadratic(lu.LocalSGD(3, steps), curvature=0.0, eta=1e-4, batches=3 * 41, every=3)
    drift = fmean(point.drift for point in result.points[1:-1]) * float(start.square().mean())
    assert drift == pytest.approx(theory.local_sgd_drift(1e-4, 2, 3, steps), rel=0.05)


def test_drift_without_peers_noise_or_exchanges():
    assert theory.layup_drift(0.1, 1, 1, 0) == theory.local_sgd_drift(0.1, 1, 1, 8) == 0
    assert theory.layup_drift(0.1, 0, 4, 0) == 0
    assert theory.layup_drift(0.1, 1, 4, 0) == math.inf


def simulate_stale_sgd(eta, tau, noise, momentum=0.0, steps=400):
    """Return the norms of the bias, the fresh mini-batch gradient and the full gradient at each step, for alpha = 1."""
    curvatures = np.linspace(0.1, 1, 20)
    path = [np.ones(20)] * (tau + 1)
    velocity = np.zeros(20)
    norms = []
    for xi in noise * np.random.default_rng(0).standard_normal((steps, 20)):
        full = curvatures * path[-1]
        stale = curvatures * path[-1 - tau]
        norms.append(np.linalg.norm([stale - full, full + xi, full], axis=1))
        velocity = momentum * velocity + stale + xi
        path.append(path[-1] - eta * velocity)
    return np.transpose(norms)


def test_bias_bound_needs_the_momentum():
    bias, batch, _ = simulate_stale_sgd(0.01, 5, noise=0, momentum=0.9).max(axis=1)
    assert theory.bias_bound(batch, 1, 0.01, 5) < bias < theory.bias_bound(batch, 1, 0.01, 5, momentum=0.9)
    assert theory.bias_bound(1, 1, 0.05, 5, momentum=0.5) == pytest.approx(1)
    assert theory.bias_bound(1, 1, 0.05, 5, momentum=0.75) == math.inf


def test_bias_bound_needs_the_norm_of_mini_batch_gradients():
    bias, batch, full = simulate_stale_sgd(0.01, 5, noise=5).max(axis=1)
    assert theory.bias_bound(full, 1, 0.01, 5) < bias < theory.bias_bound(batch, 1, 0.01, 5)


@pytest.mark.parametrize("eta, tau, noise", [(0.01, 0, 0), (0.01, 5, 0.1), (0.02, 5, 1), (0.5, 0, 1)])
def test_mean_square_gradient_is_within_the_convergence_bound(eta, tau, noise):
    _, batch, full = simulate_stale_sgd(eta, tau, noise)
    bias = theory.bias_bound(batch.max(), 1, eta, tau)
    bound = theory.convergence_bound(5.5, 1, eta, len(full), variance=20 * noise**2, bias=bias)
    assert 1 < bound / np.mean(full**2) < 5


def test_convergence_bound_is_attained_at_the_largest_learning_rate():
    """With eta = 1 / alpha on a quadratic, every step lands at the minimum, plus eta times the bias and noise."""
    alpha = 4.0
    start = 3.0
    gap = alpha * start**2 / 2
    assert theory.convergence_bound(gap, alpha, 1 / alpha, 10, variance=0) == (alpha * start) ** 2 / 10
    assert theory.convergence_bound(0, alpha, 1 / alpha, 10, variance=5, bias=2) == 2**2 + 5
    assert theory.convergence_bound(gap, alpha, 1.01 / alpha, 10, variance=0) == math.inf
    assert theory.convergence_bound(gap, alpha, 1 / alpha, 10, variance=0, bias=math.inf) == math.inf


VALID_ARGUMENTS = {
    theory.sde_variance: {"eta": 0.1, "curvature": 1, "noise": 1, "stale_noise": 0},
    theory.delayed_variance: {"eta": 0.1, "curvature": 1, "noise": 1, "tau": 2},
    theory.layup_drift: {"eta": 0.1, "noise": 1, "workers": 4, "probability": 0.5},
    theory.local_sgd_drift: {"eta": 0.1, "noise": 1, "workers": 4, "steps": 8},
    theory.bias_bound: {"gradient": 1, "smoothness": 1, "eta": 0.1, "tau": 2.5, "momentum": 0},
    theory.convergence_bound: {"gap": 1, "smoothness": 1, "eta": 0.1, "steps": 9, "variance": 1, "bias": 0},
}
OUT_OF_RANGE = {"curvature": 0, "workers": 0, "steps": 0, "probability": 1.5, "momentum": 1}


@pytest.mark.parametrize("formula", VALID_ARGUMENTS, ids=lambda formula: formula.__name__)
def test_formula_names_its_invalid_argument(formula):
    arguments = VALID_ARGUMENTS[formula]
    assert 0 < formula(**arguments) < math.inf
    for name in arguments:
        for value in (-1, math.nan, "1", OUT_OF_RANGE.get(name)):
            with pytest.raises(lu.ArgumentError, match=f"^{name}="):
                formula(**arguments | {name: value})
