"""Test data for lesson 10: the findings its figure must show and the wrong answers its checks must recognize."""

from minilayup.course import stored
from minilayup.course.figures import lanes

BUSY, AWAY = lanes.LOADS


def state(workers, load, devices=1):
    name = {0: "one core, real threads", 1: "one device, virtual clock", 2: "two devices, virtual clock"}[devices]
    return f"LaneView workers={workers} load='{load}' device='{name}'"


def speedup_is_limited_by_idle_time(data):
    """Check that workers that use one device half of the time reach a speedup of 2, even with four workers."""
    return [round(speed, 1) for speed in data["speed_ups"]] == [1, 2, 2] and data["busy"] == 1


def matches_new_run(data):
    """Check that a new run reproduces every stored pass."""
    fresh = lanes.virtual(1, AWAY, 2)
    return fresh["passes"] == data["passes"] and fresh["finished"] == data["finished"]


def real_threads_match_simulation(data):
    """Check that two real threads on one core gain significantly only if they leave it idle part of the time."""
    core = stored("lesson10")["core"]
    busy = core["busy2"]
    away = core["away2"]
    return data["speed_up"] < 1.1 and busy["low"] <= 1 and busy["high"] < away["low"]


FINDINGS = [
    (state("two", BUSY), lambda data: [round(speed, 2) for speed in data["speed_ups"]] == [1, 1, 1]),
    (state("two", BUSY), lambda data: data["busy"] == 1 and data["both"] == 0),
    (state("one", AWAY), lambda data: data["busy"] == 0.5),
    (state("two", AWAY), speedup_is_limited_by_idle_time),
    (state("two", AWAY), matches_new_run),
    (state("two", BUSY, devices=0), real_threads_match_simulation),
    # Only a second device gives real scaling.
    (state("two", BUSY, devices=2), lambda data: [round(speed, 2) for speed in data["speed_ups"]] == [1, 2, 2]),
    (state("four", AWAY, devices=2), lambda data: round(data["speed_up"], 1) == 4 and data["both"] == 1),
]

MFU = 4.2e12 * 1500 / 64 / 312e12


def buggy_timer(warm=True, before=True, after=True, within=False, steps=20, divide=True):
    """Return a timing function for exercise 10.2 with the selected mistakes."""

    def ms(gpu, step):
        if warm:
            step()
        if before:
            gpu.synchronize()
        start = gpu.now()
        for _ in range(steps):
            step()
            if within:
                gpu.synchronize()
        if after:
            gpu.synchronize()
        return (gpu.now() - start) / (steps if divide else 1)

    return ms


MUTANTS = {
    "10.1": {
        "two workers double the speed": ({"mfu": MFU, "most": 2}, "do not double"),
        "one GPU, so nothing can be gained": ({"mfu": MFU, "most": 1}, "would allow more"),
        "the forward pass alone": ({"mfu": MFU / 3, "most": 3 / MFU}, "backward pass is work"),
        "the peak of another format": ({"mfu": MFU * 16, "most": 1 / (MFU * 16)}, "float32 peak"),
        "operations of a batch, samples a second": ({"mfu": MFU * 64, "most": 1 / (MFU * 64)}, "how many batches"),
        "per cent": ({"mfu": 100 * MFU, "most": 1 / MFU}, "per cent"),
        "a difference instead of a ratio": ({"mfu": MFU, "most": 1 - MFU}, "ratio"),
    },
    "10.2": {
        "unrepaired: no synchronization": (buggy_timer(warm=False, before=False, after=False), "still at work"),
        "waits at the end alone": (buggy_timer(warm=False, before=False), "from before"),
        "the first step counts": (buggy_timer(warm=False), "first step"),
        "no synchronization after warmup": (buggy_timer(before=False), "from before"),
        "waits in every step": (buggy_timer(within=True), "overlap"),
        "one step": (buggy_timer(steps=1), "too few"),
        "all steps together": (buggy_timer(divide=False), "divide"),
        "no clock": (lambda gpu, step: 4.0, "before and after"),
        "a number": (4.0, "function"),
    },
    "10.3": {
        "one worker, the largest batch": ((1, 680), "idle"),
        "more workers, more speed": ((4, 170), "smaller batches"),
        "two workers with the largest batch": ((2, 680), "of its own"),
        "two workers with small batches": ((2, 200), "whatever its size"),
        "swapped values": ((340, 2), "at most 64"),
    },
}
