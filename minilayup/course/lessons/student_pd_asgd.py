"""The check for exercise 07.5, in which the student writes PD-ASGD with threads, queues and hooks.

The check supplies the model and the loss function, so it can pause any forward or backward pass. It pauses all passes
of one kind, waits until every thread is blocked, and counts the passes that have started. No result therefore depends
on how the operating system schedules the threads.

A forward pass that is never backpropagated is an evaluation. A first run shows which call sites belong to training.
"""

import queue
import threading
from collections import Counter
from collections.abc import Callable, Container, Hashable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, NoReturn
from unittest.mock import patch

import torch
from torch import Tensor, nn

from ..exercise import locate_line
from .checking import Problem, expects, in_case, require_function
from .thread_monitor import Aborted, ThreadMonitor, get_call_site

BATCHES = 23  # A prime, so that no number of threads or views divides it.
LAYERS = 3
LR = 0.25
MAX_TIMEOUTS = 20  # How often the threads' timeouts may expire after the last batch.
EXPECTED = (
    "separate forward and backward threads, up to F + B + slack batches in flight, each batch trained once with "
    "layer-wise updates, and no thread left running"
)
_GRADIENT = 1.5  # Unlike 1, it differs from its sign and its square.
_STOP_HINT = (
    "A backward thread may stop only when all forward threads have ended and no loss is waiting. A sentinel that is "
    "sent earlier, an empty queue or a timeout does not show that."
)
_SHARING_HINT = (
    "An update reaches the model and all views only if a hook changes their shared storage in place. A deepcopy has "
    "neither the hooks nor that storage, and an assignment to .data replaces the storage."
)
_VERSION_HINT = "Another batch's update changed a weight that this pass had saved. Update parameter.data instead."

_qsize = queue.Queue.qsize


class Case(NamedTuple):
    """The last three arguments of the student's function."""

    forward: int
    backward: int
    slack: int

    def __str__(self) -> str:
        return f"F:B = {self.forward}:{self.backward}, slack {self.slack}"


CASES = [Case(1, 1, 1), Case(2, 3, 0), Case(3, 2, 2)]


class ProbeModel(nn.Module):
    """A model in which each layer has one weight per batch, whose gradient is 0 for all other batches.

    The final weights show how often each batch was applied, in whichever order.
    """

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.ParameterList([torch.zeros(BATCHES)]) for _ in range(LAYERS))

    def forward(self, compute: Callable[[list[Tensor]], Tensor]) -> Tensor:
        """Return ``compute(weights)``, where the weights are those of this copy of the model."""
        return compute(list(self.parameters()))


class _ProbeLayer(torch.autograd.Function):
    """A layer that adds ``weight · x`` to its input, and calls ``on_backward`` when the backward pass reaches it."""

    @staticmethod
    def forward(ctx: Any, total: Tensor, weight: Tensor, x: Tensor, on_backward: Callable[[], None]) -> Tensor:
        ctx.save_for_backward(weight, x)  # As in nn.Linear, autograd then rejects in-place changes of the weight.
        ctx.on_backward = on_backward
        return total + weight @ x

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor, None, None]:
        ctx.on_backward()
        _, x = ctx.saved_tensors
        return gradient, gradient * x, None, None


@dataclass(eq=False)
class _Pass:
    """A forward pass with gradients. It is the last one if its backward pass must lag behind the others."""

    site: Hashable
    thread: threading.Thread
    batch: int
    weights: list[Tensor]
    is_last: bool = False


