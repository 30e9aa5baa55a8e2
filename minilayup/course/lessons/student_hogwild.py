"""The check of exercise 04.4, in which the student writes Hogwild! with `threading.Thread`.

Each thread pauses three times per batch: before the forward pass, at the start of the backward pass, and after its
first write to the shared weights. A lock around any part of the step therefore blocks another thread. Hooks record the
gradients, so the expected weights are known for any order of the threads.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...runtime.threads import preserve_torch_state
from ..exercise import Verdict, explain_error
from .checking import Problem, accepts_arguments, flatten, format_near, is_close
from .thread_monitor import Aborted
from .thread_stepper import ThreadStepper

SIGNATURE = "hogwild(model, loss_fn, batches, lr, num_threads)"
EXPECTED = "concurrent threads with private gradients that apply each batch's update to the shared weights, lock-free"
# (threads, batches, learning rate, favor_joined). The batches do not divide evenly. If threads take turns, the one with
# the most batches ends last, so only the last case exposes an answer that joins no other.
CASES = ((3, 10, 0.05, False), (2, 5, 0.125, False), (3, 14, 0.02, True))

SHARED_GRAD = Problem(
    "several threads call backward() on the same parameters, so they share .grad",
    "One thread would clear or apply another's gradient, which can crash Python. Give each thread its own parameters "
    "over the shared storage.",
)
SWAPPED_PARAMETERS = Problem(
    "a thread replaced the parameters of a module while another thread was using it",
    "functional_call temporarily modifies the module, so it is not thread-safe. Give each thread its own module.",
)
PRIVATE_STORAGE = Problem(
    "a thread's parameters do not share their storage with the model's",
    "Each of them must have the data_ptr() that the model's parameter had when your function was called. deepcopy, "
    "clone, copy_ and load_state_dict only copy the values.",
)
REPLACED_STORAGE = Problem(
    "after an update, the parameters no longer use the shared storage",
    "An assignment such as p.data = p.data - … creates a new tensor. Update in place.",
)
ACCUMULATED_GRAD = Problem(
    "a gradient was added to that of an earlier batch",
    "backward() accumulates into .grad, and that of the thread's own parameters was not cleared after the previous "
    "batch. zero_grad() clears only the parameters of its own module or optimizer.",
)
MISSING_UPDATE = Problem(
    "a thread starts its next batch, but its previous step has not changed the shared storage",
    "Every batch needs its own update in place, between its backward pass and the next batch. Print whether your "
    "update runs there, and the .grad of the parameters that it changes. Only the thread's own parameters have one.",
)
WRONG_LOSS_ARGUMENTS = Problem(
    "the arguments of loss_fn are not the model's outputs and the batch's targets, in this order",
    "The call is loss_fn(outputs, targets), with both tensors unchanged.",
)
VERSION_HINT = (
    "Another thread's update incremented a version counter that this thread's parameters share. detach() shares the "
    "counter, and .data does not."
)


def check_hogwild(answer: Any) -> Verdict:
    """Check exercise 04.4. The answer is a function with the arguments of `SIGNATURE` that trains a model in place."""
    if not accepts_arguments(answer, 5):
        hint = f"Define {SIGNATURE} and write answer_04_4 = hogwild."
        return Verdict(False, EXPECTED, f"{answer!r}, which is not a function of five arguments", hint)

    # The first optimizer of a process imports modules for seconds, which must not count against the time limit.
    torch.optim.SGD([torch.zeros(1)])

    for case in CASES:
        trial = _Trial(*case)
        failure = trial.run(answer)
        if failure is None:
            continue
        verdict = _to_verdict(failure)
        if trial.stepper.running:
            return replace(verdict, hint=f"{verdict.hint} A thread is still blocked; restart the kernel to remove it.")
        return verdict
    return Verdict(True, EXPECTED, "with 3 and with 2 threads, all steps overlap and every update is applied once")


def _to_verdict(failure: BaseException) -> Verdict:
    if isinstance(failure, Problem):
        return Verdict(False, EXPECTED, *failure.args)
    verdict = explain_error(failure)
    if "modified by an inplace operation" in str(failure):  # PyTorch has no exception class for this error.
        return replace(verdict, hint=f"{VERSION_HINT} {verdict.hint}")
    if isinstance(failure, TypeError) and not verdict.hint:  # It was raised before the student's function began.
        hint = "A thread calls target(*args), with one item per parameter. A tuple of one needs a comma: (shard,)."
        return replace(verdict, hint=hint)
    return verdict


class _Network(nn.Module):
    """A two-layer network that reports each forward pass to ``on_forward``, as do all its copies."""

    def __init__(self, generator: torch.Generator, on_forward: Callable[[nn.Module, Tensor], _Step]) -> None:
        super().__init__()
        with torch.random.fork_rng(devices=[]):
            self.hidden = nn.Linear(4, 5, bias=False)
            self.output = nn.Linear(5, 2, bias=False)
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.5, generator=generator)
        # deepcopy shares a function, whereas it would copy a bound method's object.
        self.on_forward: Callable[[nn.Module, Tensor], _Step] = lambda module, inputs: on_forward(module, inputs)

    def forward(self, inputs: Tensor) -> Tensor:
        step = self.on_forward(self, inputs)
        # As in a deep network, the backward pass then needs every weight and checks its version counter.
        inputs = inputs.detach().requires_grad_()
        outputs: Tensor = self.output(self.hidden(inputs).tanh())
        step.outputs = outputs.tolist()
        return outputs


@dataclass
class _Step:
    """The record of one thread's training step on one batch.

    Attributes:
        batch: The index of the batch.
        outputs: The model's outputs, as nested lists.
        scale: The factor by which the student multiplied the loss, or None before the backward pass.
        gradients: The gradients by parameter index.
        weights: The shared weights at the start of the backward pass. None before it, and after the first write.
    """

    batch: int
    outputs: object = None
    scale: float | None = None
    gradients: dict[int, Tensor] = field(default_factory=dict)
    weights: bytes | None = None


class _Trial:
    """One call of the student's function on an instrumented model."""

    def __init__(self, num_threads: int, num_batches: int, lr: float, favor_joined: bool) -> None:
        generator = torch.Generator().manual_seed(0)
        self.stepper = ThreadStepper(num_threads, self._on_progress, favor_joined)
        self._num_threads = num_threads
        self._lr = lr
        self._model = _Network(generator, self._on_forward)
        self._shared = [parameter.data for parameter in self._model.parameters()]
        self._initial = flatten(self._shared)
        self._batches = [
            (torch.randn(3, 4, generator=generator), torch.randn(3, 2, generator=generator)) for _ in range(num_batches)
        ]
        self._steps: list[_Step] = []
        self._current: dict[threading.Thread, _Step] = {}
        self._leaves: dict[threading.Thread, list[Tensor]] = {}  # The parameters of each thread's latest forward pass.
        self._hooked: set[Tensor] = set()

    def run(self, answer: Callable[..., object]) -> BaseException | None:
        """Train with the student's function, and return its first problem or exception, if any."""
        with preserve_torch_state():
            self.stepper.run(
                partial(answer, self._model, self._loss_fn, list(self._batches), self._lr, self._num_threads)
            )
        if self.stepper.error is not None:
            return self.stepper.error
        return self._check_batches() or self._check_weights()

    # -- Callbacks, in the student's threads ---------------------------------------------------------------------------

    def _on_forward(self, module: nn.Module, inputs: Tensor) -> _Step:
        if not torch.is_grad_enabled():  # An evaluation, for example to print the loss, is not a training step.
            return _Step(batch=-1)

        thread = threading.current_thread()
        previous = self._current.pop(thread, None)
        lacks_update = previous and previous.weights == self._snapshot()
        leaves: list[Tensor] = list(module.parameters())
        self.stepper.pause()

        if any(before is not after for before, after in zip(leaves, module.parameters())):
            self.stepper.fail(SWAPPED_PARAMETERS)
        if [leaf.data_ptr() for leaf in leaves] != [tensor.data_ptr() for tensor in self._shared]:
            self.stepper.fail(REPLACED_STORAGE if thread in self._leaves else PRIVATE_STORAGE)
        if lacks_update:
            self.stepper.fail(MISSING_UPDATE)
        self._leaves[thread] = leaves
        self._current[thread] = self._start_step(inputs)

        for index, leaf in enumerate(leaves):
            if leaf.requires_grad and leaf.is_leaf and leaf not in self._hooked:
                self._hooked.add(leaf)
                leaf.register_hook(partial(self._on_gradient, index))
                leaf.register_post_accumulate_grad_hook(partial(self._on_accumulated, index))
        return self._current[thread]

    def _start_step(self, inputs: Tensor) -> _Step:
        matches = [k for k, (known, _) in enumerate(self._batches) if torch.equal(known, inputs)]
        if not matches:
            hint = "Each element of batches is one pair (inputs, targets). Pass its inputs to the model unchanged."
            self.stepper.fail(Problem("the model received inputs that are not one of the batches", hint))
            raise Aborted

        if any(step.batch == matches[0] for step in self._steps):
            hint = "Each batch must be used exactly once. Print, inside each thread, which batches it receives."
            self.stepper.fail(Problem(f"batch {matches[0]} is used more than once", hint))
        if len(self._steps) > self._num_threads * len(self._batches):
            raise Aborted  # The loop may be endless.
        step = _Step(matches[0])
        self._steps.append(step)
        return step

    def _loss_fn(self, outputs: Tensor, targets: Tensor) -> Tensor:
        is_training = outputs.requires_grad or targets.requires_grad
        step = self._current.get(threading.current_thread()) if is_training else None
        if step and (outputs.tolist() != step.outputs or not torch.equal(targets, self._batches[step.batch][1])):
            self.stepper.fail(WRONG_LOSS_ARGUMENTS)
        loss = nn.functional.mse_loss(outputs, targets)
        if loss.requires_grad:
            loss.register_hook(self._on_backward)
        return loss

    def _on_backward(self, scale: Tensor) -> None:
        self.stepper.pause()
        if step := self._current.get(threading.current_thread()):
            step.scale = scale.item()
            step.weights = self._snapshot()

    def _on_gradient(self, index: int, gradient: Tensor) -> None:
        """Record a gradient. Unlike `_on_accumulated`, this also runs under `torch.autograd.grad`."""
        if step := self._current.get(threading.current_thread()):
            step.gradients[index] = gradient.clone()

    def _on_accumulated(self, index: int, leaf: Tensor) -> None:
        if sum(leaves[index] is leaf for leaves in list(self._leaves.values())) > 1:
            self.stepper.fail(SHARED_GRAD)
        step = self._current.get(threading.current_thread())
        # A hook of the student's may have applied and cleared the gradient already.
        if step and leaf.grad is not None and leaf.grad.any() and not is_close(leaf.grad, step.gradients[index]):
            self.stepper.fail(ACCUMULATED_GRAD)

    def _on_progress(self) -> None:
        step = self._current.get(threading.current_thread())
        if step and step.weights is not None and step.weights != self._snapshot():
            step.weights = None
            self.stepper.pause()

    def _snapshot(self) -> bytes:
        """Copy the shared weights. This runs very often, and NumPy has much less overhead than PyTorch."""
        # The arrays cannot be kept, because model.share_memory() frees the memory that they point to.
        return b"".join([tensor.numpy().tobytes() for tensor in self._shared])

    # -- After training ------------------------------------------------------------------------------------------------

    def _check_batches(self) -> Problem | None:
        if not self._steps:
            return Problem("the model was never called", "Start the threads, and run a forward pass on each batch.")
        if missing := sorted(set(range(len(self._batches))) - {step.batch for step in self._steps}):
            return Problem(
                f"with {self._num_threads} threads and {len(self._batches)} batches, batches {missing} are never used",
                "Use every batch, also if their number is not divisible by num_threads.",
            )
        if any(not step.scale or len(step.gradients) < len(self._shared) for step in self._steps):
            return Problem(
                "some batches have no gradient of loss_fn for some parameters",
                "For each batch, compute loss_fn(outputs, targets) and backpropagate it to all parameters.",
            )
        return None

    def _check_weights(self) -> Problem | None:
        """Compare the change of the weights with the sum of all updates."""
        change = flatten(self._model.parameters()).detach() - self._initial
        expected = -self._lr * flatten(
            torch.stack([step.gradients[index] / (step.scale or 1.0) for step in self._steps]).sum(0)
            for index in range(len(self._shared))
        )
        if is_close(change, expected):
            return None

        factor = (change @ expected / (expected @ expected)).item()
        if is_close(change, factor * expected):
            hint = "Each step must change the weights by -lr times its batch's gradient, for any number of threads."
            return Problem(f"the weights change by {format_near(factor, 1, 3)} times the sum of the SGD updates", hint)
        return Problem(
            "the weights do not change by the sum of the SGD updates, so some updates are lost or altered",
            "Compare each parameter before and after one step. It must change by exactly -lr times its gradient, also "
            "if another thread has written to it since the step began.",
        )
