"""Detection of a learning rate schedule that has stayed in the body of a loop over `minilayup.layup.enumerate`.

Such a schedule counts the rank's own steps, of which a fast rank makes more than DDP and a straggler fewer.

A scheduler of ``torch.optim`` is found when the body calls its ``step()``, whatever that does to the rate. Other code
may set the rate from ``index``, the clock or the loss, all of which are right. It is therefore rejected only once the
rates prove that it counts steps, see `_counts_own_steps`. A counter such as that of timm's schedulers is therefore
found only if it changes the rate early in the first context.
"""

import threading
from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from numbers import Real
from typing import Any, NamedTuple
from unittest.mock import patch

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ..errors import ArgumentError
from ..host.process_state import SharedContext
from .context import OPEN_CONTEXTS
from .epoch_checks import AccumulationCheck
from .loop_checks import get_parameters
from .torch_optimizers import TorchOptimizers

Items = Iterator[tuple[int, Any]]

OWN_STEPS = "so the schedule follows each rank's own number of steps instead of DDP's."


class ObservedRates(NamedTuple):
    """The scheduler steps and learning rates that one rank has observed in its loop's body.

    Attributes:
        scheduler: The class of a scheduler that the body has stepped, or None.
        indices: The index of each of the rank's steps, as 64-bit integers. Empty if the body has changed no rate.
        rates: A hash of all rates at the end of each of these steps, in the same format.
    """

    scheduler: str | None
    indices: bytes
    rates: bytes


class RateCheck:
    """An observer of the learning rates in one loop. Create it in the loop's thread.

    Args:
        optimizers: The optimizers whose rates the loop is responsible for.
        accumulation: Batches per step.
        gradients: The check that knows whether a wrapper fetches batches ahead.
    """

    def __init__(self, optimizers: list[Optimizer], accumulation: int, gradients: AccumulationCheck) -> None:
        self._optimizers = optimizers
        self._accumulation = accumulation
        self._gradients = gradients
        self._thread = threading.current_thread()
        self._stepped: list[str] = []  # The classes of the schedulers that were stepped during the latest batch.
        self._created: set[int] = set()  # The IDs of the optimizers that have received a new scheduler in it.
        self._scheduler: str | None = None
        self._indices = array("q")
        self._rates = array("q")
        self._has_set_rates = False
        self._hooks = ExitStack()
        self._hooks.enter_context(_PATCHES)
        _CHECKS.append(self)
        self._hooks.callback(_CHECKS.remove, self)

    def close(self) -> None:
        """Stop observing the schedulers."""
        self._hooks.close()

    def observe(self, items: Items) -> Items:
        """Yield the items, and stop as ``break`` does once the body has stepped a scheduler.

        An exception here would reach only some ranks, and the others might wait for these in the script's collectives.
        """
        suspects = 0
        for count, (index, batch) in enumerate(items):
            if count == 0:  # A scheduler that counts epochs may have been stepped before the loop.
                self._stepped.clear()
            self._created.clear()
            rates_before = self._hash_rates()
            yield index, batch

            # Only the request for another batch shows that the code since the previous one was the loop's body.
            # A prefetching thread can still ask after a break, when the script steps its scheduler once for the epoch.
            is_prefetched = threading.current_thread() is not self._thread
            stepped, self._stepped = self._stepped, []
            if stepped:
                suspects += 1
                if suspects > is_prefetched:
                    self._scheduler = stepped[0]
                    return
            if (index + 1) % self._accumulation == 0 and not (is_prefetched or self._gradients.looks_ahead):
                self._indices.append(index)
                self._rates.append(self._hash_rates())
                self._has_set_rates |= self._rates[-1] != rates_before

    def _hash_rates(self) -> int:
        rates = (group.get("lr") for optimizer in self._optimizers for group in optimizer.param_groups)
        return hash(tuple(map(_read_rate, rates)))

    def on_scheduler_step(self, scheduler: LRScheduler) -> None:
        """Record a step, unless a context makes it for ``scheduler=``, or the scheduler serves only this batch."""
        if threading.current_thread() is not self._thread:
            return
        rules = (context.rule for context in OPEN_CONTEXTS.copy())
        if any(isinstance(rule, TorchOptimizers) and scheduler in rule.schedulers for rule in rules):
            return
        optimizer = getattr(scheduler, "optimizer", None)
        if optimizer is not None and not list(get_parameters(optimizer)):  # It only computes a built-in rule's rates.
            return
        if scheduler._is_initial:  # The constructor calls step().
            self._created.add(id(optimizer))
        elif id(optimizer) not in self._created:
            self._stepped.append(type(scheduler).__name__)

    def report(self) -> tuple[Any, ...]:
        """Return the fields of this rank's `ObservedRates`."""
        if not self._has_set_rates:
            return self._scheduler, b"", b""
        return self._scheduler, self._indices.tobytes(), self._rates.tobytes()


