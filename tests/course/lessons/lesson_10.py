"""What lesson 10 shows, and the mistakes that its checks must tell apart."""

from minilayup.course import stored
from minilayup.course.figures import lanes

BUSY, AWAY = lanes.LOADS


def at(workers, load, devices=1):
    name = {0: "one core, real threads", 1: "one device, virtual clock", 2: "two devices, virtual clock"}[devices]
    return f"LaneView workers={workers} load='{load}' device='{name}'"


def never_more_than_the_idle_time(data):
    """One device: N workers that are away half of the time are twice as fast as one, and four no more than that."""
    return [round(speed, 1) for speed in data["speed_ups"]] == [1, 2, 2] and data["busy"] == 1


def as_a_fresh_run_has_it(data):
    """What is stored comes out again, pass by pass."""
    fresh = lanes.virtual(1, AWAY, 2)
    return fresh["passes"] == data["passes"] and fresh["finished"] == data["finished"]


def so_do_real_threads_on_one_core(data):
    """No gain where both compute all the time; where both are away, more than the spread of either explains."""
    core = stored("lesson10")["core"]
    busy, away = core["busy2"], core["away2"]
    return data["speed_up"] < 1.1 and busy["low"] <= 1 and busy["high"] < away["low"]


FINDINGS = [
    (at("two", BUSY), lambda data: [round(speed, 2) for speed in data["speed_ups"]] == [1, 1, 1]),
    (at("two", BUSY), lambda data: data["busy"] == 1 and data["both"] == 0),
    (at("one", AWAY), lambda data: data["busy"] == 0.5),
    (at("two", AWAY), never_more_than_the_idle_time),
    (at("two", AWAY), as_a_fresh_run_has_it),
    (at("two", BUSY, devices=0), so_do_real_threads_on_one_core),
    # two devices: this is scaling
    (at("two", BUSY, devices=2), lambda data: [round(speed, 2) for speed in data["speed_ups"]] == [1, 2, 2]),
    (at("four", AWAY, devices=2), lambda data: round(data["speed_up"], 1) == 4 and data["both"] == 1),
]

MFU = 4.2e12 * 1500 / 64 / 312e12


def timed(warm=True, before=True, after=True, within=False, steps=20, divide=True):
    """A way to time steps, with the mistakes that are asked for."""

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
        "what is left, in place of how many times": ({"mfu": MFU, "most": 1 - MFU}, "ratio"),
    },
    "10.2": {
        "as it stands: only launched": (timed(warm=False, before=False, after=False), "still at work"),
        "waits at the end alone": (timed(warm=False, before=False), "from before"),
        "the first step counts": (timed(warm=False), "first step"),
        "a first step, but nobody waits for it": (timed(before=False), "from before"),
        "waits in every step": (timed(within=True), "overlap"),
        "one step": (timed(steps=1), "too few"),
        "all steps together": (timed(divide=False), "divide"),
        "no clock": (lambda gpu, step: 4.0, "before and after"),
        "a number": (4.0, "function"),
    },
    "10.3": {
        "one worker, the largest batch": ((1, 680), "idle"),
        "more workers, more speed": ((4, 170), "smaller batches"),
        "two workers, as large as one's": ((2, 680), "of its own"),
        "two workers with small batches": ((2, 200), "whatever its size"),
        "the order turned round": ((340, 2), "at most 64"),
    },
}
