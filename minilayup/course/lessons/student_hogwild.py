"""The check of exercise 04.4, in which the student writes Hogwild! with `threading.Thread`.

Each thread pauses three times per batch: before the forward pass, at the start of the backward pass, and after its
first write to the shared weights. A lock around any part of the step therefore blocks another thread. Hooks record the
gradients, so the expected weights are known for any order of the threads.

A pass is a training step only if it is backpropagated and then applied. All other passes are evaluations.
"""

import threading
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...host.process_state import preserve_torch_state
from ..exercise import explain_error
from .checking import (
    Problem,
    accepts_arguments,
    expects,
    flatten,
    format_near,
    in_case,
    is_close,
    project,
    require_form,
)
from .thread_monitor import Aborted, get_call_site
from .thread_stepper import ThreadStepper

SIGNATURE = "hogwild(model, loss_fn, batches, lr, num_threads)"
EXPECTED = "concurrent threads with private gradients that apply each batch's update to the shared weights, lock-free"
# (threads, batches, learning rate, favor_joined). The batches do not divide evenly. If threads take turns, the one with
# the most batches ends last, so only the third case exposes an answer that joins no other. In the last one, rounding
# the shard size up leaves a thread without a batch.
CASES = ((3, 10, 0.05, False), (2, 5, 0.125, False), (3, 14, 0.02, True), (3, 4, 0.1, False))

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
    "a thread's step has not changed the shared storage",
    "Every batch needs its own update in place, between its backward pass and the next batch. Print whether your "
    "update runs there, and the .grad of the parameters that it changes. Only the thread's own parameters have one.",
)
UNKNOWN_INPUTS = Problem(
    "the model received inputs that are not one of the batches",
    "Each element of batches is one pair (inputs, targets). Pass its inputs to the model unchanged.",
)
WRONG_LOSS_ARGUMENTS = Problem(
    "the arguments of loss_fn are not the model's outputs and the batch's targets, in this order",
    "The call is loss_fn(outputs, targets), with both tensors unchanged.",
)
ERROR_HINTS = {
    "modified by an inplace operation": (
        "Another thread's update incremented a version counter that this thread's parameters share. detach() shares "
        "the counter, and .data does not."
    ),
}


@expects(EXPECTED, ERROR_HINTS)
def check_hogwild(answer: Any) -> str:
    """Check exercise 04.4. The answer is a function with the arguments of `SIGNATURE` that trains a model in place."""
    hint = f"Define {SIGNATURE} and write answer_04_4 = hogwild."
    require_form(answer, accepts_arguments(answer, 5), hint, kind="a function of five arguments")

    # The first optimizer of a process imports modules for seconds, which must not count against the time limit.
    torch.optim.SGD([torch.zeros(1)])

    for case in CASES:
        with in_case(f"with {case[0]} threads and {case[1]} batches"):
            _Trial(*case).run(answer)
    return "with 3 and with 2 threads, all steps overlap and every update is applied once"


class _Network(nn.Module):
    """A two-layer network that reports its passes to a trial, as do all its copies."""

    def __init__(self, generator: torch.Generator, trial: _Trial) -> None:
        super().__init__()
        with torch.random.fork_rng(devices=[]):
            self.hidden = nn.Linear(4, 5)
            self.output = nn.Linear(5, 2)
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.5, generator=generator)
        self.get_trial: Callable[[], _Trial] = lambda: trial  # deepcopy shares a function, but would copy the trial.

    def forward(self, inputs: Tensor) -> Tensor:
        step = _Step(get_call_site(), threading.current_thread(), inputs, list(self.parameters()))
        self.get_trial().on_forward(self, step)
        # As in a deep network, the backward pass then needs every weight and checks its version counter.
        outputs: Tensor = self.output(self.hidden(inputs.detach().requires_grad_()).tanh())
        if outputs.requires_grad:
            outputs.register_hook(partial(self.get_trial().on_backward, step, outputs.tolist()))
        return outputs


@dataclass(eq=False)
class _Step:
    """The record of one pass through the model, which may turn out to be an evaluation.

    Attributes:
        site: The call site of the forward pass.
        thread: The thread that ran the forward pass.
        inputs: The model's inputs.
        leaves: The parameters that the pass used.
        batch: The index of the batch, or None if the inputs are not those of a batch.
        scale: The factor by which the student multiplied the loss, or 0 if the loss is not that of ``loss_fn``.
        gradients: The gradients by parameter index.
        problems: The mistakes in the pass, which count only if it is a training step.
    """

    site: Hashable
    thread: threading.Thread
    inputs: Tensor
    leaves: list[Tensor]
    batch: int | None = None
    scale: float = 0.0
    gradients: dict[int, Tensor] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)


