"""Optimizers from outside ``torch.optim``, most of which keep a copy of the weights in their state."""

import torch


class Base(torch.optim.Optimizer):
    def __init__(self, params, lr=0.1):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for weight in group["params"]:
                if weight.grad is not None:
                    self.update(weight, self.state[weight], group["lr"])


class MasterSGD(Base):
    """SGD on float32 master weights."""

    def update(self, weight, state, lr):
        master = state.setdefault("master", weight.float().clone())
        weight.copy_(master.sub_(weight.grad.float(), alpha=lr))


class AliasedMasterSGD(Base):
    """The same, but a float32 parameter shares the memory of its master weights."""

    def update(self, weight, state, lr):
        master = state.setdefault("master", weight.data.float())
        weight.data = master.sub_(weight.grad.float(), alpha=lr).to(weight.dtype)


class FlatMasterSGD(Base):
    """The same with flat float64 master weights, which the constructor creates in a nested container."""

    def __init__(self, params, lr=0.1):
        super().__init__(params, lr)
        for weight in self.param_groups[0]["params"]:
            self.state[weight]["copies"] = [weight.detach().double().flatten()]

    def update(self, weight, state, lr):
        state["copies"] = [state["copies"][0] - lr * weight.grad.flatten()]
        weight.data = state["copies"][0].view_as(weight).to(weight.dtype)


class ScaledMasterSGD(Base):
    """The same with master weights that no trial can recognize."""

    def update(self, weight, state, lr):
        master = state.setdefault("master", 1024 * weight)
        weight.copy_(master.sub_(weight.grad, alpha=1024 * lr) / 1024)


class Lookahead(Base):
    """Lookahead (Zhang et al. 2019) around SGD."""

    def update(self, weight, state, lr):
        if not state:
            state.update(slow=weight.clone(), step=0)
        weight.sub_(weight.grad, alpha=lr)
        state["step"] += 1
        if state["step"] % 5 == 0:
            weight.copy_(state["slow"].lerp_(weight, 0.5))


class AnchoredSGD(Base):
    """SGD with weight decay toward the initial weights, which must stay as they are."""

    def update(self, weight, state, lr):
        anchor = state.setdefault("anchor", weight.clone())
        weight.sub_(weight.grad + 0.1 * (weight - anchor), alpha=lr)


class ScheduleFreeSGD(Base):
    """Schedule-free SGD (Defazio et al. 2024). The parameter is y = 0.9 x + 0.1 z."""

    def update(self, weight, state, lr):
        z = state.setdefault("z", weight.clone())
        x = (weight - 0.1 * z) / 0.9
        z.sub_(weight.grad, alpha=lr)
        state["step"] = state.get("step", 0) + 1
        weight.copy_(0.9 * x.lerp(z, 1 / state["step"]) + 0.1 * z)


class Lion(Base):
    """Lion (Chen et al. 2023), which has no copy."""

    def update(self, weight, state, lr):
        momentum = state.setdefault("momentum", torch.zeros_like(weight))
        weight.mul_(1 - 0.1 * lr).sub_(momentum.lerp(weight.grad, 0.1).sign(), alpha=lr)
        momentum.lerp_(weight.grad, 0.01)


class ClampedSGD(Base):
    """SGD with coupled weight decay and clipped weights, whose state depends on the weights but is no copy."""

    def update(self, weight, state, lr):
        momentum = state.setdefault("momentum", torch.zeros_like(weight))
        momentum.mul_(0.9).add_(weight.grad + 0.1 * weight)
        weight.sub_(momentum, alpha=lr).clamp_(0, 1)


OVERWRITING = [MasterSGD, AliasedMasterSGD, FlatMasterSGD, ScheduleFreeSGD]
NOT_OVERWRITING = [Lookahead, AnchoredSGD, Lion, ClampedSGD]
