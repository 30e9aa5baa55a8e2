"""Closed-form predictions and bounds to check training runs against.

Notation:
    F, B: Number of forward and backward threads.
    beta: Duration of a backward pass divided by that of a forward pass.
    tau: Staleness, the number of updates that a layer receives between a batch's forward pass and its update.
    eta: Learning rate.
    h: Curvature, an eigenvalue of the Hessian.
    sigma: Standard deviation of each coordinate of a mini-batch gradient.
    alpha: Smoothness constant, the Lipschitz constant of the gradient.

The formulas for variance, drift, bias and convergence are our derivations, not theorems of the papers on PD-ASGD and
LayUp (arXiv 2410.05985), whose text was not available. Lesson 13 derives them. These functions raise `ArgumentError`
for an invalid argument, and return infinity where no finite value exists or can be guaranteed.
"""

import math
from collections.abc import Sequence

from .errors import number, positive_int

__all__ = [
    "throughput",
    "speed_up",
    "hogwild_staleness",
    "straggler_speed",
    "delay_border",
    "delayed_descent",
    "progress_shares",
    "pair_contraction",
    "sde_variance",
    "delayed_variance",
    "layup_drift",
    "local_sgd_drift",
    "bias_bound",
    "convergence_bound",
]


def throughput(forward: int, backward: int, beta: float) -> float:
    """Return the batches that fully parallel forward and backward threads complete in the time of one forward pass.

    The slower thread group is the bottleneck, so the result is ``min(forward, backward / beta)``.

    Args:
        forward: Number of forward threads.
        backward: Number of backward threads.
        beta: Duration of a backward pass divided by that of a forward pass.
    """
    number("beta", beta, 0, open_low=True)
    return min(positive_int("forward", forward), positive_int("backward", backward) / beta)


def speed_up(forward: int, backward: int, beta: float) -> float:
    """Return the speedup of separate forward and backward threads over one thread that runs both passes.

    The arguments are those of `throughput`. The speedup never exceeds the number of threads.
    """
    return (1 + beta) * throughput(forward, backward, beta)


def hogwild_staleness(workers: int, layers: int, update: str = "block") -> float:
    """Return the expected staleness of Hogwild! with equally fast workers, averaged over layers.

    Every other worker updates each layer once per step, so staleness is proportional to the fraction of a step between
    reading a layer and updating it. The formula assumes layers of equal cost, a backward pass twice as long as the
    forward pass, no jitter, and workers at random phases.

    Args:
        workers: Number of threads that share the weights.
        layers: Number of layers.
        update: "block" updates all layers after the backward pass. "layer" updates each once its gradient is ready.
    """
    positive_int("workers", workers)
    layers = positive_int("layers", layers)

    # In units of one forward pass, a step takes 3, and layer k of L, counted from 0, is read at time k / L.
    mean_read_time = (layers - 1) / (2 * layers)
    # The backward pass visits the layers in reverse, and takes twice as long for each.
    mean_update_time = 3 if update == "block" else 3 - 2 * mean_read_time
    return (workers - 1) * (mean_update_time - mean_read_time) / 3


def straggler_speed(workers: int, factor: float) -> tuple[float, float]:
    """Return the fraction of throughput that remains when one worker is ``factor`` times slower.

    This assumes constant speeds and free communication.

    Returns:
        The fraction for synchronous training and the fraction for asynchronous training.
    """
    workers = positive_int("workers", workers)
    factor = number("factor", factor, 1)
    return 1 / factor, (workers - 1 + 1 / factor) / workers


def delay_border(tau: int) -> float:
    """Return the stability threshold of gradient descent on a quadratic when gradients are ``tau`` updates old.

    With ``a`` = learning rate times curvature, ``theta_{t+1} = theta_t - a theta_{t-tau}`` is stable if and only if
    ``0 < a < 2 sin(pi / (2 (2 tau + 1)))``.
    """
    return 2 * math.sin(math.pi / (2 * (2 * positive_int("tau", tau, at_least=0) + 1)))


def delayed_descent(a: float, tau: int, steps: int, start: float = 1.0) -> list[float]:
    """Simulate gradient descent with stale gradients on a quadratic: ``theta_{t+1} = theta_t - a theta_{t-tau}``.

    Args:
        a: Learning rate times curvature.
        tau: Constant staleness, in updates.
        steps: Number of updates.
        start: Value of theta at and before step 0.

    Returns:
        The ``steps + 1`` values of theta.
    """
    path = [start] * (positive_int("tau", tau, at_least=0) + 1)
    for _ in range(steps):
        path.append(path[-1] - a * path[-1 - tau])
    return path[tau:]


