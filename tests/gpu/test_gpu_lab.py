"""Lesson 10's prefetching exercise and measured timeline on GPUs."""

import pytest
import torch
from gpus import ONE_GPU, TWO_GPUS, gpu, simulated_only, small_task, two_gpus

import minilayup as lu
from minilayup import course
from minilayup.course import timeline
from tests.course.lessons.lesson_10 import buggy_prefetch


def load_solution():
    namespace = {}
    exec(course.open("10").solution("10.4"), namespace)
    return namespace["prefetch"]


def sum_batches(prefetch, device):
    batches = [torch.full((256, 256), float(k), pin_memory=True) for k in range(6)]
    sums = [batch.mean() for batch in prefetch(gpu, torch.device(device), batches)]
    return torch.stack(sums).tolist()


def test_prefetch_solution_yields_the_batches(device):
    assert sum_batches(load_solution(), device) == list(range(6))


@simulated_only
def test_prefetch_solution_has_no_race(device, races):
    sum_batches(load_solution(), device)
    assert races() == {}


@simulated_only
@pytest.mark.parametrize("mistake", ["no wait", "reversed wait", "no record", "records the side stream", "late wait"])
def test_stream_model_agrees_with_the_race_detector(device, races, mistake):
    sum_batches(buggy_prefetch(mistake), device)
    verdict = course.open("10").grade("10.4", buggy_prefetch(mistake))
    assert bool(races()) == verdict.yours.startswith("race")


@pytest.mark.parametrize(
    ("method", "engine", "devices"),
    [(lu.LayUp(2), "threads", ONE_GPU), pytest.param(lu.DDP(2), "processes", TWO_GPUS, marks=two_gpus)],
    ids=["threads", "processes"],
)
def test_timeline_has_every_pass(method, engine, devices):
    # An evaluation stops the clock, so a forward pass that ran during one would have no duration.
    options = {"samples": 320, "evaluate_every": 320, "batch_size": 16, "progress": False}
    result = lu.train(small_task(), method, engine=engine, devices=devices, **options)
    passes = [span for lane in timeline.extract_spans(result) for span in lane]
    assert all(program.cpu_seconds > 0 for program in result.trace.programs)  # For the "host limits" notice.
    assert len(passes) == 2 * 20
    assert all(span.end > span.start for span in passes)
