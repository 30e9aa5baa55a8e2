"""`lu.layup` matches the LayUp method bit for bit, works across processes and survives lost ranks."""

import inspect

import loops
import pytest
import torch
from ranks import TIMEOUT, environment, free_port, map_in_threads, outcome
from torch import nn
from torch.multiprocessing import ProcessRaisedException

import minilayup as lu
from minilayup.gossip import EXCHANGES
from minilayup.runtime.multinode.mesh import Mesh
from tests.runtime.loops.common import assert_same_weights, make_batches, make_mlp


def set_rank(monkeypatch, rank, world_size, port):
    for name, value in environment(rank, world_size, port).items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_layup_context_matches_the_layup_method(exchange, monkeypatch):
    [(x, y)] = make_batches(1, size=16)
    task = lu.Task(make_mlp(), (x, y), (x, y), lu.tasks.classification_loss)
    rule = lu.rules.SGD(0.1, momentum=0.9)
    expected = lu.train(
        task,
        lu.LayUp(2, exchange=exchange, probability=1.0),
        samples=16,
        batch_size=8,
        rule=rule,
        shuffle=False,
        engine=lu.Virtual(jitter=0),
        slow={1: 1000.0},
        progress=False,
    )

    port = free_port()
    batches = list(zip(x.split(8), y.split(8)))
    models = [task.model() for _ in range(2)]
    contexts = []
    for rank, model in enumerate(models):
        set_rank(monkeypatch, rank, 2, port)
        contexts.append(lu.layup(model, rule, exchange=exchange, probability=1.0))

    def step(rank):
        task.loss(models[rank], batches[rank]).backward()
        group = contexts[rank]._group
        assert group.mesh.wait(lambda: not group.transport._unacknowledged, TIMEOUT)

    # On the virtual clock, worker 0 takes its whole step between the straggler's first and second layers.
    straggler = models[1]
    map_in_threads(lambda context: context.__enter__(), contexts)
    with straggler[2].register_forward_pre_hook(lambda module, inputs: step(0)):
        step(1)
    map_in_threads(lambda context: context.__exit__(None, None, None), contexts)

    assert expected.merges > 0
    assert sum(sum(context._group.transport.merges) for context in contexts) == expected.merges
    for model in models:
        assert_same_weights(model, expected.model)


def test_ranks_learn_and_end_with_the_averaged_model():
    reports = lu.launch(loops.train, 3, 100)
    assert [report["steps"] for report in reports] == [100, 200, 300]
    assert reports[0]["accuracy"] > 0.7
    for report in reports:
        assert report["threads"] == []
        torch.testing.assert_close(report["weights"], reports[0]["weights"], rtol=0, atol=0)


@pytest.mark.parametrize(("fault", "exit_code"), [("kill", -9), ("exception", 1)])
def test_other_ranks_continue_after_one_fails(fault, exit_code):
    reports = outcome(3, fault, script="loops")
    assert [report["code"] for report in reports] == [0, exit_code, 0], reports
    first, _, last = reports
    assert first["head"] == last["head"]
    assert first["accuracy"] > 0.7


def test_ranks_with_different_models_are_rejected():
    with pytest.raises(ProcessRaisedException, match=r"Rank 1 .* different model than rank 0"):
        lu.launch(loops.use_different_models, 2)


def test_model_can_be_assigned_copied_and_converted_but_not_unfrozen():
    first, second = lu.launch(loops.modify_model, 2)
    for report in (first, second):
        # The weights are one step from the assigned zeros, not three. A merge with a peer may have halved that step.
        assert 0 < report["distance"] < 0.5
        assert report["dtype"] == "torch.float64"
        assert "'0.weight' was added or unfrozen" in report["error"]
        assert "same layers" in report["error"]
    assert torch.equal(first["weights"]["1.weight"], second["weights"]["1.weight"])


@pytest.mark.slow
def test_rank_that_holds_the_gil_is_evicted_only_after_the_heartbeat_timeout():
    assert lu.launch(loops.hold_gil, 2, {}) == [10, 10]
    assert inspect.signature(lu.layup).parameters["silence"].default >= 30
    with pytest.raises(ProcessRaisedException, match=r"frozen|Rank 0 was evicted"):
        lu.launch(loops.hold_gil, 2, {"silence": 1})


def test_failure_while_entering_leaves_no_hooks(monkeypatch):
    set_rank(monkeypatch, 0, 1, free_port())
    monkeypatch.setattr(Mesh, "barrier", lambda mesh, timeout: 1 / 0)
    model = nn.Linear(2, 2)
    with pytest.raises(ZeroDivisionError), lu.layup(model):
        pass
    assert not any(parameter._post_accumulate_grad_hooks for parameter in model.parameters())
    assert not torch.nn.modules.module._global_forward_pre_hooks


def test_error_without_a_rank_names_both_launchers(monkeypatch):
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(lu.ArgumentError, match=r"lu.launch\(my_loop.loop, 2\).*'torchrun"):
        lu.layup(nn.Linear(2, 2))
