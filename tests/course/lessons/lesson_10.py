"""Test data for lesson 10: the wrong answers that its checks must recognize."""

import torch

MFU = 4.2e12 * 1500 / 64 / 312e12


def buggy_timer(warm=1, before=True, after=True, within=False, steps=20, divisor=None):
    """Return a timing function for exercise 10.2 with the selected mistakes."""

    def ms(gpu, step):
        for _ in range(warm):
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
        return (gpu.now() - start) / (divisor or steps)

    return ms


def buggy_prefetch(mistake):
    """Return a generator function for exercise 10.4 with one mistake."""

    def prefetch(cuda, device, batches):
        main = cuda.current_stream()
        side = main if mistake == "one stream" else cuda.Stream()
        ready = None
        batches = list(batches)
        for batch in batches:
            if mistake == "synchronize":
                side.synchronize()
            elif mistake == "reversed wait":
                side.wait_stream(main)
            elif mistake not in ("no wait", "late wait"):
                main.wait_stream(side)

            with cuda.stream(side):
                source = batch.clone() if mistake == "pageable" else batch
                upcoming = source.to(device, non_blocking=mistake != "blocking")
                if mistake == "reads":
                    upcoming.sum().item()
            is_skipped = mistake == "no record for the last" and batch is batches[-1]
            if mistake != "no record" and not is_skipped:
                upcoming.record_stream(side if mistake == "records the side stream" else main)
            if mistake == "late wait":
                main.wait_stream(side)

            if ready is not None:
                yield ready
            ready = upcoming
        main.wait_stream(side)
        if ready is not None and mistake != "drops the last":
            yield ready

    return prefetch


def without_lookahead(cuda, device, batches, waits_for_step=False):
    side = cuda.Stream()
    for batch in batches:
        if waits_for_step:
            side.wait_stream(cuda.current_stream())
        with cuda.stream(side):
            on_gpu = batch.to(device, non_blocking=True)
        cuda.current_stream().wait_stream(side)
        on_gpu.record_stream(cuda.current_stream())
        yield on_gpu


def yields_on_side_stream(cuda, device, batches):
    with cuda.stream(cuda.Stream()):
        for batch in batches:
            yield batch.to(device, non_blocking=True)


def refills_buffer(cuda, device, batches, allocates_once=True):
    side = cuda.Stream()
    buffer = None
    for batch in batches:
        if buffer is None or not allocates_once:
            buffer = torch.empty_like(batch, device=device)
        with cuda.stream(side):
            buffer.copy_(batch, non_blocking=True)
        cuda.current_stream().wait_stream(side)
        yield buffer


def copies_into_one_tensor(cuda, device, batches):
    yield from torch.stack(list(batches)).pin_memory().to(device, non_blocking=True)


def loops_forever(cuda, device, batches):
    while True:
        cuda.current_stream().wait_stream(cuda.Stream())


MUTANTS = {
    "10.1": {
        "two workers double the speed": ({"mfu": MFU, "most": 2}, "do not double"),
        "one GPU, so nothing can be gained": ({"mfu": MFU, "most": 1}, "would allow more"),
        "the forward pass alone": ({"mfu": MFU / 3, "most": 3 / MFU}, "forward pass alone"),
        "the peak of another format": ({"mfu": MFU * 16, "most": 1 / (MFU * 16)}, "float32 peak"),
        "FLOPs per batch times samples per second": ({"mfu": MFU * 64, "most": 1 / (MFU * 64)}, "how many batches"),
        "a percentage": ({"mfu": 100 * MFU, "most": 1 / MFU}, "percent"),
        "a difference instead of a ratio": ({"mfu": MFU, "most": 1 - MFU}, "ratio"),
    },
    "10.2": {
        "unrepaired: no synchronization": (buggy_timer(warm=0, before=False, after=False), "still running"),
        "synchronizes only at the end": (buggy_timer(warm=0, before=False), "earlier work"),
        "the first step counts": (buggy_timer(warm=0), "first step"),
        "no synchronization after warmup": (buggy_timer(before=False), "earlier work"),
        "synchronizes in every step": (buggy_timer(within=True), "overlap"),
        "one step": (buggy_timer(steps=1), "too few"),
        "all steps together": (buggy_timer(divisor=1), "20 steps between"),
        "19 steps divided by 20": (buggy_timer(steps=19, divisor=20), "19 steps between"),
        "20 steps divided by 19": (buggy_timer(divisor=19), "20 steps between"),
        "1,000 steps divided by 1,001": (buggy_timer(steps=1000, divisor=1001), "1000 steps between"),
        "a long run without a warmup": (buggy_timer(warm=0, steps=10_000), "first step"),
        "a long run with one of three fixes": (buggy_timer(warm=0, before=False, steps=1000), "earlier work"),
        "floor division": (lambda gpu, step: buggy_timer(divisor=1)(gpu, step) // 20, "100 ms, for"),
        "no clock": (lambda gpu, step: 4.0, "before and after"),
        "a number": (4.0, "function"),
    },
    "10.3": {
        "one worker, the largest batch": ((1, 680), "idle"),
        "more workers, more speed": ((4, 170), "smaller batches"),
        "two workers with the largest batch": ((2, 680), "its own batch"),
        "two workers with small batches": ((2, 200), "fixed cost per batch"),
        "one sample too few": ((2, 265), "9,298 samples/s"),
        "one sample too many": ((2, 341), "40.1 GB"),
        "swapped values": ((340, 2), "at most 64"),
    },
    "10.4": {
        "a blocking copy": (buggy_prefetch("blocking"), "non_blocking=True"),
        "a copy from pageable memory": (buggy_prefetch("pageable"), "pinned"),
        "no side stream": (buggy_prefetch("one stream"), "same stream"),
        "no wait": (buggy_prefetch("no wait"), "wait for that batch's copy"),
        "the wrong stream waits": (buggy_prefetch("reversed wait"), "wait for that batch's copy"),
        "the host waits": (buggy_prefetch("synchronize"), "side.synchronize()"),
        "the host reads the batch": (buggy_prefetch("reads"), "upcoming.sum().item()"),
        "no record_stream": (buggy_prefetch("no record"), "record_stream"),
        "no record_stream for the last batch": (buggy_prefetch("no record for the last"), "after the last batch"),
        "record_stream with the side stream": (buggy_prefetch("records the side stream"), "record_stream"),
        "waits after launching the next copy": (buggy_prefetch("late wait"), "next batch's copy"),
        "drops the last batch": (buggy_prefetch("drops the last"), "9 of 10"),
        "no lookahead": (without_lookahead, "starts too late"),
        "copies wait for steps": (lambda *args: without_lookahead(*args, waits_for_step=True), "previous step"),
        "copies all batches first": (lambda *args: list(without_lookahead(*args)), "does not fit"),
        "copies all batches as one tensor": (copies_into_one_tensor, "does not fit"),
        "yields inside the with block": (yields_on_side_stream, "current at the yield"),
        "refills a buffer that is in use": (refills_buffer, "refill"),
        "allocates on the default stream": (lambda *args: refills_buffer(*args, False), "allocate the batch"),
        "yields host tensors": (lambda cuda, device, batches: batches, "host tensor"),
        "an endless loop": (loops_forever, "never end"),
    },
}
