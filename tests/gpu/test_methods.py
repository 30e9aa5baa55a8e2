"""Every method on one GPU and on two: the CPU's numbers, and nothing out of order."""

from importlib import import_module

import pytest
import torch
from gpus import LEARNING, METHODS, ONE, OPTIONS, TWO, devices_of, pretended, small_task, weights

import minilayup as lu
from minilayup.runtime.engines.devices import check_devices

engine = import_module("minilayup.train")  # minilayup.train is the function

places = pytest.mark.parametrize("where", [ONE, TWO], ids=["one GPU", "two GPUs"])
methods = pytest.mark.parametrize("method", METHODS, ids=str)


@pretended
@places
@methods
def test_the_numbers_are_those_of_the_cpu(monkeypatch, method, where):
    """On the virtual clock, which a pretend GPU can follow: it computes at once.  The same bits."""
    monkeypatch.setattr(engine, "check_devices", lambda devices, virtual, *more: check_devices(devices, False, *more))
    task = small_task()
    ours, theirs = (
        lu.train(task, method, devices=devices, engine="virtual", rule=lu.rules.SGD(0.05, momentum=0.9), **OPTIONS)
        for devices in (devices_of(method, where), ["cpu"])
    )
    assert torch.equal(weights(ours), weights(theirs))
    assert [point.score for point in ours.points] == [point.score for point in theirs.points]
    assert (ours.updates, ours.merges, ours.bytes_put) == (theirs.updates, theirs.merges, theirs.bytes_put)


@pretended
@places
@methods
def test_only_weights_are_used_in_any_order(watched, method, where):
    run = lu.train(small_task(), method, devices=devices_of(method, where), **LEARNING)
    assert run.samples >= 960 and run.score > 0.4
    assert {what: count for what, count in watched().items() if not what.startswith("weights")} == {}


@pretended
@places
@methods
def test_the_final_model_is_read_when_all_is_computed(watched, method, where):
    """On the default stream, on which no program of a run computes."""
    lu.train(small_task(), method, devices=devices_of(method, where), **{**OPTIONS, "evaluate_every": 10**6})
    assert {what: count for what, count in watched().items() if "the default stream" in what} == {}


@pytest.mark.parametrize("method", [lu.Pipeline(2), lu.BLL(2)], ids=str)
def test_a_model_in_blocks_is_refused(method):
    with pytest.raises(lu.ArgumentError, match="a model in blocks is trained on the CPU"):
        lu.train(small_task(), method, devices=ONE, **OPTIONS)


@pretended
@places
def test_synchronous_workers_are_evaluated_between_two_rounds(watched, where):
    task = small_task(normed=False)  # BatchNorm's statistics are written in the next forward pass
    run = lu.train(task, lu.SyncSGD(2), devices=where, **{**OPTIONS, "evaluate_every": 32})
    assert watched() == {} and len(run.points) == 31 and all(point.drift == 0 for point in run.points)