def check_reports(fields: Iterable[tuple[Any, ...]]) -> None:
    """Raise `ArgumentError` if the ranks' results of `RateCheck.report` show a schedule in the loop's body."""
    reports = list(map(ObservedRates._make, fields))
    for report in reports:
        if report.scheduler is not None:
            raise ArgumentError(
                f"The loop's body calls {report.scheduler}.step(), {OWN_STEPS} Remove that call, and pass "
                "on_step=scheduler.step to context.enumerate. Step a scheduler that counts epochs or needs a metric "
                "after the loop."
            )
    if _counts_own_steps(reports):
        raise ArgumentError(
            f"The loop's body sets the learning rate from a counter, {OWN_STEPS} Move the counter and the rate into "
            "the on_step= function of context.enumerate."
        )


def _counts_own_steps(reports: list[ObservedRates]) -> bool:
    """Return whether the ranks have gone through the same sequence of rates, each at its own pace."""
    histories = [array("q", report.rates) for report in reports]
    common = min(histories, key=len)
    if len(set(common)) < 2 or any(history[: len(common)] != common for history in histories):
        return False
    steps = {pair for report, history in zip(reports, histories) for pair in zip(array("q", report.indices), history)}
    return len(steps) > len({index for index, _ in steps})  # Some index has had two rates.


def _read_rate(rate: Any) -> float:
    """Return a rate, or 0 if it is not a number or reading it would wait for a GPU."""
    if isinstance(rate, Tensor) and rate.is_cpu:
        rate = rate.sum().item()
    return float(rate) if isinstance(rate, Real) else 0.0


def call_unobserved(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a function whose schedulers do not count as stepped by the loop's body."""
    previous = _LOCAL.is_observed
    _LOCAL.is_observed = False
    try:
        return function(*args, **kwargs)
    finally:
        _LOCAL.is_observed = previous


def _observe_step(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def step(scheduler: LRScheduler, /, *args: Any, **kwargs: Any) -> Any:
        # A scheduler that receives its position, as in step(epoch + index / len(loader)), counts nothing.
        has_position = any(value is not None for value in (*args, *kwargs.values()))
        if _LOCAL.is_observed and (not has_position or isinstance(scheduler, ReduceLROnPlateau)):
            for check in _CHECKS.copy():
                check.on_scheduler_step(scheduler)
        return call_unobserved(original, scheduler, *args, **kwargs)  # It may step its base class or other schedulers.

    return step


@contextmanager
def _patch_schedulers() -> Iterator[None]:
    # An optimizer does not know its schedulers, and these have no hooks.
    classes = [LRScheduler]
    for cls in classes:
        classes += [subclass for subclass in cls.__subclasses__() if subclass not in classes]
    with ExitStack() as stack:
        for cls in classes:
            if "step" in vars(cls):
                stack.enter_context(patch.object(cls, "step", _observe_step(cls.step)))
        yield


class _ThreadState(threading.local):
    is_observed = True


_LOCAL = _ThreadState()
_CHECKS: list[RateCheck] = []
_PATCHES = SharedContext(_patch_schedulers)
