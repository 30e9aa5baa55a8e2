"""PD-ASGD on two or three GPUs, in plain PyTorch: forward passes on the first, and backward passes on the others.

    python minilayup/standalone/one_page_pd_asgd_gpus.py

The placement follows the authors' rebuttal (Fokam, Nazeer et al., arXiv 2410.05985, version 1): one process, the whole
model on each GPU, and updates without a lock. How the activations reach the backward GPU is our reconstruction.
"""

import copy
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only


class ForwardOn(TorchDispatchMode):
    """A mode that computes on ``gpu`` and copies each result to ``home``, where autograd records its backward pass."""

    def __init__(self, gpu: torch.device, home: torch.device, weights: dict[Tensor, Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.gpu, self.home = gpu, home
        self.twins = weights  # For each tensor that the model sees, the same values on `gpu`.
        self.bytes = 0

    def get_twin(self, tensor: Tensor) -> Tensor:
        if tensor not in self.twins:
            self.twins[tensor] = tensor.to(self.gpu) if tensor.device == self.home else tensor
            self.bytes += tensor.nbytes
        return self.twins[tensor]

    def copy_home(self, twin: Tensor) -> Tensor:
        self.bytes += twin.nbytes
        return twin.to(self.home) if twin.device == self.gpu else twin

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        twin_args, twin_kwargs = tree_map_only(Tensor, self.get_twin, (args, kwargs or {}))
        if twin_kwargs.get("device") == self.home:
            twin_kwargs["device"] = self.gpu
        twins = operator(*twin_args, **twin_kwargs)
        if operator.is_view:  # A view of a weight must stay one, so that the backward pass reads the live weights.
            result = operator(*args, **kwargs or {})
        elif not operator._schema.is_mutable:
            result = tree_map_only(Tensor, self.copy_home, twins)
        elif twins is twin_args[0]:
            result = args[0].copy_(self.copy_home(twins))
        else:
            raise ValueError(f"{operator} writes to several tensors or to out=. Use a model without it.")
        self.twins.update(pair for pair in zip(tree_leaves(result), tree_leaves(twins)) if isinstance(pair[0], Tensor))
        return result


def pd_asgd(model: nn.Module, loss_of: Callable[..., Tensor], batches: Any, lr: float, gpus: list[torch.device]) -> int:
    """Train a model, which ends up on ``gpus[0]``. Return the mean bytes that a batch moved between the GPUs."""
    if len(set(gpus)) < 2 or not batches:
        raise ValueError(
            f"There are {len(set(gpus))} GPUs and {len(batches)} batches. Pass two or more GPUs and a batch."
        )
    if list(model.buffers()) or any(isinstance(module, nn.RNNBase) for module in model.modules()):
        raise ValueError("The model has buffers or recurrent layers, which this script cannot keep equal on all GPUs.")
    replicas = [model.to(gpus[0]), *(copy.deepcopy(model).to(gpu) for gpu in gpus[1:])]
    layers = list(zip(*([weight.data for weight in replica.parameters()] for replica in replicas)))

    def on_gradient(copies: tuple[Tensor, ...], weight: Any) -> None:
        for values in copies:  # The SGD step, on every GPU and without a lock.
            values.add_(weight.grad.to(values.device), alpha=-lr)
        weight.grad = None

    slots = []  # Two batches are in flight per backward GPU, each with its own gradients.
    for index in [*range(1, len(gpus))] * 2:
        view = copy.deepcopy(replicas[index])
        for weight, copies in zip(view.parameters(), layers):
            weight.data = copies[index]
            if weight.requires_grad:
                weight.register_post_accumulate_grad_hook(partial(on_gradient, copies))
        slots.append((gpus[index], view))

    moved = (len(gpus) - 1) * len(batches) * sum(weight.nbytes for weight in model.parameters() if weight.requires_grad)
    passes: dict[nn.Module, Future[Any]] = {}
    with ThreadPoolExecutor(len(gpus) - 1) as backward_threads:
        for step, batch in enumerate(batches):
            home, view = slots[step % len(slots)]
            if view in passes:
                passes[view].result()  # Wait until the view is free, and raise any error of its backward pass.
            batch = [tensor.to(home) for tensor in batch]
            with ForwardOn(gpus[0], home, dict(zip(view.parameters(), (copies[0] for copies in layers)))) as mode:
                loss = loss_of(view, batch)
            moved += mode.bytes
            passes[view] = backward_threads.submit(loss.backward)
    for backward in passes.values():
        backward.result()
    return int(moved / len(batches))


if __name__ == "__main__":
    kind = torch.accelerator.current_accelerator(check_available=True)
    gpus = [torch.device(kind.type, index) for index in range(min(3, torch.accelerator.device_count()))] if kind else []
    if len(gpus) < 2:
        raise SystemExit(f"PyTorch finds {len(gpus)} GPUs, but this script needs two. Run one_page_pd_asgd.py instead.")
    torch.manual_seed(0)
    x = torch.randn(21_200, 64)  # Random points, labeled by a random linear classifier with ten classes.
    y = (x @ torch.randn(64, 10)).argmax(dim=1)
    model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
    batches = list(zip(x[2_000:].split(64), y[2_000:].split(64)))
    moved = pd_asgd(
        model, lambda view, batch: nn.functional.cross_entropy(view(batch[0]), batch[1]), batches, 0.1, gpus
    )
    accuracy = (model.cpu()(x[:2_000]).argmax(dim=1) == y[:2_000]).float().mean()
    print(f"1 forward : {len(gpus) - 1} backward GPUs: {accuracy:.1%} accuracy, {moved:,} bytes moved per batch")
