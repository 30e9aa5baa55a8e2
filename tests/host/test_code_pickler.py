"""Local functions, hooks and compiled modules behave the same after pickling."""

import io
import subprocess
import sys

import pytest
import torch
from torch import nn

from minilayup.host.code_pickler import CodePickler, FunctionPickler
from minilayup.host.shared_payload import SharedPayload

FEATURES = {}
GRAPHS = []


def send(obj):
    return SharedPayload(obj).open()


def pop_feature():
    return FEATURES.pop("feature")


def record_graph(graph, inputs):
    GRAPHS.append(graph)
    return graph.forward


def test_lambda_shares_the_globals_of_its_module():
    store, load = send((lambda value: FEATURES.update(feature=value), pop_feature))
    store(3)
    assert load() == 3


def test_local_functions_share_their_variables():
    features = {}
    latest = None

    def store(value):
        nonlocal latest
        latest = value
        features["feature"] = value

    received_store, load = send((store, lambda: (latest, features)))
    received_store(3)
    assert load() == (3, {"feature": 3})
    assert (latest, features) == (None, {})


def test_tensor_hooks_run_in_order_and_may_refer_to_their_parameter():
    def halve(parameter):
        parameter.grad /= 2

    model = nn.Linear(3, 2)
    weight = model.weight
    weight.register_hook(lambda grad: grad.clamp(max=0.1))
    weight.register_hook(lambda grad: grad + weight.detach())
    weight.register_post_accumulate_grad_hook(halve)
    model.bias.register_hook(torch.neg)
    model.bias.requires_grad_(False)

    received = send(model)
    for module in (model, received):
        module.weight.data += 1
        module(torch.ones(3)).sum().backward()
    assert torch.equal(received.weight.grad, weight.grad)
    assert not received.bias.requires_grad


@pytest.mark.slow
@pytest.mark.parametrize("form", ["wrapper", "in place", "function"])
def test_compiled_code_is_compiled_by_the_receiver(form):
    class Block(nn.Module):
        def __init__(self):
            super().__init__()
            self.linear = nn.utils.parametrizations.weight_norm(nn.Linear(3, 2))

        def forward(self, x):
            return self.linear(x).relu()

    block = Block()
    x = torch.ones(3)
    expected = block(x)
    if form == "in place":
        block.compile(backend=record_graph)
    else:
        block = torch.compile(block if form == "wrapper" else block.forward, backend=record_graph)
    block(x)

    received = send(block)
    torch.compiler.reset()
    GRAPHS.clear()
    assert torch.equal(received(x), expected)
    assert GRAPHS


NOTEBOOK = """
lazy import xml.dom.pulldom
lazy from math import sqrt

def use(x: Undefined) -> Undefined:
    return xml.dom.pulldom.START_ELEMENT, sqrt(x)
"""


@pytest.mark.parametrize("pickler", [FunctionPickler, CodePickler])
def test_function_of_a_notebook_may_have_lazy_imports_and_undefined_annotations(pickler):
    notebook = {"__name__": "__main__"}
    exec(NOTEBOOK, notebook)
    file = io.BytesIO()
    pickler(file).dump(notebook["use"])

    code = "import pickle, sys; print(*pickle.load(sys.stdin.buffer)(4))"  # This process lacks the submodule.
    assert subprocess.check_output([sys.executable, "-c", code], input=file.getvalue()).split() == [
        b"START_ELEMENT",
        b"2.0",
    ]
