"""Lesson 10's lanes: a stream comes to a pass after its thread has launched it."""

import minilayup as lu
from minilayup.course.figures import lanes


def test_streams_and_threads_are_on_one_clock(device, note):
    task = lu.tasks.fashion_mnist("cnn")
    found = lanes.measure(task, device, tries=2)
    for load, by_workers in found["loads"].items():
        note(f"1, 2, 4 workers that {load}: times one", [round(speed, 2) for speed in lanes.speed_ups(by_workers)])
    two = found["loads"][lanes.LOADS[0]]["2"]
    assert two["lanes"] == ["thread 0", "thread 1", "stream 0", "stream 1"]
    starts = {lane: {} for lane in ("stream", "thread")}
    for lane, kind, batch, start, _ in two["passes"]:
        starts[lane.split()[0]][kind, batch] = start
    both = starts["stream"].keys() & starts["thread"].keys()
    assert both and all(starts["stream"][key] >= starts["thread"][key] - 1e-4 for key in both)
