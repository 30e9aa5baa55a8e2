"""Block-wise methods on GPUs: placement, agreement with the CPU, stream order and checkpoints."""

import copy
import gc
import threading
from collections import Counter
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from gpus import IS_SIMULATED, ONE_GPU, TWO_GPUS, flatten_state, gpu, placements, simulated_only, two_gpus
from torch import nn

import minilayup as lu
from minilayup.methods.blockwise.channel import LatestValue
from minilayup.weights.memory import Memory

pytestmark = [two_gpus, pytest.mark.slow, pytest.mark.usefixtures("no_tf32")]

X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1)
RULE = lu.rules.SGD(0.1, momentum=0.9)

# The weights that these methods produce do not depend on the timing of their threads.
METHODS = [
    lu.SyncPipeline(3),
    lu.Pipeline(3),
    lu.DirectFeedbackAlignment(3),
    lu.DNI(3),
    lu.Greedy(3),
    lu.BLL(3, feedback="direct"),
]
VARIANTS = [lu.SyncPipeline(3, split=True), lu.Pipeline(3, "live", compensated=True), lu.BLL(3, feedback="released")]
methods = pytest.mark.parametrize("method", METHODS, ids=str)


@pytest.fixture(autouse=True)
def no_races(request):
    """Each block has one writer, so not even the weights may race."""
    get_races = request.getfixturevalue("races") if IS_SIMULATED else dict
    yield
    assert get_races() == {}


def make_mlp(after=lambda: nn.BatchNorm1d(4, affine=False)):
    return nn.Sequential(nn.Linear(4, 4), nn.Tanh(), after(), nn.Linear(4, 4), nn.Tanh(), after(), nn.Linear(4, 4))


def make_task(model=make_mlp, x=X, y=Y, loss=lu.tasks.classification_loss):
    return lu.Task(model, (x, y), (x[:8], y[:8]), loss)


def train(method, devices, task=None, **options):
    defaults = {"samples": 48, "evaluate_every": 24, "rule": None if "optimizer" in options else RULE}
    task = task or make_task()
    return lu.train(task, method, devices=devices, batch_size=8, shuffle=False, progress=False, **defaults | options)


def assert_same_weights(actual, expected, atol=2e-5):
    torch.testing.assert_close(flatten_state(actual), flatten_state(expected), rtol=0, atol=atol)


def assert_matches_cpu(method, devices=TWO_GPUS, task=None, atol=2e-5, **options):
    result = train(method, devices, task, **options)
    expected = train(method, ["cpu"], task, **options | {"engine": "virtual"})
    assert_same_weights(result, expected, atol)
    assert result.score == pytest.approx(expected.score, abs=10 * atol)
    assert result.bytes_put == expected.bytes_put
    assert {str(tensor.device) for tensor in result.model.state_dict().values()} == {devices[0]}


@placements
@pytest.mark.parametrize("method", METHODS + VARIANTS, ids=str)
def test_result_matches_the_cpu(method, devices):
    assert_matches_cpu(method, devices)


@pytest.mark.parametrize("split", [False, True])
def test_sync_pipeline_clips_across_devices_like_torch(split):
    torch.manual_seed(0)
    model = make_mlp(nn.Identity)
    task = make_task(copy.deepcopy(model))
    result = train(lu.SyncPipeline(3, split), TWO_GPUS, task, micro_batches=2, max_grad_norm=0.1, evaluate_every=96)

    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    losses = []
    for x, y in zip(X.split(8), Y.split(8)):
        optimizer.zero_grad()
        loss = F.cross_entropy(model(x), y)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        losses.append(loss.item())
    torch.testing.assert_close(result.model.state_dict(), model.state_dict(), check_device=False)
    assert result.points[-1].loss == pytest.approx(sum(losses) / len(losses), abs=1e-5)


