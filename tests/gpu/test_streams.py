"""Streams: passes and writes on the view's own, two views at the same time, puts on a side stream."""

import json
import threading
from collections import defaultdict
from dataclasses import dataclass, field

import torch
from gpus import gpu, real
from torch import nn

import minilayup as lu
from minilayup.runtime.gpu.streams import SideStreams

OVERLAP = 0.3  # of the shorter stream's time, at least, another stream is computing too


@dataclass(frozen=True)
class Noting(lu.Hogwild):
    """Hogwild! by layer; notes where each write was launched from."""

    notes: list = field(default_factory=list)

    def programs(self, run):
        x = run.replica()

        def worker():
            thread = threading.get_ident()

            def on_layer(view, layer, grads):
                here = gpu.current_stream(), threading.get_ident()
                self.notes.append(here == (view.stream, thread))
                run.write(view, layer, grads)

            view = run.view(x, on_layer)
            for _, batch in zip(range(20), run.batches(0)):
                view.backward(view.forward(batch))

        return [lu.Program(i, worker) for i in range(self.workers)]


def test_writes_are_launched_by_the_calling_thread_on_the_views_stream(device):
    method = Noting(2)
    task = lu.tasks.fashion_mnist("mlp")
    lu.train(task, method, devices=[device], samples=40 * 64, progress=False)
    assert len(method.notes) >= 40 and all(method.notes)


class LongKernels(nn.Module):
    """Kernels that take long and leave most of a GPU free: cumulative sums down a few columns, one thread for each."""

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(64, 64) for _ in range(4))

    def forward(self, x):
        for layer in self.layers:
            x = layer(x).cumsum(0) / len(x)
        return x


def overlap(trace):
    """Of the two streams with the most kernel time in a profiler's trace: the share of the shorter one's time during
    which the other one computes, and both times in ms."""
    spans = defaultdict(list)
    for event in json.loads(trace.read_text())["traceEvents"]:
        if event.get("cat") == "kernel":
            spans[event["args"]["stream"]].append((event["ts"], event["ts"] + event["dur"]))
    assert len(spans) >= 2, f"all kernels ran on the streams {list(spans)}"
    one, two = sorted(spans.values(), key=lambda own: -sum(end - start for start, end in own))[:2]
    both = sum(max(0.0, min(a[1], b[1]) - max(a[0], b[0])) for a in one for b in two)
    times = [sum(end - start for start, end in own) for own in (one, two)]
    return both / min(times), [time / 1e3 for time in times]


@real
def test_two_views_compute_at_the_same_time(device, note, tmp_path):
    x = torch.randn(4 * 4096, 64)
    task = lu.Task(LongKernels, x, x[:64], lambda module, batch: module(batch).square().mean())
    settings = {"devices": [device], "batch_size": 4096, "progress": False, "evaluate_every": 10**6}
    lu.train(task, lu.Hogwild(2), samples=4 * 4096, **settings)  # whatever is done once is done
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) as profile:
        lu.train(task, lu.Hogwild(2), samples=16 * 4096, **settings)
    profile.export_chrome_trace(str(tmp_path / "trace.json"))
    share, times = overlap(tmp_path / "trace.json")
    note(f"two views: share of kernel time with both computing (at least {OVERLAP})", f"{share:.2f}")
    note("two views: ms of kernels on each stream", ", ".join(f"{time:.1f}" for time in times))
    assert share >= OVERLAP


def test_what_is_done_aside_comes_after_what_was_launched_and_before_what_waits(device):
    where = torch.device(device)
    sides, mine = SideStreams(), gpu.Stream(where)
    w, peer = torch.zeros(1_000_000, device=where), torch.zeros(1_000_000, device=where)
    mine.wait_stream(gpu.default_stream(where))
    for _ in range(100):
        with gpu.stream(mine):
            for stream in sides.of(0):
                mine.wait_stream(stream)
            w.add_(1.0)
            with sides(0, where, where):
                peer.add_(w)
                assert gpu.current_stream(where) in sides.of(0)
            assert gpu.current_stream(where) == mine
    gpu.synchronize(where)
    assert torch.equal(peer, torch.full_like(peer, sum(range(1, 101))))
