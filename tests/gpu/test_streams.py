"""CUDA streams: updates run on the view's stream, views overlap, and sends use side streams."""

import json
import threading
from collections import defaultdict
from dataclasses import dataclass, field

import torch
from gpus import gpu, real_only
from torch import nn

import minilayup as lu
from minilayup.runtime.gpu.streams import PooledSideStreams

MIN_OVERLAP = 0.3  # fraction of the less busy stream's kernel time


@dataclass(frozen=True)
class StreamCheckingHogwild(lu.Hogwild):
    """Layer-wise Hogwild! that records whether each update is launched by its worker's thread on the view's stream."""

    checks: list = field(default_factory=list)

    def programs(self, run):
        replica = run.replica()

        def worker():
            thread = threading.get_ident()

            def on_layer(view, layer, grads):
                self.checks.append(gpu.current_stream() == view.stream and threading.get_ident() == thread)
                run.write(view, layer, grads)

            view = run.view(replica, on_layer)
            for _, batch in zip(range(20), run.batches(0)):
                view.backward(view.forward(batch))

        return [lu.Program(i, worker) for i in range(self.workers)]


def test_updates_are_launched_by_the_worker_thread_on_the_view_stream(device):
    method = StreamCheckingHogwild(2)
    task = lu.tasks.fashion_mnist("small-mlp")
    lu.train(task, method, devices=[device], samples=40 * 64, progress=False)
    assert len(method.checks) >= 40
    assert all(method.checks)


class LongKernels(nn.Module):
    """A model with long kernels that leave most of the GPU idle: cumulative sums with one GPU thread per column."""

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(64, 64) for _ in range(4))

    def forward(self, x):
        for layer in self.layers:
            x = layer(x).cumsum(0) / len(x)
        return x


def measure_overlap(trace):
    """Measure the overlap of the two busiest streams in a profiler trace.

    Returns:
        The fraction of the less busy stream's kernel time that overlaps the other's, and both kernel times in ms.
    """
    spans = defaultdict(list)
    for event in json.loads(trace.read_text())["traceEvents"]:
        if event.get("cat") == "kernel":
            spans[event["args"]["stream"]].append((event["ts"], event["ts"] + event["dur"]))
    assert len(spans) >= 2, f"all kernels ran on the streams {list(spans)}"

    first, second = sorted(spans.values(), key=sum_durations, reverse=True)[:2]
    concurrent = 0.0
    for start, end in first:
        for other_start, other_end in second:
            concurrent += max(0.0, min(end, other_end) - max(start, other_start))
    times = [sum_durations(first), sum_durations(second)]
    return concurrent / min(times), [time / 1e3 for time in times]


def sum_durations(spans):
    return sum(end - start for start, end in spans)


@real_only
def test_kernels_of_two_views_overlap(device, note, tmp_path):
    x = torch.randn(4 * 4096, 64)
    task = lu.Task(LongKernels, x, x[:64], lambda module, batch: module(batch).square().mean())
    settings = {"devices": [device], "batch_size": 4096, "progress": False, "evaluate_every": 10**6}
    lu.train(task, lu.Hogwild(2), samples=4 * 4096, **settings)  # warm-up
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) as profile:
        lu.train(task, lu.Hogwild(2), samples=16 * 4096, **settings)
    profile.export_chrome_trace(str(tmp_path / "trace.json"))
    share, times = measure_overlap(tmp_path / "trace.json")
    note(f"two views: share of kernel time with both computing (at least {MIN_OVERLAP})", f"{share:.2f}")
    note("two views: ms of kernels on each stream", ", ".join(f"{time:.1f}" for time in times))
    assert share >= MIN_OVERLAP


def test_side_stream_work_is_ordered_between_batches(device):
    device = torch.device(device)
    side_streams = PooledSideStreams()
    worker_stream = gpu.Stream(device)
    local = torch.zeros(1_000_000, device=device)
    peer = torch.zeros(1_000_000, device=device)
    worker_stream.wait_stream(gpu.default_stream(device))
    for _ in range(100):
        with gpu.stream(worker_stream):
            for stream in side_streams.of(0):
                worker_stream.wait_stream(stream)
            local.add_(1.0)
            with side_streams(0, device, device):
                peer.add_(local)
                assert gpu.current_stream(device) in side_streams.of(0)
            assert gpu.current_stream(device) == worker_stream
    gpu.synchronize(device)
    assert torch.equal(peer, torch.full_like(peer, sum(range(1, 101))))
