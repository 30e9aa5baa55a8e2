"""The part of `smoke` that depends on CUDA's allocators: cached, copy-on-write and pinned memory."""

import io
from contextlib import suppress
from multiprocessing.process import BaseProcess
from unittest import mock

import torch
from torch import nn

import minilayup as lu
from minilayup.runtime.network.sockets import Frame, FrameType

DATA = torch.zeros(64, 16), torch.arange(64) % 4
LOSS = lu.tasks.classification_loss
OPTIONS = {"samples": 16, "batch_size": 8, "progress": False}
# The null runtime reads every bool as true, so lu.layup would find infinite weights.
finite_weights = mock.patch.object(torch.Tensor, "isinf", lambda _: torch.tensor(False))


def loss_with_large_activations(model, batch):
    return LOSS(model, batch) + batch[0].new_empty(2**28)[0]  # 1 GiB.


def measure_cache_of_parent():
    """Return the GiB that stay reserved as worker processes start. The null runtime cannot run them."""
    task = lu.Task(nn.Linear(16, 4), DATA, DATA, loss_with_large_activations)
    reserved = []

    def start(process):
        reserved.append(torch.cuda.memory_reserved(0) / 2**30)
        raise InterruptedError

    with mock.patch.object(BaseProcess, "start", start), suppress(InterruptedError):
        lu.train(task, lu.DDP(2), engine="processes", devices=lu.gpus(), **OPTIONS)
    return reserved[0]


def find_moved_models():
    """Return the models whose frozen weights are on another GPU after they were saved."""
    moved = []

    def save(name, model):
        torch.save(model.state_dict(), io.BytesIO())
        if any(parameter.untyped_storage().device != parameter.device for parameter in model.parameters()):
            moved.append(name)

    def train(device, is_factory=False):
        own = nn.Sequential(nn.Linear(16, 4).requires_grad_(False), nn.Linear(4, 4)).to(device)
        task = lu.Task((lambda: own) if is_factory else own, DATA, DATA, LOSS)
        kept = []

        def on_evaluation(point, model):
            kept.append(model)
            if device == "cuda:1":
                save("own model during the run", own)
                save("callback's model", model)

        if device == "cuda:1":
            save("task.model()", task.model())
        result = lu.train(task, lu.LayUp(2), devices=[device], on_evaluation=on_evaluation, **OPTIONS)
        return {"result": result.model, "kept model": kept[0], "own model": own}

    for device, current in (("cuda:1", 0), ("cuda:0", 1)):
        for is_factory in (False, True):
            models = train(device, is_factory)
            with torch.cuda.device(current):
                for name, model in models.items():
                    save(f"{name} on {device}", model)
    return moved


@finite_weights
def measure_pinned_memory():
    """Return this rank's pinned memory in models, after sending every layer to all peers at once, as on a slow link."""
    model = nn.Sequential(*[nn.Linear(256, 256, bias=False) for _ in range(4)]).to("cuda:0")
    with lu.layup(model, lu.rules.SGD(0.01), exchange="push-sum") as context:
        mesh = context._group.mesh
        transport = context._group.transport
        replies = []
        on_reply = mesh.on[FrameType.REPLY]
        mesh.on[FrameType.REPLY] = lambda *reply: replies.append(reply)
        for peer in mesh.live_peers:
            for layer in range(4):
                transport.send(peer, layer, writer=0)
        mesh.wait(lambda: len(replies) == 4 * len(mesh.live_peers))
        for reply in replies:
            on_reply(*reply)
    pinned = torch.cuda.host_memory_stats()["allocated_bytes.peak"]
    return pinned / sum(parameter.nbytes for parameter in model.parameters())


def count_pinned_replies():
    """Return how many of one layer's replies to three peers are pinned while none has been sent."""
    model = nn.Linear(256, 256, bias=False).to("cuda:0")
    before = torch.cuda.host_memory_stats().get("active_bytes.allocated", 0)
    queued = []
    with lu.layup(model) as context, mock.patch.object(context._group.mesh, "send", lambda *item: queued.append(item)):
        for peer in range(3):
            frame = Frame(FrameType.LAYER, data=memoryview(bytearray(model.weight.nbytes)))
            context._group.transport._on_layer(peer, frame)
        return (torch.cuda.host_memory_stats()["active_bytes.allocated"] - before) / model.weight.nbytes


def measure():
    return {
        "cache": measure_cache_of_parent(),
        "moved": find_moved_models(),
        "pinned replies": lu.launch(count_pinned_replies, 1)[0],
        "pinned": lu.launch(measure_pinned_memory, 4),
    }