class ObservedCall:
    """One call of the student's function, and what the check observed.

    Args:
        case: The numbers of threads and the slack.
        sites: The call sites of the forward passes of training. The trial adds those that it discovers.
    """

    def __init__(self, case: Case, sites: set[Hashable]) -> None:
        self.case = case
        self.sites = sites
        self.evaluations: list[_Pass] = []  # The passes from other sites.
        self.model = ProbeModel()
        self.monitor = ThreadMonitor(freeze_timeouts=True)
        self.open_gates: set[str] = set()
        self.lock = threading.Lock()
        self.caller: threading.Thread | None = None  # The thread that runs the student's function itself.

        self.started: list[int] = []  # The batches whose forward pass has started.
        self.finished: list[int] = []  # The batches whose backward pass has reached the first layer.
        self.in_flight: dict[int, list[Tensor]] = {}  # The parameters that each batch in flight uses.
        self.peak_in_flight = 0
        self.passes: dict[str, Counter[threading.Thread]] = {"forward": Counter(), "backward": Counter()}
        self.is_late: dict[tuple[int, int], bool] = {}  # Whether an update came too late, by (batch, layer).
        self.has_seen_update = False
        self.finished_at_return: int | None = None
        self.has_outlived_call = False  # Whether a backward thread was running when the function returned.
        self.watched: Container[threading.Thread] = ()  # The threads of which `_read_size` may delay one.

        self.has_early_end = False  # Whether a thread ended before any loss existed.
        self.paused_forward = 0  # The forward passes that ran at once.
        self.paused_backward = 0
        self.paused_in_flight = 0  # The batches in flight while all backward passes were paused.
        self.stuck = ""  # The end of a description, with the lines of the threads that never ended.

    def run(self, answer: Callable[..., Any]) -> None:
        """Call the student's function, and let the paused passes continue in stages."""
        batches = list(zip(_GRADIENT * torch.eye(BATCHES), torch.arange(BATCHES)))

        def call() -> None:
            self.caller = threading.current_thread()
            answer(self.model, self.compute_loss, batches, LR, *self.case)
            self.finished_at_return = len(self.finished)
            self.has_outlived_call = any(thread in monitor.running for thread in self.passes["backward"].copy())

        with (
            patch.object(queue.Queue, "qsize", lambda waiting: self._read_size(waiting)),
            patch.object(queue.Queue, "empty", lambda waiting: not waiting.qsize()),
            self.monitor as monitor,
        ):
            monitor.lingering = self.passes["backward"]
            monitor.call(call)
            monitor.settle()
            self.paused_forward = len(self.started)
            self.has_early_end = monitor.running != monitor.started

            self._open("forward")
            self.paused_backward = self.passes["backward"].total()
            self.paused_in_flight = len(self.in_flight)

            # The last batch lags behind, which exposes a shutdown that does not wait for every thread.
            self._open("backward", watched=self.passes["forward"])
            self._open("last forward", watched=self.passes["backward"])
            self._open("last backward")
            monitor.lingering = ()
            monitor.notify()
            for _ in range(MAX_TIMEOUTS):
                if not monitor.settle():
                    break
            if lines := dict.fromkeys(locate_line(thread) or "a thread pool" for thread in monitor.running.copy()):
                self.stuck = f". Still waiting: {'; '.join(lines)}"

    def compute_loss(self, model: Any, batch: tuple[Tensor, Tensor]) -> Tensor:
        """Run a forward pass. The student's function receives this method as ``loss_fn``."""
        x, index = batch
        loss: Tensor = model(lambda weights: self._run_forward(weights, x, int(index)))
        return loss

    def _open(self, gate: str, watched: Container[threading.Thread] = ()) -> None:
        self.watched = watched
        self.open_gates.add(gate)
        self.monitor.notify()
        self.monitor.settle()

    def _read_size(self, waiting: queue.Queue[Any]) -> int:
        """Return a queue's size. Delay the first watched thread that finds an item, until the others have taken it."""
        size = _qsize(waiting)
        with self.lock:
            if not size or threading.current_thread() not in self.watched:
                return size
            self.watched = ()
        self.monitor.block(lambda: False, timeout=0)  # The timeout expires once all other threads are blocked.
        return size

    def _enter(self, kind: str, is_last: bool) -> None:
        """Count a "forward" or "backward" pass, and pause it until its gate is open."""
        with self.lock:
            self.passes[kind][threading.current_thread()] += 1
        gate = f"last {kind}" if is_last else kind
        self.monitor.block(lambda: gate in self.open_gates)

    def _stop(self, description: str, hint: str) -> NoReturn:
        self.monitor.fail(Problem(description, hint))
        raise Aborted

    def _start(self, forward: _Pass) -> int:
        """Record a forward pass of training while holding the lock, and return the number of remaining batches."""
        if forward.batch in self.started:
            self._stop(
                "a batch had two forward passes",
                "Each batch must reach exactly one of the forward threads, once.",
            )
        # Stop before the backward passes, because threads that clear the same .grad can crash Python.
        if any(forward.weights[0] is others[0] for others in self.in_flight.values()):
            self._stop(
                "two batches in flight use the same Parameter objects, so they would share .grad",
                "A view belongs to one batch from the start of its forward pass until its backward() has returned.",
            )
        self.started.append(forward.batch)
        self.in_flight[forward.batch] = forward.weights
        self.peak_in_flight = max(self.peak_in_flight, len(self.in_flight))
        return BATCHES - len(self.started)

    def _run_forward(self, weights: list[Tensor], x: Tensor, batch: int) -> Tensor:
        forward = _Pass(get_call_site(), threading.current_thread(), batch, weights)
        remaining = None
        if torch.is_grad_enabled():
            with self.lock:
                if forward.site in self.sites:
                    remaining = self._start(forward)
                else:
                    self.evaluations.append(forward)

        if remaining is not None:
            self._enter("forward", not remaining)
            # A view may be a copy from before the batches that can be in flight with this one.
            self.has_seen_update |= int(weights[0].count_nonzero()) >= BATCHES - sum(self.case) - 1
            # A single backward thread lags by two batches, so that a loss is waiting when the forward threads end.
            # Several lag by one, so that the others have nothing to do while the last forward pass runs.
            forward.is_last = remaining < (2 if self.case.backward == 1 else 1)

        total = torch.zeros(())
        for layer, weight in enumerate(weights):
            total = _ProbeLayer.apply(total, weight, x, partial(self._on_backward, forward, layer))
        return total

    def _on_backward(self, forward: _Pass, layer: int) -> None:
        with self.lock:
            if forward.site not in self.sites:
                # A thread may compute gradients for itself, to log their norm, if that cannot race on .grad.
                accumulates = torch.autograd._is_checkpoint_valid()  # It is False under torch.autograd.grad.
                if forward.thread is threading.current_thread() and (forward.thread is self.caller or not accumulates):
                    return
                self.sites.add(forward.site)
                for other in self.evaluations:
                    if other.site == forward.site:
                        self._start(other)

        batch = forward.batch
        if layer == LAYERS - 1:
            self._enter("backward", forward.is_last)
        else:
            self.is_late[batch, layer] = not list(self.model.parameters())[layer + 1][batch]
        if layer == 0:
            with self.lock:
                self.finished.append(batch)
                self.in_flight.pop(batch, None)


