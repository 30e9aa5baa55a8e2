"""Tests of the stream model against PyTorch's CUDA notes, and of the styles that exercise 10.4 accepts."""

from collections import deque

import pytest
import torch

from minilayup import course
from minilayup.course.lessons.stream_model import StreamModel


def get_kinds(cuda):
    return [problem.kind for problem in cuda.problems]


@pytest.mark.parametrize("waits", [False, True])
def test_side_stream_must_wait_for_its_input(waits):
    with StreamModel() as cuda:
        side = cuda.Stream()
        matrix = torch.empty((4, 4), device="cuda").normal_(0.0, 1.0)
        if waits:
            side.wait_stream(cuda.default_stream())
        with cuda.stream(side):
            torch.sum(matrix[1:])
    assert get_kinds(cuda) == ([] if waits else ["read"])


@pytest.mark.parametrize("protection", ["none", "record_stream", "wait_stream"])
def test_freed_memory_is_reused_unless_protected(protection):
    with StreamModel() as cuda:
        side = cuda.Stream()
        vector = torch.zeros(4, device="cuda")
        side.wait_stream(cuda.default_stream())
        with cuda.stream(side):
            vector.sum()
        if protection == "record_stream":
            vector.record_stream(side)
        elif protection == "wait_stream":
            cuda.default_stream().wait_stream(side)
        del vector
        torch.ones(4, device="cuda")
    assert get_kinds(cuda) == (["unrecorded"] if protection == "none" else [])


def test_event_covers_only_earlier_work():
    with StreamModel() as cuda:
        with cuda.Stream() as side:
            first = torch.ones(4, device="cuda")
            event = side.record_event()
            second = torch.ones(4, device="cuda")
        event.wait()
        first.sum()
        assert not cuda.problems
        second.sum()
    assert get_kinds(cuda) == ["read"]


def with_events(cuda, device, batches):
    side = cuda.Stream()
    pending = deque()

    def take():
        on_gpu, event = pending.popleft()
        cuda.current_stream().wait_event(event)
        on_gpu.record_stream(cuda.current_stream())
        return on_gpu

    for batch in batches:
        with side:
            pending.append((batch.pin_memory().cuda(non_blocking=True), side.record_event()))
        if len(pending) > 2:
            yield take()
    while pending:
        yield take()


def with_two_buffers(cuda, device, batches):
    side = cuda.Stream()
    buffers = []
    count = 0
    for count, batch in enumerate(batches, start=1):
        if len(buffers) < 2:
            buffers.append(torch.empty(batch.shape, dtype=batch.dtype, device=device))
        cuda.current_stream().wait_stream(side)
        side.wait_stream(cuda.current_stream())
        with cuda.stream(side):
            buffers[(count - 1) % 2].copy_(batch, non_blocking=True)
        if count > 1:
            yield buffers[count % 2]
    cuda.current_stream().wait_stream(side)
    if count:
        yield buffers[(count - 1) % 2]


def with_global_module(cuda, device, batches):
    side = torch.cuda.Stream()
    iterator = iter(batches)

    def preload():
        batch = next(iterator, None)
        with torch.cuda.stream(side):
            return None if batch is None else batch.to(device=device, non_blocking=True).float()

    upcoming = preload()
    while upcoming is not None:
        torch.cuda.current_stream().wait_stream(side)
        current = upcoming
        current.record_stream(torch.cuda.current_stream())
        upcoming = preload()
        yield current


@pytest.mark.parametrize("answer", [with_events, with_two_buffers, with_global_module])
def test_check_accepts_other_correct_styles(answer):
    original = torch.cuda.Stream
    verdict = course.open("10").grade("10.4", answer)
    assert verdict.passed, str(verdict)
    assert torch.cuda.Stream is original


def test_check_quotes_the_failing_line():
    def prefetch(cuda, device, batches):
        for batch in batches:
            batch.record_stream(cuda.current_stream())
            yield batch

    verdict = course.open("10").grade("10.4", prefetch)
    assert "only on GPU tensors" in verdict.yours
    assert "batch.record_stream(cuda.current_stream())" in verdict.hint


def with_stream_context(cuda, device, batches, records=True):
    """Protect each batch with ``record_stream``, or else by making the side stream wait before it allocates."""
    side = cuda.Stream()
    ready = None
    for batch in batches:
        if not records:
            side.wait_stream(cuda.current_stream())
        with cuda.StreamContext(side):
            upcoming = batch.to(device, non_blocking=True)
        if ready is not None:
            yield ready
        cuda.current_stream().wait_stream(side)
        ready = upcoming
        if records:
            ready.record_stream(cuda.current_stream())
    yield ready


@pytest.mark.parametrize("records", [True, False])
@pytest.mark.parametrize("is_global", [True, False])
def test_stream_context_passes_with_either_protection(records, is_global):
    verdict = course.open("10").grade(
        "10.4", lambda cuda, *rest: with_stream_context(torch.cuda if is_global else cuda, *rest, records)
    )
    assert verdict.passed, str(verdict)
