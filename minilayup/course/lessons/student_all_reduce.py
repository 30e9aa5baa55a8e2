"""The check of exercise 02.4, which compares a student's two-process training loop with DistributedDataParallel."""

import inspect
import io
import os
import pickle
import signal
import sys
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torch.nn.utils import parameters_to_vector

from ...errors import ArgumentError, WorkerLost
from ...host.process_state import seeded
from ..exercise import TIMEOUT_HINT, Mistake, explain_error
from .checking import Problem, accepts_arguments, expects, in_case, is_close, reject_mistakes, require_function
from .lockstep import Lockstep, PeerFailed, Violation, locate_caller
from .ranks import call_in_ranks, serialize

WORLD_SIZE = 2
LR = 0.3
TIME_LIMIT = 60  # Seconds. It only ends infinite loops: a correct answer computes for milliseconds.
EXPECTED = "on both ranks, the weights that DistributedDataParallel computes from the same models and batches"

Batch = tuple[Tensor, Tensor]


class _AllReduceCase(NamedTuple):
    """A test case of exercise 02.4.

    Attributes:
        name: The description of the case in a verdict.
        steps: Batches per rank.
        seeds: The seed of each rank's initial weights.
        mistakes: The mistakes that this case is the first to expose, as keyword arguments of `_simulate`.
        hint: Advice for any other mistake.
    """

    name: str
    steps: int
    seeds: tuple[int, int]
    mistakes: list[Mistake]
    hint: str


CASES = [
    _AllReduceCase(
        name="one step from equal weights",
        steps=1,
        seeds=(0, 0),
        mistakes=[
            Mistake(
                {"mixing": [(0, 0), (0, 0)]},
                "the weights do not change",
                "Either the step is zero, or it does not reach the given model: `p = …` only rebinds a name.",
            ),
            Mistake(
                {"mixing": [(1, 1), (1, 1)]},
                "the gradients are summed, not averaged",
                "all_reduce computes a sum. Follow its result to the update, which needs the mean over the ranks.",
            ),
            Mistake(
                {"mixing": [(0.25, 0.25), (0.25, 0.25)]},
                "the step is half as long as it should be",
                "Count the divisions between the loss and the update. ReduceOp.AVG includes one by the world size.",
            ),
            Mistake(
                {"mixing": [(-0.5, -0.5), (-0.5, -0.5)]},
                "the update increases the loss",
                "Follow the sign from the gradient to the update, which must point against the gradient.",
            ),
            *(
                Mistake(
                    {"mixing": [(scale, 0), (0, scale)]},
                    "each rank applies only its local gradient",
                    "The all-reduce must finish between backward() and the update. It works in place, so if you "
                    "pass it a copy of a gradient, use that copy in the update.",
                )
                for scale in (1, 0.5)
            ),
            Mistake(
                {"mixing": [(1, 0), (1, 0)]},
                "both ranks apply rank 0's gradient, so rank 1's batch is wasted",
                "broadcast copies one rank's tensor. Which collective combines the tensors of all ranks?",
            ),
            Mistake(
                {"mixing": [(0.5, 0.5), (0, 0)]},
                "only rank 0 updates its replica",
                "There is no parameter server: every rank applies the update to its own replica.",
            ),
        ],
        hint="Follow one parameter through a step: local gradient, sum over the ranks, mean, update.",
    ),
    _AllReduceCase(
        name="three steps from equal weights",
        steps=3,
        seeds=(0, 0),
        mistakes=[
            Mistake(
                {"accumulates": True},
                "each gradient is added to that of the previous step",
                "backward() accumulates into .grad. Clear the gradients in every step.",
            ),
            Mistake({"max_steps": 1}, "only the first batch is used", "Take one step for every batch in the list."),
        ],
        hint="A single step is correct. Does every step use its own batch, and does anything carry over between steps?",
    ),
    _AllReduceCase(
        name="three steps from different initial weights",
        steps=3,
        seeds=(0, 1),
        mistakes=[
            Mistake(
                {"sources": (0, 1)},
                "the replicas keep their initial difference",
                "Equal updates keep replicas equal only if they start equal. Rank 0's weights do not reach rank 1.",
            ),
            Mistake(
                {"sources": (1, 1)},
                "training starts from rank 1's weights",
                "DistributedDataParallel starts from the weights of rank 0. Check the src argument.",
            ),
        ],
        hint="Before the first forward pass, every parameter on every rank must have the value that it has on rank 0.",
    ),
]