@pytest.mark.parametrize("link", [None, lu.Link(latency=1e-4)])
def test_chained_feedback_crosses_devices(monkeypatch, link):
    sent = []
    received = []
    put, get = LatestValue.put, LatestValue.get
    monkeypatch.setattr(LatestValue, "put", lambda self, batch, b: (sent.append(b), put(self, batch, b)))
    monkeypatch.setattr(LatestValue, "get", lambda self, batch: received.append(get(self, batch)) or received[-1])
    train(lu.BLL(3), TWO_GPUS, link=link)

    for index, b in enumerate(received):
        assert str(b.device) == TWO_GPUS[0]
        assert any(torch.allclose(b.cpu(), earlier.cpu()) for earlier in sent[: max(index, 1)])
    assert link or not torch.equal(received[-1], received[0])


def test_state_is_stored_round_robin(monkeypatch):
    sizes = {device: [] for device in ("cpu", *TWO_GPUS)}
    allocate = Memory._tensor

    def record(self, shape, dtype, device):
        if threading.current_thread() is threading.main_thread():  # The warm-up allocates a temporary layer.
            sizes[str(device)].append(torch.Size(shape).numel())
        return allocate(self, shape, dtype, device)

    monkeypatch.setattr(Memory, "_tensor", record)
    linear = partial(nn.Linear, bias=False)
    model = nn.Sequential(linear(4, 8), linear(8, 32), nn.BatchNorm1d(32, affine=False), linear(32, 4))
    train(lu.BLL(3, feedback="direct"), TWO_GPUS, make_task(model))
    # BatchNorm statistics; label vectors, the feedback network and its momentum; the weight and its momentum. Each
    # of the two layers also has its gossip scale.
    assert sorted(sizes[TWO_GPUS[1]]) == [1, 1, 1, 32, 32, 128, 128, 128, 256, 256]
    assert 256 not in sizes[TWO_GPUS[0]]


@simulated_only
@pytest.mark.parametrize("method", [*METHODS, *VARIANTS, lu.BLL(3)], ids=str)
def test_untraced_host_waits_once_per_batch(method):
    def count_waits(batches):
        before = sum(gpu.found()["waits"].values())
        train(method, TWO_GPUS, samples=8 * batches, evaluate_every=96, trace=False)
        return sum(gpu.found()["waits"].values()) - before

    assert count_waits(4) - count_waits(2) == 2


@methods
def test_torch_optimizer_with_clipping_and_channels_last(method):
    def make_cnn():
        return nn.Sequential(nn.Conv2d(2, 3, 2), nn.Tanh(), nn.Conv2d(3, 3, 2), nn.Flatten(), nn.Linear(12, 4))

    task = make_task(make_cnn, torch.randn(48, 2, 4, 4, generator=torch.Generator().manual_seed(0)))
    optimizer = partial(torch.optim.Adam, lr=0.01, eps=1e-4)
    assert_matches_cpu(method, task=task, optimizer=optimizer, max_layer_grad_norm=0.1, channels_last=True)


@methods
def test_float16_matches_the_cpu(method):
    assert_matches_cpu(method, task=make_task(partial(make_mlp, nn.Identity)), atol=5e-3, autocast="float16")


@pytest.mark.parametrize("method", [lu.Pipeline(2), lu.Greedy(2)], ids=str)
def test_gpt_shares_frozen_embeddings_between_devices(method):
    def loss(model, batch):
        return F.cross_entropy(model(batch[0]).flatten(0, 1), batch[1].flatten())

    torch.manual_seed(0)
    model = lu.models.gpt(vocabulary=4, layers=1, width=8, heads=1, context=4, tied=True)
    tokens = X.argsort(1)
    with pytest.raises(lu.ArgumentError, match="share the weights"):
        train(method, TWO_GPUS, make_task(model, tokens, tokens, loss))
    model.tokens.requires_grad_(False)
    model.norm.bias.requires_grad_(False)
    assert_matches_cpu(method, task=make_task(model, tokens, tokens, loss), samples=24)