def progress_shares(rates: Sequence[float], exchange: str) -> list[float]:
    """Return each worker's contribution to the progress of the averaged model under gossip.

    Worker i of n contributes ``n * p_i * rate_i``, where ``p_i`` is its weight in the average that the exchange rule
    conserves. Workers at full speed contribute 1 each, and the sum is the total rate of progress.

    Args:
        rates: Each worker's throughput relative to a worker at full speed.
        exchange: "average" (p = 1/n), "push-sum" (p proportional to 1/rate) or "push" (p proportional to rate).
    """
    weights_by_rule = {"average": [1.0] * len(rates), "push-sum": [1 / rate for rate in rates], "push": list(rates)}
    weights = weights_by_rule[exchange]
    return [len(rates) * weight / sum(weights) * rate for weight, rate in zip(weights, rates)]


def pair_contraction(workers: int) -> float:
    """Return the expected fraction of the variance between replicas that remains after a random pair is averaged."""
    return 1 - 1 / (positive_int("workers", workers, at_least=2) - 1)


def sde_variance(eta: float, curvature: float, noise: float, stale_noise: float = 0.0) -> float:
    """Return the stationary variance of a weight on a quadratic loss, according to the drift-diffusion (SDE) model.

    The model treats the difference between the stale and the current weight as independent noise with standard
    deviation s. The variance is then ``eta (sigma^2 + h^2 s^2) / (2 h)``. This is our instance of the model in arXiv
    2410.05985, version 1, not a formula from that paper.

    It approximates SGD with staleness tau only if ``eta h (tau + 1/2)`` is much smaller than 1, and it remains finite
    where SGD diverges. `delayed_variance` is exact.

    Args:
        eta: Learning rate.
        curvature: Second derivative of the loss, h.
        noise: Standard deviation of the mini-batch gradient, sigma.
        stale_noise: The standard deviation s. For staleness tau, it is about ``eta sigma sqrt(tau)``.
    """
    eta = number("eta", eta, 0, open_low=True)
    curvature = number("curvature", curvature, 0, open_low=True)
    noise = number("noise", noise, 0)
    stale_noise = number("stale_noise", stale_noise, 0)
    return eta * (noise**2 + (curvature * stale_noise) ** 2) / (2 * curvature)


def delayed_variance(eta: float, curvature: float, noise: float, tau: int) -> float:
    """Return the exact stationary variance of a weight under SGD with constant staleness on a quadratic loss.

    With ``a = eta h``, ``phi = arcsin(a / 2)`` and ``psi = (2 tau + 1) phi``, our derivation gives::

        eta^2 sigma^2 (1 + sin psi) / (2 a cos phi cos psi)

    It assumes no momentum, and gradient noise that is independent of the weight and of earlier noise. The expected
    loss exceeds the minimum by ``h / 2`` times the variance.

    Args:
        eta: Learning rate.
        curvature: Second derivative of the loss, h.
        noise: Standard deviation of the mini-batch gradient, sigma.
        tau: Constant staleness, in updates.

    Returns:
        The variance, or infinity if ``a`` reaches the stability limit `delay_border`.
    """
    eta = number("eta", eta, 0, open_low=True)
    curvature = number("curvature", curvature, 0, open_low=True)
    noise = number("noise", noise, 0)
    tau = positive_int("tau", tau, at_least=0)

    a = eta * curvature
    if a >= delay_border(tau):
        return math.inf
    phi = math.asin(a / 2)
    psi = (2 * tau + 1) * phi
    if psi >= math.pi / 2:  # Possible through rounding, just below the limit.
        return math.inf
    return eta * noise**2 * (1 + math.sin(psi)) / (2 * curvature * math.cos(phi) * math.cos(psi))