@expects(EXPECTED)
def check_training_loop(answer: Any) -> str:
    """Check exercise 02.4, in which the student implements data-parallel SGD with ``torch.distributed``.

    The answer is a function ``train(model, batches, lr)``, which runs in two processes that form a Gloo group. It
    passes if both replicas end with the weights of DistributedDataParallel in every one of the `CASES`.
    """
    _check_function(answer)

    try:
        payload = serialize(answer)
    except ArgumentError as error:
        raise Problem("a function that uses an unpicklable global variable", str(error)) from None

    try:
        reports = call_in_ranks(_run_answer, WORLD_SIZE, payload)
    except WorkerLost:
        hint = f"Let your function return normally, without ending its process. {TIMEOUT_HINT}"
        raise Problem("a rank's process ended before your function returned", hint) from None

    if problems := [problem for _, problem in reports if problem]:
        # If one rank fails inside a collective, Gloo reports "Connection closed by peer" on the other.
        raise Problem(*min(problems, key=lambda problem: "by peer" in problem[0]))

    for case, *replicas in zip(CASES, *(weights for weights, _ in reports)):
        with in_case(case.name), torch.device("cpu"):  # The notebook may have another default device.
            _diagnose(case, replicas)
    return f"both ranks match DistributedDataParallel in all {len(CASES)} test cases"


def _check_function(answer: Any) -> None:
    """Raise `Problem` if an answer can be rejected without starting a process."""
    require_function(answer)
    if not accepts_arguments(answer, 3):
        raise Problem("a function with another signature", "The check calls train(model, batches, lr).")
    if inspect.isfunction(answer) and not answer.__code__.co_names and not answer.__code__.co_freevars:
        raise Problem(
            "a function that does nothing", "Start with a training loop for one process, then add the collectives."
        )


def _diagnose(case: _AllReduceCase, replicas: Sequence[Tensor]) -> None:
    """Raise `Problem` if the ranks' final weights differ from those of DistributedDataParallel."""
    reference, _ = _simulate(case)
    if all(is_close(weights, reference) for weights in replicas):
        return

    reject_mistakes(case.mistakes, lambda changes: all(map(is_close, replicas, _simulate(case, **changes))))

    if is_close(replicas[0], reference):
        hint = "Follow rank 1 through the function. Does it receive the same values as rank 0, and use them alike?"
        raise Problem("rank 0 is correct, but rank 1 is not", hint)

    parameters = dict(create_model(0).named_parameters())
    sizes = [parameter.numel() for parameter in parameters.values()]
    parts = zip(parameters, replicas[0].split(sizes), reference.split(sizes))
    wrong = [name for name, actual, correct in parts if not is_close(actual, correct)]
    if len(wrong) < len(parameters):
        raise Problem(f"only some parameters are wrong: {', '.join(wrong)}", "How are these treated differently?")

    state = "are equal, but differ from the reference" if is_close(*replicas) else "differ from each other"
    raise Problem(f"the replicas {state}", case.hint)


def create_model(seed: int) -> nn.Module:
    """Create the small MLP of exercises 02.2 and 02.4, which maps 5 features to 4 logits."""
    with seeded(seed):
        return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 4))


def _create_batches(rank: int, steps: int) -> list[Batch]:
    generator = torch.Generator().manual_seed(10 + rank)
    return [(torch.randn(8, 5, generator=generator), torch.randint(4, (8,), generator=generator)) for _ in range(steps)]


def _flatten_weights(model: nn.Module) -> Tensor:
    return parameters_to_vector(model.parameters()).detach().float()


