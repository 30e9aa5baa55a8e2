"""The simulated GPUs capture and replay graphs as CUDA does. Tests that need no detector also run on real GPUs."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest
import torch
from gpus import TWO_GPUS, gpu, simulated_only
from torch import nn


@pytest.fixture(autouse=True)
def stream(device):
    """The current stream during the test. A capture needs one other than the default stream."""
    stream = gpu.Stream(device)
    with gpu.stream(stream), torch.autograd.set_multithreading_enabled(False):
        yield stream
    gpu.synchronize(device)


@contextmanager
def capture():
    graph = gpu.CUDAGraph()
    graph.capture_begin(pool=gpu.graph_pool_handle(), capture_error_mode="thread_local")
    try:
        yield graph
    except RuntimeError:
        with suppress(RuntimeError):  # The error may have invalidated the capture.
            graph.capture_end()
        raise
    graph.capture_end()


@contextmanager
def own_generator():
    default = gpu.default_generators[0]
    own, previous = default.clone_state(), default.graphsafe_get_state()
    default.graphsafe_set_state(own)
    try:
        yield own
    finally:
        default.graphsafe_set_state(previous)


class Text(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(10, 8)
        self.attention = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.2, batch_first=True)
        self.cell = nn.LSTMCell(8, 3)

    def forward(self, tokens):
        return self.cell(self.attention(self.embedding(tokens)).mean(1))[0]


def make_images(device):
    layers = nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.ReLU(inplace=True), nn.MaxPool2d(2), nn.Dropout(0.3)
    model = nn.Sequential(*layers, nn.Flatten(), nn.Linear(36, 3)).to(device, memory_format=torch.channels_last)
    return model, [torch.randn(4, 3, 8, 8).to(device, memory_format=torch.channels_last) for _ in range(2)]


def make_text(device):
    return Text().to(device), [torch.randint(10, (4, 5)).to(device) for _ in range(2)]


@pytest.mark.parametrize("autocast", [False, True], ids=["float32", "bfloat16"])
@pytest.mark.parametrize("make", [make_images, make_text])
def test_replayed_passes_equal_eager_ones(device, no_tf32, make, autocast):
    model, (x, second_batch) = make(device)
    labels = torch.tensor([0, 1, 2, 1], device=device)

    def compute_loss():
        model.zero_grad()
        with torch.autocast(x.device.type, torch.bfloat16, enabled=autocast, cache_enabled=False):
            return nn.functional.cross_entropy(model(x), labels)

    with own_generator() as generator:
        compute_loss().backward()
        with capture() as forward:
            loss = compute_loss()
        with capture() as backward:
            loss.backward()
        replayed = [loss.detach(), *(weight.grad for weight in model.parameters())]

        x.copy_(second_batch)
        for weight in model.parameters():
            weight.detach().mul_(1.5)
        generator.manual_seed(1)
        loss = compute_loss()
        loss.backward()
        eager = [loss.detach(), *(weight.grad for weight in model.parameters())]

    generator.manual_seed(1)
    forward.replay()
    backward.replay()
    torch.testing.assert_close(replayed, eager, rtol=0, atol=0)


def test_capture_changes_no_tensor_or_generator(device):
    model, (x, _) = make_images(device)
    model(x)
    before = {name: value.clone() for name, value in model.state_dict().items()}
    states = torch.get_rng_state(), gpu.get_rng_state(device)
    with capture() as graph:
        assert gpu.is_current_stream_capturing()
        model(x)
    assert not gpu.is_current_stream_capturing()
    torch.testing.assert_close(dict(model.state_dict()), before, rtol=0, atol=0)
    torch.testing.assert_close((torch.get_rng_state(), gpu.get_rng_state(device)), states)

    graph.replay()
    assert model[1].num_batches_tracked == 2
    assert not torch.equal(model[1].running_mean, before["1.running_mean"])


def test_replay_keeps_addresses_and_scalars(device):
    x, scale = torch.ones(2, device=device), torch.tensor(2.0)
    with capture() as graph:
        y = x * scale
    original, x.data = x.data, torch.zeros(2, device=device)
    original.fill_(3)
    scale.fill_(5)
    graph.replay()
    assert y.tolist() == [6, 6]


@pytest.mark.filterwarnings("ignore:The CUDA Graph is empty")
def test_backward_pass_can_be_cut_in_hooks(device):
    weights = [torch.full((2,), value, device=device, requires_grad=True) for value in (2.0, 3.0)]
    pool, graphs = gpu.graph_pool_handle(), []

    def cut(_=None):
        if graphs:
            graphs[-1].capture_end()
        graphs.append(gpu.CUDAGraph())
        graphs[-1].capture_begin(pool=pool, capture_error_mode="thread_local")

    for weight in weights:
        weight.register_post_accumulate_grad_hook(cut)
    cut()
    (weights[0].square() * weights[1]).sum().backward()
    graphs[-1].capture_end()
    for graph in graphs:
        graph.replay()
    assert len(graphs) == 3
    assert [weight.grad.tolist() for weight in weights] == [[12, 12], [4, 4]]


def test_threads_replay_with_their_own_generators(device):
    def draw():
        ones = torch.ones(64, device=device)
        noise = torch.randn_like(ones) + torch.rand_like(ones) + torch.randint(9, (64,), device=device)
        return nn.functional.dropout(ones) + torch.empty_like(ones).bernoulli_(0.5) + noise

    def prepare(seed):
        with own_generator() as generator:
            generator.manual_seed(seed)
            expected = [draw().tolist() for _ in range(20)]
            with capture() as graph:
                values = draw()
        generator.manual_seed(seed)
        return graph, values, expected

    def is_reproduced(prepared):
        graph, values, expected = prepared
        return [graph.replay() or values.tolist() for _ in expected] == expected

    cpu_state = torch.get_rng_state()
    prepared = [prepare(seed) for seed in range(2)]
    gpu.synchronize(device)
    with ThreadPoolExecutor(2) as threads:
        assert all(threads.map(is_reproduced, prepared))
    assert torch.equal(torch.get_rng_state(), cpu_state)


FORBIDDEN = {
    "item": lambda x: x.sum().item(),
    "bool": lambda x: bool(x[0]),
    "to the host": lambda x: x.cpu(),
    "from the host": lambda x: torch.tensor([1.0], device=x.device),
    "list index": lambda x: x[[0, 1]],
    "stream": lambda x: gpu.current_stream().synchronize(),
    "device": lambda x: gpu.synchronize(),
    "event": lambda x: gpu.current_stream().record_event().synchronize(),
    "nonzero": torch.nonzero,
    "masked_select": lambda x: x.masked_select(x > 0),
    "mask": lambda x: x[x > 0],
    "assignment by mask": lambda x: x.index_put_((x > 0,), x.clone()),
    "unique": torch.unique,
    "copy to another GPU": lambda x: x.to(TWO_GPUS[1]),
    "work on another GPU": lambda x: torch.ones(2, device=TWO_GPUS[1]),
}


@simulated_only  # A failed capture can leave PyTorch's CUDA allocator and generator unusable for later tests.
@pytest.mark.parametrize("action", FORBIDDEN.values(), ids=FORBIDDEN)
def test_forbidden_action_raises_and_leaves_the_thread_usable(device, action):
    x = torch.ones(2, device=device)
    with pytest.raises(RuntimeError, match="not permitted when stream is capturing"), capture():
        action(x)
    with capture() as graph:
        x.add_(1)
    graph.replay()
    assert x.tolist() == [2, 2]


@simulated_only
def test_capture_needs_a_stream_other_than_the_default(device):
    with gpu.stream(gpu.default_stream(device)), pytest.raises(RuntimeError, match="non-default stream"):
        gpu.CUDAGraph().capture_begin()


@simulated_only
def test_results_are_nan_until_the_first_replay(device):
    x, counts = torch.ones(2, device=device), gpu.graph_counts()
    with capture() as graph:
        y = x + 1
    assert y.isnan().all()
    graph.replay()
    assert y.tolist() == [2, 2]
    assert gpu.graph_counts() == {"captures": counts["captures"] + 1, "replays": counts["replays"] + 1}


@simulated_only
@pytest.mark.parametrize("waits", [True, False])
def test_race_detector_sees_the_replaying_stream(device, stream, races, waits):
    x, other = torch.ones(2, device=device), gpu.Stream(device)
    gpu.synchronize(device)
    with capture() as graph:
        y = (x + 1) * 2
    with gpu.stream(other):
        graph.replay()
    if waits:
        stream.wait_stream(other)
    y.sum()
    graph.reset()
    torch.ones(2, device=device)  # Would report a hazard if it could reuse the graph's memory.
    assert [race.split(" | ")[1] for race in races()] == ([] if waits else ["written and read"])


@simulated_only
def test_replay_with_a_freed_input_is_a_hazard(device, races):
    x = torch.ones(2, device=device)
    with capture() as graph:
        x.sum()
    del x
    graph.replay()
    assert ["freed, and then used by a replay" in hazard for hazard in races()] == [True]


@simulated_only
def test_reset_and_destruction_free_memory(device):
    x = torch.ones(1000, device=device)
    before = gpu.memory_allocated(device)
    with capture() as first:
        x + 1
    with capture() as second:
        x + 1
    assert gpu.memory_allocated(device) == before + 2 * x.nbytes
    first.reset()
    del second
    assert gpu.memory_allocated(device) == before


@simulated_only
def test_timed_kernels_are_queued_at_each_replay(device):
    from torch_pretend import timing

    with timing.timed() as scheduler:
        with capture() as graph:
            timing.launch(torch.device(device), 1e-3, "note")
        other = gpu.Stream(device)
        with gpu.stream(other):
            graph.replay()
            graph.replay()
        gpu.synchronize(device)
    assert [(kernel.stream, kernel.note) for kernel in scheduler.log] == [((0, other.stream_id), "note")] * 2