def _run_trial(answer: Callable[..., Any], case: Case, sites: set[Hashable]) -> ObservedCall:
    """Run a case until it discovers no further call site, so that every forward pass of training has been paused."""
    while True:
        known = len(sites)
        trial = ObservedCall(case, sites)
        trial.run(answer)
        if not sites:  # No loss reached another thread. Treating all passes as training shows why.
            others = [forward for forward in trial.evaluations if forward.thread is not trial.caller]
            sites.update(forward.site for forward in others or trial.evaluations)
        if len(sites) == known:
            return trial


def _require_decoupling(trial: ObservedCall) -> None:
    """Raise `Problem` unless F threads run the forward passes and B other threads run the backward passes."""
    forward, backward, _ = trial.case
    if not trial.started:
        raise Problem(
            "no forward pass was started" + trial.stuck,
            "No thread got as far as a call of loss_fn(view, batch).",
        )
    if trial.passes["forward"].keys() & trial.passes["backward"].keys():
        raise Problem(
            "one thread ran both a forward and a backward pass, as in Hogwild!",
            "A forward thread only computes the loss, and hands it to a backward thread through a queue.",
        )
    if not trial.paused_backward:
        threads = len(trial.monitor.started) - 1
        hint = "No thread got as far as a call of loss.backward()."
        if threads < forward + backward:
            hint = (
                f"Only {threads} of {forward + backward} threads had been started. They must all run at the same time, "
                "but join() and target=function() hold up the code that starts the next one."
            )
        elif trial.has_early_end:
            hint = f"A thread ended too early, before the first loss was ready. {_STOP_HINT}"
        raise Problem("no backward pass started while losses were waiting" + trial.stuck, hint)
    counts = [("forward", trial.paused_forward, forward), ("backward", trial.paused_backward, backward)]
    for kind, count, wanted in counts:
        if count != wanted:
            raise Problem(
                f"the number of {kind} passes that can run at once is {count} instead of {wanted}",
                f"The check pauses the {kind} passes and counts them. The count depends on the number of threads, "
                "on the views that they can get, and on any lock that is held during a pass.",
            )


def _require_bound(trial: ObservedCall) -> None:
    """Raise `Problem` unless the number of batches in flight reaches F + B + slack and never exceeds it."""
    limit = sum(trial.case)
    if trial.peak_in_flight > limit:
        hint = (
            "Each batch counts from the start of its forward pass, so that pass must wait while the limit is reached."
        )
        if not trial.case.slack:
            hint += " Note that Queue(maxsize=0) is unbounded."
        raise Problem(f"{trial.peak_in_flight} batches were in flight at once, but the limit is {limit}", hint)
    if trial.paused_in_flight < limit:
        raise Problem(
            f"with slow backward passes, the forward threads stopped at {trial.paused_in_flight} of {limit} batches "
            "in flight",
            "A forward thread may wait only while F + B + slack batches are in flight.",
        )