@torch.enable_grad()
def _simulate(
    case: _AllReduceCase,
    mixing: Sequence[tuple[float, float]] = ((0.5, 0.5), (0.5, 0.5)),
    sources: tuple[int, int] = (0, 0),
    accumulates: bool = False,
    max_steps: int | None = None,
) -> list[Tensor]:
    """Compute in this process the final weights of both ranks, for a training loop with a known mistake.

    The defaults give the weights of DistributedDataParallel.

    Args:
        case: The test case.
        mixing: For each rank, the coefficients of the two local gradients in its update.
        sources: For each rank, the rank whose initial weights it starts from.
        accumulates: Whether the gradients are never cleared.
        max_steps: The number of steps after which the loop stops early.
    """
    models = [create_model(case.seeds[source]) for source in sources]
    shards = [_create_batches(rank, case.steps)[:max_steps] for rank in range(WORLD_SIZE)]
    for batches in zip(*shards):
        for model, (x, y) in zip(models, batches):
            if not accumulates:
                model.zero_grad()
            F.cross_entropy(model(x), y).backward()

        for copies in zip(*(model.parameters() for model in models)):
            gradients = torch.stack([copy.grad for copy in copies], dim=-1)
            for copy, coefficients in zip(copies, mixing):
                copy.grad = gradients @ torch.tensor(coefficients, dtype=gradients.dtype)
                copy.detach().sub_(copy.grad, alpha=LR)
    return [_flatten_weights(model) for model in models]


# -- Code that runs in the ranks ---------------------------------------------------------------------------------------


def _join_group() -> tuple[Any, int]:
    """Create the default process group, and return the rendezvous store and this process's rank."""
    timeout = timedelta(seconds=2 * TIME_LIMIT)
    store = TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), timeout=timeout)
    rank = int(os.environ["RANK"])
    dist.init_process_group("gloo", store=store, rank=rank, world_size=WORLD_SIZE, timeout=timeout)

    # One rank can return while the other is still connecting. If the answer failed at once, closing its sockets would
    # make the other rank raise an error that hides the student's.
    store.set(f"joined/{rank}", "")
    store.wait([f"joined/{peer}" for peer in range(WORLD_SIZE)])
    return store, rank


def _run_answer(payload: bytes) -> tuple[list[Tensor], tuple[str, ...]]:
    """Run a student's pickled function on all test cases.

    Returns:
        The final weights of each finished case, and the description and hint of a problem, or () if there is none.
    """

    def on_alarm(*_: object) -> None:
        if lockstep.is_waiting:  # The other rank is the one that is stuck, and it reports its own line.
            return
        description = f"rank {rank} is still running after {TIME_LIMIT} seconds, in {locate_caller()}"
        raise Violation(description, f"Check that every loop ends. {TIMEOUT_HINT}")

    torch.optim.SGD([torch.zeros(1)])  # The first optimizer imports much of PyTorch, which is not the answer's time.
    store, rank = _join_group()
    destroy_process_group = dist.destroy_process_group
    lockstep = Lockstep(store, rank)
    lockstep.install()
    signal.signal(signal.SIGALRM, on_alarm)
    signal.setitimer(signal.ITIMER_REAL, TIME_LIMIT, 1)  # Repeats every second.

    sys.stdout = io.StringIO()  # A check never prints.
    weights = []
    problem: tuple[str, ...] = ()
    try:
        train = pickle.loads(payload)
        for case in CASES:
            model = create_model(case.seeds[rank])
            train(model, _create_batches(rank, case.steps), LR)
            weights.append(_flatten_weights(model))
            lockstep.finish()
    except PeerFailed:
        pass
    except Violation as violation:
        problem = violation.args
    except (Exception, SystemExit) as error:
        verdict = explain_error(error)
        problem = (f"on rank {rank}, {verdict.yours}", verdict.hint)
    signal.setitimer(signal.ITIMER_REAL, 0)

    lockstep.close()
    destroy_process_group()
    return weights, problem
