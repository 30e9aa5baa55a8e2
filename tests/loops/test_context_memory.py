"""A context frees its copies of the model when it exits, without the cycle collector."""

import gc
import weakref
from functools import partial

import pytest
import torch
import zmq
from ranks import map_in_threads
from torch import nn

import minilayup as lu
from minilayup.gossip import EXCHANGES
from tests.loops.test_layup import make_contexts

pytestmark = pytest.mark.filterwarnings("ignore:Gossip skipped")

WIDTH = 123
MODEL_BYTES = 3 * 4 * WIDTH * (WIDTH + 1)


@pytest.fixture(autouse=True)
def count_copies(monkeypatch):
    """Disable the cycle collector, and return a function that counts new tensors and payloads in model sizes."""

    def count():
        objects = gc.get_objects()
        storages = [item.untyped_storage() for item in objects if type(item) in (torch.Tensor, nn.Parameter)]
        return round(sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values()) / MODEL_BYTES, 1)

    # ZeroMQ would otherwise hold each sent payload until a thread of its own releases it.
    monkeypatch.setattr(zmq, "COPY_THRESHOLD", 2 * MODEL_BYTES)
    torch.optim.SGD([torch.zeros(1)])  # The first optimizer imports modules, whose frames would keep our objects.
    gc.disable()
    gc.freeze()  # This hides the existing objects.
    yield count
    gc.unfreeze()
    gc.enable()


def make_model():
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(3)))


def take_step(model, context):
    model(torch.ones(1, WIDTH)).sum().backward()
    for optimizer in context.optimizers:
        optimizer.step()
        optimizer.zero_grad()


def open_and_train(monkeypatch, models, **options):
    options = {"optimizer": torch.optim.SGD, "probability": 1.0} | options
    contexts = make_contexts(monkeypatch, models, lambda rank: options)
    map_in_threads(lambda context: context.__enter__(), contexts)
    for model, context in 2 * list(zip(models, contexts)):
        take_step(model, context)
        context._group.transport.flush()
    return contexts


@pytest.mark.parametrize("error", [None, KeyError()], ids=["finished", "failed"])
@pytest.mark.parametrize("update", ["layer", "block", "step"])
def test_one_context_per_epoch_keeps_nothing_although_the_loop_holds_them(update, error, count_copies, monkeypatch):
    models = [make_model() for _ in range(2)]
    finished = []
    for exchange in EXCHANGES if error is None else ["cumulative"]:
        contexts = open_and_train(monkeypatch, models, update=update, exchange=exchange)
        assert count_copies() > len(models)
        map_in_threads(lambda context: context.__exit__(error and type(error), error, None), contexts)
        finished += contexts
        assert count_copies() == len(models)
    assert [context.state_dict()["steps"] for context in finished] == [2] * len(finished)


def test_open_step_mode_keeps_two_copies_whatever_the_number_of_peers(count_copies, monkeypatch):
    models = [make_model() for _ in range(4)]
    contexts = open_and_train(monkeypatch, models, update="step")
    map_in_threads(lambda context: context._group.mesh.barrier(None), contexts)  # No handler is running anymore.
    copies = count_copies()
    map_in_threads(lambda context: context.__exit__(None, None, None), contexts)
    assert copies == 3 * len(models)


class CustomRule(lu.rules.SGD):
    def apply(self, *arguments):
        super().apply(*arguments)


@pytest.mark.parametrize("rule", [torch.optim.SGD, lu.rules.SGD(), CustomRule()], ids=["torch", "rule", "custom"])
def test_finished_layerwise_context_keeps_no_weights(rule, count_copies):
    model = make_model()
    with lu.layerwise(model, rule) as context:
        take_step(model, context)
    model.double().float()  # The context must not keep the parameters' earlier memory either.
    assert count_copies() == 1


@pytest.mark.parametrize("update", ["layer", "block", "step"])
def test_context_and_its_optimizer_state_die_with_the_last_reference(update, count_copies, monkeypatch):
    models = [make_model() for _ in range(2)]
    contexts = open_and_train(monkeypatch, models, update=update, optimizer=partial(torch.optim.SGD, momentum=0.9))
    map_in_threads(lambda context: context.__exit__(None, None, None), contexts)
    references = list(map(weakref.ref, contexts))
    assert count_copies() == 2 * len(models)
    del contexts
    assert [reference() for reference in references] == [None, None]
    assert count_copies() == len(models)
