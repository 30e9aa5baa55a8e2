"""Reference solutions for lesson 13."""

# %% 13.1
# Six workers have a staleness of 5. The mean of 16 independent gradients has a standard deviation of 12 / √16 = 3.
import math

eta = 0.03
a = eta * 5
sigma = 12 / math.sqrt(16)
phi = math.asin(a / 2)
psi = (2 * 5 + 1) * phi
answer_13_1 = (eta * sigma) ** 2 * (1 + math.sin(psi)) / (2 * a * math.cos(phi) * math.cos(psi))

# %% 13.2
# The derivative of the scalar gradient · v is the Hessian times v. `create_graph` makes the gradient differentiable,
# and `retain_graph` keeps its graph for the next iteration. The norm of the product converges to the largest absolute
# eigenvalue, even if that eigenvalue is negative.
import torch


def measure_kappa(loss, parameters, lr, tau):
    def flatten(tensors):
        return torch.cat([tensor.flatten() for tensor in tensors])

    gradient = flatten(torch.autograd.grad(loss, parameters, create_graph=True))
    product = torch.randn_like(gradient)
    for _ in range(50):
        vector = product / product.norm()
        product = flatten(torch.autograd.grad(gradient @ vector, parameters, retain_graph=True))
    return product.norm().item() * lr * tau


answer_13_2 = measure_kappa

# %% 13.3
# The floor h · Var / 2 grows monotonically from 0 to infinity at the stability limit, so bisection finds the target.
# The SDE's floor, ησ²(1 + h²τη²)/4, would allow η = 0.113, almost twice as much.
from minilayup import theory

curvature = 0.5
low = 0.0
high = theory.delay_border(20) / curvature
for _ in range(40):
    middle = (low + high) / 2
    if curvature * theory.delayed_variance(middle, curvature, noise=1, tau=20) / 2 <= 0.03:
        low = middle
    else:
        high = middle
answer_13_3 = low

# %% 13.4
# Both formulas contain η²σ²(1 - 1/n), which cancels: (1 - 1/n) / p - 1/2 = (H + 1) / 2. The bytes are equal at
# p = (1 - 1/n) / H, so LayUp sends 2H / (H + 2) = 1.8 times as much as local SGD for the same drift.
answer_13_4 = (1 - 1 / 8) / (16 / 2 + 1)
