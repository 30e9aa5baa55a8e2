"""Lesson 10's timeline shows threads and CUDA streams on a common clock."""

from gpus import IS_SIMULATED

import minilayup as lu
from minilayup.course.figures import lanes


def test_stream_has_the_passes_of_its_thread(device, note):
    task = lu.tasks.fashion_mnist("cnn")
    measurements = lanes.measure(task, device, tries=2, batches=20 if IS_SIMULATED else 80)
    for load, by_workers in measurements["loads"].items():
        note(
            f"1, 2, 4 workers, each of which {load}: speedup over 1 worker",
            [round(speed, 2) for speed in lanes.speed_ups(by_workers)],
        )

    two_workers = measurements["loads"][lanes.LOADS[0]]["2"]
    assert two_workers["lanes"] == ["thread 0", "thread 1", "stream 0", "stream 1"]
    starts = {lane: {} for lane in ("stream", "thread")}
    for lane, phase, batch, start, _ in two_workers["passes"]:
        starts[lane.split()[0]][phase, batch] = start
    assert starts["stream"]
    assert starts["stream"].items() <= starts["thread"].items()
