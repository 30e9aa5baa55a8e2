"""Test data for lesson 13: the wrong answers that its checks must recognize."""

import warnings
from functools import partial
from typing import Any

import torch

from minilayup import theory

VARIANCE = theory.delayed_variance(0.03, 5, 3, 5)


def total_norm(tensors):
    return sum(tensor.square().sum() for tensor in tensors).sqrt()


def normalize(tensors):
    return [tensor / total_norm(tensors) for tensor in tensors]


def power_iteration(loss, parameters, lr, tau, *, iterations=50, rescale=normalize, create=True, retain=True):
    """Solve exercise 13.2 with lists of tensors. Each keyword argument can introduce one mistake."""
    grads = torch.autograd.grad(loss, parameters, create_graph=create)
    product = [torch.randn_like(parameter) for parameter in parameters]
    for _ in range(iterations):
        product = torch.autograd.grad(grads, parameters, rescale(product), retain_graph=retain)
    return total_norm(product) * lr * tau


def flatten(tensors):
    return torch.cat([tensor.flatten() for tensor in tensors])


def through_dot(gradient, parameters, vector):
    return flatten(torch.autograd.grad(gradient @ vector, parameters, create_graph=True))


def through_backward(gradient, parameters, vector):
    for parameter in parameters:
        parameter.grad = None
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch warns of a reference cycle.
        (gradient * vector).sum().backward(create_graph=True)
    return flatten(parameter.grad for parameter in parameters)


def through_each_tensor(gradient, parameters, vector):
    return flatten(torch.autograd.grad(gradient @ vector, each, create_graph=True)[0] for each in parameters)


def iterate(multiply=through_dot, rescale=lambda product: product / product.norm(), iterations=50, recompute=False):
    """Return an answer to exercise 13.2 whose products have a graph. It stops itself before the memory runs out."""

    def answer(loss, parameters, lr, tau):
        gradient = flatten(torch.autograd.grad(loss, parameters, create_graph=True))
        product = torch.randn_like(gradient)
        for _ in range(iterations):
            first_node = torch.autograd._get_sequence_nr()
            if recompute:
                gradient = flatten(torch.autograd.grad(loss, parameters, create_graph=True))
            product = multiply(gradient, parameters, rescale(product))
            if torch.autograd._get_sequence_nr() - first_node > 50_000:
                raise MemoryError("The check did not stop a growing graph.")
        return product.norm().item() * lr * tau

    return answer


def _normalizes_last(loss, parameters, lr, tau):
    return total_norm(normalize(torch.autograd.grad(loss, parameters))) * lr * tau


def _rayleigh_quotient(loss, parameters, lr, tau):
    grads = torch.autograd.grad(loss, parameters, create_graph=True)
    product = [torch.randn_like(parameter) for parameter in parameters]
    for _ in range(50):
        vector = normalize(product)
        product = torch.autograd.grad(grads, parameters, vector, retain_graph=True)
    return sum((a * b).sum() for a, b in zip(vector, product)) * lr * tau


def _per_tensor(loss, parameters, lr, tau):
    return max(power_iteration(loss, [parameter], lr, tau) for parameter in parameters)


def _gradient_norm(loss, parameters, lr, tau):
    return total_norm(torch.autograd.grad(loss, parameters)) * lr * tau


def _modifies_parameters(loss, parameters, lr, tau):
    kappa = power_iteration(loss, parameters, lr, tau)
    parameters[0].data.add_(0.01)
    return kappa


MUTANTS: dict[str, dict[str, tuple[Any, str]]] = {
    "13.1": {
        "the SDE": (theory.sde_variance(0.03, 5, 3), "correlated"),
        "staleness equals the number of workers": (theory.delayed_variance(0.03, 5, 3, 6), "other workers"),
        "the noise of one sample": (16 * VARIANCE, "mini-batch"),
        "the standard deviation": (VARIANCE**0.5, "its square"),
        "an arithmetic error": (1.1 * VARIANCE, "too large"),
        "divergence": (float("inf"), "finite"),
    },
    "13.2": {
        "no graph for the gradient": (partial(power_iteration, create=False), "create_graph=True"),
        "the graph is freed": (partial(power_iteration, retain=False), "Every iteration differentiates"),
        "no normalization": (partial(power_iteration, rescale=list), "overflow"),
        "each tensor is normalized alone": (
            partial(power_iteration, rescale=lambda tensors: [tensor / tensor.norm() for tensor in tensors]),
            "all tensors together",
        ),
        "one iteration": (partial(power_iteration, iterations=1), "compare it with the true"),
        "seven iterations": (iterate(rescale=lambda v: v.detach() / v.norm().item(), iterations=7), "instead of 2.4"),
        "the norm of the normalized vector": (_normalizes_last, "before normalizing"),
        "the vector keeps its graph": (iterate(), "must be a constant"),
        "the same with backward()": (iterate(through_backward), "must be a constant"),
        "the same for each tensor": (iterate(through_each_tensor), "must be a constant"),
        "the same with a new gradient each time": (iterate(recompute=True), "must be a constant"),
        "only the norm is detached": (iterate(rescale=lambda v: v / v.norm().item()), "must be a constant"),
        "only the norm keeps its graph": (iterate(rescale=lambda v: v.detach() / v.norm()), "must be a constant"),
        "the attached vector is normalized in place": (iterate(rescale=lambda v: v.div_(v.norm())), "not detached"),
        "the signed eigenvalue": (_rayleigh_quotient, "negative curvature"),
        "one tensor at a time": (_per_tensor, "couples the layers"),
        "the gradient's norm": (_gradient_norm, "a second time"),
        "the eigenvalue itself": (lambda loss, weights, lr, tau: power_iteration(loss, weights, 1, 1), "multiply"),
        "no staleness": (lambda loss, weights, lr, tau: power_iteration(loss, weights, lr, 1), "also contains"),
        "one update more": (lambda loss, weights, lr, tau: power_iteration(loss, weights, lr, tau + 1), "not τ + 1"),
        "modified parameters": (_modifies_parameters, "must not change"),
        "no return value": (lambda loss, weights, lr, tau: None, "one number"),
        "no function": (4.2, "function"),
    },
    "13.3": {
        "the SDE": (0.113, "what the SDE allows"),
        "the SDE without staleness": (0.12, "what the SDE allows"),
        "the variance in place of the loss": (0.0234, "h/2"),
        "above the stability limit": (0.2, "diverges"),
        "too large": (0.08, "too high"),
        "too small": (0.01, "larger learning rate"),
    },
    "13.4": {
        "one exchange per round": (1 / 16, "one pair"),
        "equal bytes": (7 / 128, "communication volume"),
        "too rare": (0.02, "more often"),
        "the default": (0.5, "smaller probability"),
        "a percentage": (9.7, "at most 1"),
    },
}
