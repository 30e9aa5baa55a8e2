"""Closed-form predictions and bounds to check training runs against.

Notation:
    F, B: Number of forward and backward threads.
    beta: Duration of a backward pass divided by that of a forward pass.
    tau: Staleness, the number of updates that a layer receives between a batch's forward pass and its update.
    eta: Learning rate.
    lambda: Curvature, an eigenvalue of the Hessian.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from ..errors import number, positive_int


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
    beta = 2.0

    fractions = []
    for layer in range(layers):  # Layer 0 is at the input. Times are in units of one forward pass.
        read_time = layer / layers
        update_time = 1 + beta if update == "block" else 1 + beta * (layers - layer) / layers
        fractions.append((update_time - read_time) / (1 + beta))
    return (workers - 1) * sum(fractions) / layers


def straggler_speed(workers: int, factor: float) -> tuple[float, float]:
    """Return the fraction of throughput that remains when one worker is ``factor`` times slower.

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


def bias_bound(gradient: float, smoothness: float, eta: float, tau: int) -> float:
    """Return an upper bound on the bias of stale gradients, following our reading of arXiv 2410.05985, version 3.

    The bound is ``G a / (1 - a)`` with ``a = alpha eta tau``. It is infinite for ``a >= 1``.

    Args:
        gradient: Largest gradient norm, G.
        smoothness: Lipschitz constant of the gradient, alpha.
        eta: Learning rate.
        tau: Maximum staleness, in updates.
    """
    a = smoothness * eta * tau
    return gradient * a / (1 - a) if a < 1 else math.inf
