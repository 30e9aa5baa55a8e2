"""Pickling of objects whose tensors travel through shared memory."""

import pickle
from multiprocessing.reduction import ForkingPickler

import pytest
import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

import minilayup as lu
from minilayup.host.shared_payload import SharedPayload

NEWER_DTYPES = [torch.uint16, torch.uint32, torch.uint64, torch.float8_e4m3fn, torch.float8_e5m2, torch.bits16]


def send(obj, **options):
    return pickle.loads(ForkingPickler.dumps(SharedPayload(obj, **options))).open()


def test_payload_preserves_values_dtypes_and_aliasing():
    base = torch.randn(5, 4)
    layer = nn.Linear(4, 4).requires_grad_(False)
    layer.tied = layer.weight
    layer.scale = nn.Parameter(torch.randn(3, dtype=torch.complex64))
    sent = {
        "views": [base, base.t(), base[1:3]],
        "layer": layer,
        "many": [torch.full((k % 3,), k, dtype=torch.int16) for k in range(300)],
        "bytes": b"x",
        "flag": torch.tensor(True),
    }

    received = send(sent)

    assert received["flag"]
    assert received["bytes"] == b"x"
    torch.testing.assert_close(received["many"], sent["many"], rtol=0, atol=0)

    received_layer = received["layer"]
    torch.testing.assert_close(received_layer.state_dict(), layer.state_dict(), rtol=0, atol=0)
    assert received_layer.tied is received_layer.weight
    assert not received_layer.weight.requires_grad
    assert isinstance(received_layer.scale, nn.Parameter)
    assert received_layer.scale.requires_grad

    full, transposed, sliced = received["views"]
    full += 1  # all three must still share one storage
    assert torch.equal(transposed, full.t())
    assert transposed.stride() == base.t().stride()
    assert torch.equal(sliced, full[1:3])


@pytest.mark.parametrize("dtype", NEWER_DTYPES, ids=str)
def test_dtypes_without_a_typed_storage_keep_their_values_and_aliasing(dtype):
    data = torch.arange(32, dtype=torch.uint8)
    model = nn.Module()
    model.register_buffer("packed", data.clone().view(dtype))

    received_model, received_data, alias = send((model, data, data.view(dtype)[1:]))

    assert received_model.packed.dtype == alias.dtype == dtype
    assert torch.equal(received_model.packed.view(torch.uint8), data)
    assert alias.data_ptr() == received_data.data_ptr() + dtype.itemsize


def test_launch_passes_and_returns_newer_dtypes():
    data = torch.arange(32, dtype=torch.uint8)
    for returned in lu.launch(list, 2, [data.view(dtype) for dtype in NEWER_DTYPES]):
        assert [tensor.dtype for tensor in returned] == NEWER_DTYPES
        assert all(torch.equal(tensor.view(torch.uint8), data) for tensor in returned)


class TokenModel(nn.Embedding):
    """A bigram model with a permutation of the tokens in a uint16 buffer."""

    def __init__(self):
        super().__init__(50, 50)
        self.register_buffer("order", torch.arange(50).flip(0).to(torch.uint16))

    def forward(self, tokens):
        return super().forward(self.order.long()[tokens.long()])


def compute_token_loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1].long())


def train_on_tokens(engine, dtype, path, cls=lu.SyncSGD):
    tokens = torch.arange(257).remainder(50).to(dtype)
    data = tokens[:-1], tokens[1:]
    task = lu.Task(TokenModel, data, data, compute_token_loss)
    lu.train(task, cls(2), samples=128, batch_size=16, engine=engine, save=path, progress=False)
    return lu.resume(path, task=task, samples=256, progress=False).model.state_dict()


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["processes", "threads", "torchrun"])
def test_uint16_tokens_train_like_int64_tokens(engine, tmp_path):
    arguments = engine, torch.uint16, tmp_path / "run.pt"
    actual = lu.launch(train_on_tokens, 2, *arguments)[0] if engine == "torchrun" else train_on_tokens(*arguments)
    expected = train_on_tokens("virtual", torch.int64, tmp_path / "expected.pt")
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.slow
def test_ddp_broadcasts_a_uint16_buffer(tmp_path):
    actual = train_on_tokens("processes", torch.uint16, tmp_path / "run.pt", lu.DDP)
    torch.testing.assert_close(actual, train_on_tokens("virtual", torch.int64, tmp_path / "expected.pt"))


def test_float8_data_reaches_a_worker():
    data = torch.ones(64, 2).to(torch.float8_e4m3fn), torch.zeros(64)
    task = lu.Task(nn.Linear(2, 1), data, data, lambda model, batch: model(batch[0].float()).square().mean())
    assert lu.train(task, lu.SGD(), samples=640, engine="processes", progress=False).score < 1e-3


def test_data_moves_to_shared_memory_but_weights_stay_copy_on_write():
    original = torch.randn(4)
    model = nn.BatchNorm1d(4)
    model.weight.data = torch._lazy_clone(original)
    data = torch.randn(8, 4)

    received, _ = send((model, data))

    assert data.is_shared()
    assert torch._C._is_cow_tensor(model.weight)
    assert not any(tensor.is_shared() for tensor in model.state_dict().values())
    assert torch.equal(received.weight, original)


def test_weights_in_shared_memory_are_not_copied():
    block = torch.zeros(100).share_memory_()
    model = nn.Linear(4, 4)
    model.bias.data = block[16:20]
    received = send(model)
    block += 1
    assert received.bias.tolist() == [1] * 4


def test_moved_weights_are_shared_with_the_sender():
    model = nn.Linear(4, 4)
    send(model, move_weights=True).bias.data.fill_(1)
    assert model.bias.tolist() == [1] * 4


def test_hooks_of_the_receiver_do_not_replace_those_of_the_sender(monkeypatch):
    model = nn.Identity()
    handle = model.register_forward_hook(lambda module, inputs, output: output + 1)
    payload = SharedPayload(model)

    monkeypatch.setattr(RemovableHandle, "next_id", handle.id)  # a new process counts from the start
    received = payload.open()
    received.register_forward_hook(lambda module, inputs, output: output * 2)
    assert received(1) == 4