def test_model_may_define_its_last_block_first():
    class Reversed(nn.ModuleList):
        def in_order(self):
            return list(self)[::-1]

        def forward(self, x):
            return nn.Sequential(*self.in_order())(x)

    task = make_task(lambda: Reversed([nn.Linear(4, 4), nn.BatchNorm1d(4)]))
    assert_matches_cpu(lu.Pipeline(2), TWO_GPUS[::-1], task)


@methods
def test_checkpoint_resumes_on_other_devices(tmp_path, method):
    path = tmp_path / "run.pt"
    train(method, TWO_GPUS, samples=16, save=path)
    for samples, devices in [(24, ["cpu"]), (32, ONE_GPU), (48, TWO_GPUS[::-1])]:
        result = lu.resume(path, task=make_task(), samples=samples, devices=devices, save=path, progress=False)
    assert_same_weights(result, train(method, ["cpu"]))


@pytest.mark.parametrize("method", [lu.DNI(3), lu.Pipeline(3)], ids=str)
def test_process_engine_matches_the_cpu(method):
    torch.manual_seed(0)
    assert_matches_cpu(method, task=make_task(make_mlp()), engine="processes")


def test_checkpoints_do_not_change_dropout_masks(tmp_path):
    task = make_task(lambda: nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.Dropout(0.5)))
    saved = train(lu.Greedy(2), TWO_GPUS, task, save=tmp_path / "run.pt", save_every=16)
    assert_same_weights(saved, train(lu.Greedy(2), TWO_GPUS, task))


@simulated_only
@methods
def test_device_memory_is_released(method):
    gc.collect()
    before = [gpu.memory_allocated(device) for device in TWO_GPUS]
    result = train(method, TWO_GPUS, samples=16)
    assert gpu.memory_allocated(TWO_GPUS[1]) == before[1]
    del result
    gc.collect()
    assert gpu.memory_allocated(TWO_GPUS[0]) == before[0]


@pytest.mark.parametrize("method", [lu.Greedy(2), lu.SyncSGD(2)], ids=str)
def test_each_thread_warms_up_the_stream_that_it_trains_on(method):
    passes = Counter()

    class Count(nn.Module):
        def forward(self, x):
            if threading.current_thread() is not threading.main_thread():
                passes[threading.get_ident(), x.device, gpu.current_stream(x.device).stream_id, len(x)] += 1
            return x

    train(method, TWO_GPUS, make_task(lambda: nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), Count())))
    assert list(passes.values()) == [6 // method.workers + 1] * method.workers


def test_frozen_weights_stay_on_the_second_gpu():
    torch.manual_seed(0)
    model = make_mlp()
    model[3].requires_grad_(False)
    assert_matches_cpu(lu.Pipeline(2), TWO_GPUS[1:], make_task(model))


def test_more_devices_than_blocks_is_an_error():
    with pytest.raises(lu.ArgumentError, match="2 devices for 1 block"):
        train(lu.BLL(1), TWO_GPUS)


def test_changing_buffer_cannot_span_devices():
    norm = nn.BatchNorm1d(4, affine=False)
    with pytest.raises(lu.ArgumentError, match=r"share '2\.running_mean'"):
        train(lu.Pipeline(3), TWO_GPUS, make_task(make_mlp(lambda: norm)))


def test_tensors_fixed_to_one_device_are_reported():
    weight = torch.ones(4, device=TWO_GPUS[0])
    task = make_task(loss=lambda model, batch: F.cross_entropy(model(batch[0]), batch[1], weight))
    with pytest.raises(lu.ArgumentError, match=f"The loss failed on {TWO_GPUS[1]}"):
        train(lu.Greedy(3), TWO_GPUS, task)

    class Scale(nn.Module):
        def forward(self, x):
            return x * weight

    with pytest.raises(lu.ArgumentError, match=f"Block 1 failed on {TWO_GPUS[1]}"):
        train(lu.Greedy(3), TWO_GPUS, make_task(make_mlp(Scale)))