def _require_shutdown(trial: ObservedCall) -> None:
    """Raise `Problem` unless every batch was trained and every thread ended before the function returned."""
    done = len(set(trial.finished))
    if trial.finished_at_return is not None and trial.finished_at_return < len(trial.finished):
        raise Problem(
            "the function returned while batches were still in flight",
            "It may return only after the last backward pass has finished, however long that takes.",
        )
    if trial.stuck:
        outcome = f"deadlock after {done} of {BATCHES} batches"
        if trial.finished_at_return is not None:
            outcome = "threads were left running"
        hint = "Each of these lines waits for a view, a batch, a loss or a thread that never comes."
        if done == BATCHES:
            hint = (
                "All batches were trained, but these lines still wait. What would end each wait? Note that a sentinel "
                "stops only one thread, and that another thread can take the last item between empty() or qsize() "
                "and get()."
            )
        raise Problem(outcome + trial.stuck, hint)
    if len(trial.started) < BATCHES:
        raise Problem(
            f"only {len(trial.started)} of {BATCHES} batches had a forward pass",
            "Every batch must reach a forward thread, also if the batches do not divide evenly among the threads.",
        )
    if done < BATCHES:
        raise Problem(
            f"only {done} of {BATCHES} batches had a backward pass",
            f"The backward threads stopped too early. {_STOP_HINT}",
        )
    if trial.has_outlived_call:
        raise Problem(
            "the function returned while a backward thread was still running",
            "A thread does not end at the moment when it is told to stop. join() waits for one thread to end.",
        )


def _require_updates(trial: ObservedCall) -> None:
    """Raise `Problem` unless each gradient was applied to the shared model once, during its backward pass."""
    steps = torch.stack(list(trial.model.parameters())).detach() / (-LR * _GRADIENT)  # [layer, batch]. Should be 1.
    applied = steps[steps != 0]
    if not len(applied):
        raise Problem("the weights of the model never changed", _SHARING_HINT)
    if not torch.allclose(applied, torch.ones_like(applied)):
        factor = applied[(applied - 1).abs().argmax()]
        hint = "Each gradient must be applied once, as a step of −lr × gradient."
        if factor > applied.min() > 0:
            hint += " Some were applied more than others. Note that backward() adds to what is left in a view's .grad."
        raise Problem(f"a weight changed by {float(-factor):.6g} × lr × gradient", hint)

    if trial.case.backward > 1:  # Lock-free updates may overwrite each other, so some can be missing.
        return
    if not steps.all():
        raise Problem("some updates did not reach the model", _SHARING_HINT)
    if any(trial.is_late.values()):
        raise Problem(
            "a layer was not yet updated when the backward pass reached the layer before it",
            "Unlike a whole-model update, a layer-wise update happens as soon as the parameter's gradient is ready.",
        )
    if not trial.has_seen_update:
        raise Problem("the forward passes missed updates that had long been applied to the model", _SHARING_HINT)


@expects(EXPECTED, {"modified by an inplace operation": _VERSION_HINT})
def check_pd_asgd(answer: Any) -> str:
    """Check exercise 07.5, in which the student implements PD-ASGD in plain PyTorch.

    The answer is a function ``(model, loss_fn, batches, lr, num_forward, num_backward, slack)`` that trains the model
    in place. It passes if it behaves as `EXPECTED` describes in each of the `CASES`.
    """
    require_function(answer)

    trials = []
    sites: set[Hashable] = set()
    # Check every case for decoupling first. If the passes share a lock, the number of batches in flight depends on
    # which thread acquires it, and only a case with several forward threads exposes the lock itself.
    for case in CASES:
        trial = _run_trial(answer, case, sites)
        trials.append(trial)
        with in_case(f"with {case}"):
            if trial.monitor.error is not None:
                raise trial.monitor.error
            _require_decoupling(trial)
    for trial in trials:
        with in_case(f"with {trial.case}"):
            _require_bound(trial)
            _require_shutdown(trial)
            _require_updates(trial)
    return f"all of this holds with {'; '.join(map(str, CASES))}"