def layup_drift(eta: float, noise: float, workers: int, probability: float) -> float:
    """Return the stationary mean squared distance of LayUp's replicas from their mean, per coordinate.

    Our derivation gives ``eta^2 sigma^2 (1 - 1/n) ((1 - 1/n) / p - 1/2)``. It assumes a flat loss, IID data, no
    momentum, workers that step in random order, and instant pairwise averaging with a uniformly drawn peer.

    `Point.drift` is this quantity summed over coordinates and divided by the squared norm of the averaged model.

    Args:
        eta: Learning rate.
        noise: Standard deviation of each coordinate of a mini-batch gradient, sigma.
        workers: Number of replicas, n.
        probability: Probability p that an update is followed by an exchange.

    Returns:
        The squared distance, or infinity if noisy replicas never exchange.
    """
    step_variance = (number("eta", eta, 0) * number("noise", noise, 0)) ** 2
    others = 1 - 1 / positive_int("workers", workers)
    probability = number("probability", probability, 0, 1)

    if step_variance == 0 or others == 0:
        return 0.0
    if probability == 0:
        return math.inf
    return step_variance * others * (others / probability - 0.5)


def local_sgd_drift(eta: float, noise: float, workers: int, steps: int) -> float:
    """Return the mean squared distance of local SGD's replicas from their mean, per coordinate, over one round.

    Our derivation gives ``eta^2 sigma^2 (1 - 1/n) (H + 1) / 2``. It assumes a flat loss, IID data and no momentum. The
    distance is measured after each of the H steps, and before the averaging that follows the last one. Measuring
    after the averaging would replace ``H + 1`` with ``H - 1``.

    Args:
        eta: Learning rate.
        noise: Standard deviation of each coordinate of a mini-batch gradient, sigma.
        workers: Number of replicas, n.
        steps: Local steps per round, H.
    """
    step_variance = (number("eta", eta, 0) * number("noise", noise, 0)) ** 2
    others = 1 - 1 / positive_int("workers", workers)
    return step_variance * others * (positive_int("steps", steps) + 1) / 2


def bias_bound(gradient: float, smoothness: float, eta: float, tau: int, momentum: float = 0.0) -> float:
    """Return an upper bound on the distance between a stale gradient and the same batch's gradient at the new weights.

    The bound is ``G kappa / (1 - kappa)`` with ``kappa = alpha eta tau / (1 - momentum)``. Without momentum, it has the
    form published in arXiv 2410.05985, version 3. The meaning of the symbols, the conditions and the derivation are
    ours. It holds for SGD on shared weights, without weight decay or gossip.

    Args:
        gradient: Bound G on the norm of every *mini-batch* gradient at the current weights. The norm of the full
            gradient is too small, because noise also moves the weights.
        smoothness: Lipschitz constant of every mini-batch gradient, alpha.
        eta: Learning rate.
        tau: Maximum staleness, in updates.
        momentum: Momentum coefficient, below 1.

    Returns:
        The bound, or infinity if ``kappa >= 1``. That is common for neural networks, and does not imply divergence.
    """
    gradient = number("gradient", gradient, 0)
    effective_rate = number("eta", eta, 0) / (1 - number("momentum", momentum, 0, 1, open_high=True))
    kappa = number("smoothness", smoothness, 0) * effective_rate * number("tau", tau, 0)
    return gradient * kappa / (1 - kappa) if kappa < 1 else math.inf


def convergence_bound(
    gap: float, smoothness: float, eta: float, steps: int, variance: float, bias: float = 0.0
) -> float:
    """Return an upper bound on the expected squared norm of the full gradient, averaged over the steps of biased SGD.

    The bound is ``2 gap / (eta T) + B^2 + alpha eta variance``. It is our derivation by the standard argument for
    biased SGD, not the papers' theorem. It needs a constant learning rate and no momentum, but not a convex loss.

    Args:
        gap: Initial loss minus the smallest possible loss.
        smoothness: Lipschitz constant of the full gradient, alpha.
        eta: Learning rate.
        steps: Number of updates, T.
        variance: Bound on the variance of the applied gradient, summed over all coordinates.
        bias: Bound B on the norm of the expected applied gradient minus the full gradient, such as `bias_bound`.

    Returns:
        The bound, or infinity if ``eta > 1 / alpha`` or ``bias`` is infinite.
    """
    gap = number("gap", gap, 0)
    smoothness = number("smoothness", smoothness, 0)
    eta = number("eta", eta, 0, open_low=True)
    steps = positive_int("steps", steps)
    variance = number("variance", variance, 0)
    if bias != math.inf:
        bias = number("bias", bias, 0)

    if smoothness * eta > 1:
        return math.inf
    return 2 * gap / (eta * steps) + bias**2 + smoothness * eta * variance
