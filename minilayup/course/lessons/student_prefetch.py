"""The check of exercise 10.4, which runs a student's prefetching generator on the `StreamModel`."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from ..chart import Chart, open_canvas
from .checking import Problem, expects, in_case, require_function
from .stream_model import COPY_MS, DEVICE, Operation, StreamModel, get_values

BATCHES = 10
STEP_MS = 4.0
BATCH_SHAPE = torch.Size([8, 32])  # Larger than the tensors in which a student may keep statistics.
MAX_BATCHES = 4
IDEAL_MS = COPY_MS + BATCHES * STEP_MS
SERIAL_MS = BATCHES * (COPY_MS + STEP_MS)
ALLOWED_MS = IDEAL_MS + (MAX_BATCHES - 1) * COPY_MS + 0.5  # The first step may wait for a few prefetched batches.
STEP = "the training step"
# The model also replaces these in torch.cuda, so that the verdict never depends on the machine's GPUs.
CUDA_FUNCTIONS = (
    "Event",
    "Stream",
    "StreamContext",
    "current_device",
    "current_stream",
    "default_stream",
    "device",
    "is_available",
    "memory_allocated",
    "set_stream",
    "stream",
    "synchronize",
)

EXPECTED = "every batch on the GPU, in order, with no race, no blocking call, and copies that overlap training steps"
BLOCKING_HINTS = {
    "wait": "Only the compute stream needs to wait, not the host. Use wait_stream or wait_event, which return at once.",
    "value": "The host has to wait for the GPU to obtain a value. Leave the batch on the GPU without reading it.",
    "copy": "By default, a copy returns only when it has finished. Pass non_blocking=True.",
    "pageable": "The batches are pinned, but a tensor that you compute from one on the host is not. Copy the batch.",
}
RACE_HINTS = {
    "read": (
        "Streams are unordered, and the stream that reads the batch did not wait for that batch's copy. "
        "a.wait_stream(b) makes a wait for the work that has been launched on b so far."
    ),
    "write": "Before you refill a buffer, the side stream must wait for its last use. See {line}",
    "unrecorded": (
        "The allocator protects a batch only on the stream that allocated it and on those passed to its "
        "record_stream. The stream that still uses this batch was not among them when the batch was freed."
    ),
    "reuse": (
        "Memory from the default stream may still be in use there. Allocate the batch on the side stream, or make that "
        "stream wait first. See {line}"
    ),
}

Prefetch = Callable[[Any, torch.device, Iterable[Tensor]], Any]


@expects(EXPECTED)
def check_prefetch(answer: Any) -> str:
    """Check exercise 10.4, in which the student overlaps copies to the GPU with training steps.

    The answer is a generator function ``(cuda, device, batches)``. Two training loops consume it. One never waits for
    the GPU, which exposes races. The other reads the loss after every step, which exposes copies that start too late.
    A second epoch on the same streams exposes a race on the last batches of the first.
    """
    require_function(answer, "Submit the function: prefetch.")

    for reads_loss in (False, True):
        cuda = _train(answer, BATCHES, reads_loss)
        _check_overlap(cuda, reads_loss)
    for count in (1, BATCHES):
        earlier = _train(answer, count, reads_loss=False)
        earlier.pool = earlier.streams[1:]
        with in_case("after the last batch, when the next epoch gets the same streams"):
            _train(answer, 1, reads_loss=False, cuda=earlier)
    return f"no race; {_describe_time(cuda)}"


def plot_prefetch(prefetch: Prefetch) -> Chart:
    """Plot when each stream of the `StreamModel` works in a training loop over a generator that passes the check."""
    cuda = _train(prefetch, BATCHES, reads_loss=True)
    with open_canvas(1.8) as canvas:
        axes = canvas.subplots()
        for name, ms, color in (("a copy", COPY_MS, "#9ED9C9"), (STEP, STEP_MS, "#9EC9E2")):
            for batch, operation in enumerate(_find_operations(cuda, name)):
                lane = f"side stream {operation.stream} (copies)" if operation.stream else "default stream (steps)"
                bar = axes.barh(lane, ms, left=operation.done.ms - ms, color=color, edgecolor="black")
                axes.bar_label(bar, [str(batch)], label_type="center")
        axes.set(xlabel="Time (ms), simulated. Each bar shows its batch.", xlim=(0, SERIAL_MS))
    return Chart(
        canvas, "A timeline of the copies and the training steps on their streams.", f"{_describe_time(cuda)}."
    )


class _CountingModel(StreamModel):
    """A model that counts the batches on the GPU by their size, because one tensor can hold many of them."""

    peak_batches = 0

    def allocate(self, values: Tensor) -> Tensor:
        tensor = super().allocate(values)
        batches = sum(block.numel // BATCH_SHAPE.numel() for block in self.blocks)
        self.peak_batches = max(self.peak_batches, batches)
        return tensor


def _train(prefetch: Prefetch, count: int, reads_loss: bool, cuda: _CountingModel | None = None) -> _CountingModel:
    """Run a training loop over ``count`` batches, and raise `Problem` at the first race or wrong batch."""
    cuda = cuda or _CountingModel()
    expected = torch.arange(float(count * BATCH_SHAPE.numel())).reshape(count, *BATCH_SHAPE)
    batches = [cuda.pin(batch.clone()) for batch in expected]
    received = 0
    with mock.patch.multiple(torch.cuda, **{name: getattr(cuda, name) for name in CUDA_FUNCTIONS}), cuda:
        output = prefetch(cuda, DEVICE, _Loader(batches))
        if not isinstance(output, Iterable) or isinstance(output, Tensor):
            raise Problem(f"a function that returns {type(output).__name__}", "Use yield to provide each batch.")

        for batch in output:
            _check_problems(cuda)
            if not isinstance(batch, Tensor) or not batch.is_cuda:
                name = "a host tensor" if isinstance(batch, Tensor) else type(batch).__name__
                raise Problem(f"yielded {name}", "Yield the GPU tensor that the copy returns, and nothing else.")
            if cuda.current_stream() is not cuda.default_stream():
                raise Problem(
                    "the training step runs on your side stream",
                    "The stream that is current at the yield, for example in a with block, stays current for the step.",
                )

            step = cuda.launch(STEP, STEP_MS, reads=[batch], has_workspace=True)
            _check_problems(cuda)
            if received == count or not torch.equal(get_values(batch), expected[received]):
                raise Problem(
                    f"step {received} of {count} received the wrong batch",
                    "Each batch must be yielded once, in order and unchanged. Trace which batch each yield refers to.",
                )
            if reads_loss:
                cuda.host = cuda.host.join(step.done)
            received += 1
            del batch

    _check_problems(cuda)
    if received < count:
        raise Problem(
            f"yielded {received} of {count} batches",
            "The generator ended too early. When the input runs out, which batches have not been yielded yet?",
        )
    return cuda


class _Loader:
    """An iterable that, like a DataLoader, has a length but cannot be indexed."""

    def __init__(self, batches: list[Tensor]) -> None:
        self._batches = batches

    def __iter__(self) -> Iterator[Tensor]:
        return iter(self._batches)

    def __len__(self) -> int:
        return len(self._batches)


def _check_problems(cuda: _CountingModel) -> None:
    if cuda.problems:
        problem = cuda.problems[0]
        if problem.kind in BLOCKING_HINTS:
            raise Problem(f"{problem.description}, in {problem.line}", BLOCKING_HINTS[problem.kind])
        raise Problem(problem.description, RACE_HINTS[problem.kind].format(line=problem.line))
    if cuda.peak_batches > MAX_BATCHES:
        raise Problem(
            f"more than {MAX_BATCHES} batches on the GPU at once",
            "A real dataset does not fit in GPU memory. The limit counts the batches that are copied ahead, and every "
            "yielded batch that a variable still refers to.",
        )


def _find_operations(cuda: StreamModel, name: str) -> list[Operation]:
    return [operation for operation in cuda.operations if operation.name == name]


def _check_overlap(cuda: StreamModel, reads_loss: bool) -> None:
    steps = _find_operations(cuda, STEP)
    if steps[-1].done.ms <= ALLOWED_MS:
        return
    loop = "that calls loss.item() after every step" if reads_loss else "that never waits for the GPU"
    raise Problem(f"in a loop {loop}, {_describe_time(cuda)}", _explain_lost_overlap(cuda, steps, reads_loss))


def _describe_time(cuda: StreamModel) -> str:
    total = max(operation.done.ms for operation in cuda.operations)
    return f"{BATCHES} batches take {total:.0f} ms ({SERIAL_MS:.0f} ms without overlap, {IDEAL_MS:.0f} ms at best)"


def _explain_lost_overlap(cuda: StreamModel, steps: list[Operation], reads_loss: bool) -> str:
    copies = _find_operations(cuda, "a copy")
    if any(copy.stream == 0 for copy in copies[1:]):
        return "Your copies and the steps are on the same stream, which runs them in order. Copy on a side stream."
    if len(copies) > BATCHES:
        return f"You made {len(copies)} copies. Copy each batch only once."

    middle = BATCHES // 2
    step = steps[middle]
    if any(copy.precedes(step.done) for copy in copies[middle + 1 :]):
        return (
            "The step also waits for the next batch's copy. wait_stream covers everything launched so far, so call it "
            "before you launch the next copy, or wait for an event instead."
        )
    if not reads_loss:
        return "Each copy waits for the previous step. Launch the next copy before you yield, or remove that wait."
    return "The host is blocked until the step ends, so the next copy starts too late. Launch it before you yield."