class _Trial:
    """One call of the student's function on an instrumented model."""

    def __init__(self, num_threads: int, num_batches: int, lr: float, favor_joined: bool) -> None:
        generator = torch.Generator().manual_seed(0)
        self.stepper = ThreadStepper(num_threads, self._on_progress, favor_joined)
        self._num_threads = num_threads
        self._lr = lr
        self._model = _Network(generator, self)
        self._shared = [parameter.data for parameter in self._model.parameters()]
        self._initial = flatten(self._shared)
        self._batches = [
            (torch.randn(3, 4, generator=generator), torch.randn(3, 2, generator=generator)) for _ in range(num_batches)
        ]
        self._backpropagated: list[_Step] = []
        self._steps: list[_Step] = []  # The passes that were followed by a write to the shared weights.
        self._current: dict[threading.Thread, _Step] = {}  # Each thread's latest backward pass.
        self._in_grad: dict[threading.Thread, _Step] = {}  # The pass that is in .grad, and has not been applied yet.
        self._losses: dict[threading.Thread, tuple[object, Tensor, float]] = {}  # (outputs, targets, scale)
        self._watched: _Step | None = None  # The pass whose thread has the turn and has not written yet.
        self._weights = b""  # The shared weights at the start of its backward pass.
        self._hooked: set[Tensor] = set()

    def run(self, answer: Callable[..., object]) -> None:
        """Train with the student's function, and raise its first problem or exception, if any."""
        with preserve_torch_state():
            self.stepper.run(
                partial(answer, self._model, self._loss_fn, list(self._batches), self._lr, self._num_threads)
            )
        failure = self.stepper.error or self._check_batches() or self._check_weights()
        if isinstance(failure, Problem):  # The constants are shared, so a copy gets the traceback.
            description, hint = failure.args
            if self.stepper.running:
                hint += " A thread is still blocked; restart the kernel to remove it."
            raise Problem(description, hint)
        if isinstance(failure, TypeError) and not explain_error(failure).hint:  # The student's code had not begun.
            hint = "A thread calls target(*args), with one item per parameter. A tuple of one needs a comma: (shard,)."
            raise Problem(f"TypeError: {failure}", hint)
        if failure:
            raise failure

    # -- Callbacks, in the student's threads ---------------------------------------------------------------------------

    def on_forward(self, module: nn.Module, step: _Step) -> None:
        """Pause a forward pass if an earlier one from the same call site was a training step."""
        if torch.is_grad_enabled() and any(step.site == other.site for other in self._steps):
            self.stepper.require_no_wait()
            self._pause()
            if any(before is not after for before, after in zip(step.leaves, module.parameters())):
                self.stepper.fail(SWAPPED_PARAMETERS)

    def _loss_fn(self, outputs: Tensor, targets: Tensor) -> Tensor:
        def on_gradient(scale: Tensor) -> None:
            self._losses[threading.current_thread()] = (values, targets, scale.item())

        values = outputs.tolist()
        loss = nn.functional.mse_loss(outputs, targets)
        if loss.requires_grad:
            loss.register_hook(on_gradient)
        return loss

    def on_backward(self, step: _Step, outputs: object, gradient: Tensor) -> None:
        """Pause a backward pass at the model's outputs, and record it."""
        thread = threading.current_thread()
        received, targets, scale = self._losses.pop(thread, (outputs, None, 0.0))
        # The calling thread may compute gradients before and after training, and any thread those of one pass twice.
        if self.stepper.running == [thread] or step in self._backpropagated:
            return
        if len(self._steps) > self._num_threads * len(self._batches):
            self.stepper.fail(UNKNOWN_INPUTS)  # Unless a batch has been used twice.
            raise Aborted  # The loop may be endless.
        self._pause()

        step.scale = scale
        step.batch = next((k for k, (known, _) in enumerate(self._batches) if known.equal(step.inputs)), None)
        if [leaf.data_ptr() for leaf in step.leaves] != [tensor.data_ptr() for tensor in self._shared]:
            step.problems.append(REPLACED_STORAGE if thread in self._current else PRIVATE_STORAGE)
        if step.batch is None:
            step.problems.append(UNKNOWN_INPUTS)
        elif targets is not None and (received != outputs or not targets.equal(self._batches[step.batch][1])):
            step.problems.append(WRONG_LOSS_ARGUMENTS)

        for index, leaf in enumerate(step.leaves):
            if leaf.requires_grad and leaf.is_leaf and leaf not in self._hooked:
                self._hooked.add(leaf)
                leaf.register_hook(partial(self._on_gradient, index))
                leaf.register_post_accumulate_grad_hook(partial(self._on_accumulated, index))
        self._backpropagated.append(step)
        self._current[thread] = step
        self._weights = self._snapshot()
        self._watched = step

    def _on_gradient(self, index: int, gradient: Tensor) -> None:
        """Record a gradient. Unlike `_on_accumulated`, this also runs under `torch.autograd.grad`."""
        if step := self._current.get(threading.current_thread()):
            step.gradients.setdefault(index, gradient.clone())

    def _on_accumulated(self, index: int, leaf: Tensor) -> None:
        if step := self._current.get(threading.current_thread()):
            if sum(other.leaves[index] is leaf for other in list(self._current.values())) > 1:
                self.stepper.fail(SHARED_GRAD)
            if step not in self._steps:
                self._in_grad[step.thread] = step
            # A hook of the student's may have applied and cleared the gradient already.
            if leaf.grad is not None and leaf.grad.any() and not is_close(leaf.grad, step.gradients[index]):
                step.problems.append(ACCUMULATED_GRAD)

    def _on_progress(self) -> None:
        step = self._watched
        if step and step is self._current.get(threading.current_thread()) and self._weights != self._snapshot():
            step = self._in_grad.pop(step.thread, step)  # A later torch.autograd.grad only measured gradients.
            if step.batch is not None and any(other.batch == step.batch for other in self._steps):
                hint = "Each batch must be used exactly once. Print, inside each thread, which batches it receives."
                self.stepper.fail(Problem(f"batch {step.batch} is used more than once", hint))
            self._steps.append(step)
            self.stepper.require_no_wait()
            self._pause()

    def _pause(self) -> None:
        if self._watched is self._current.get(threading.current_thread()):
            self._watched = None  # `_on_progress` can still run in this thread after the next one has resumed.
        self.stepper.pause()
        self._watched = None  # The previous thread may have blocked instead of pausing.

    def _snapshot(self) -> bytes:
        """Copy the shared weights. This runs very often, and NumPy has much less overhead than PyTorch."""
        # The arrays cannot be kept, because model.share_memory() frees the memory that they point to.
        return b"".join([tensor.numpy().tobytes() for tensor in self._shared])

    # -- After training ------------------------------------------------------------------------------------------------

    def _check_batches(self) -> Problem | None:
        if not self._backpropagated:
            return Problem(
                "no thread that you started ran a backward pass",
                "Thread(target=worker(…)) and run() call worker in the current thread, and start() in a new one.",
            )

        missing = sorted(set(range(len(self._batches))) - {step.batch for step in self._steps})
        suspects = self._backpropagated if missing else self._steps
        if problems := [problem for step in suspects for problem in step.problems]:
            return problems[0]
        if any(step.batch in missing for step in self._backpropagated):
            return MISSING_UPDATE
        if missing:
            hint = "The threads must use every batch, also if their number is not divisible by num_threads."
            return Problem(f"batches {missing} are never used", hint)
        if len({step.thread for step in self._steps}) > self._num_threads:
            hint = "Start exactly num_threads threads, and let each of them loop over several batches."
            return Problem(f"more than {self._num_threads} threads train", hint)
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
            torch.stack([step.gradients[index] / step.scale for step in self._steps]).sum(0)
            for index in range(len(self._shared))
        )
        if is_close(change, expected):
            return None

        factor = project(change, expected)
        if is_close(change, factor * expected):
            hint = "Each step must change the weights by -lr times its batch's gradient, for any number of threads."
            return Problem(f"the weights change by {format_near(factor, 1, 3)} times the sum of the SGD updates", hint)
        return Problem(
            "the weights do not change by the sum of the SGD updates, so some updates are lost or altered",
            "Compare each parameter before and after one step. It must change by exactly -lr times its gradient, also "
            "if another thread has written to it since the step began.",
        )
