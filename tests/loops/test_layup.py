"""`lu.layup` matches the LayUp method bit for bit, works across processes and survives lost ranks."""

import copy
import inspect

import loops
import pytest
import torch
from ranks import TIMEOUT, environment, free_port, map_in_threads, outcome
from torch import nn
from torch.multiprocessing import ProcessRaisedException

import minilayup as lu
from minilayup.gossip import EXCHANGES
from minilayup.runtime.network.mesh import Mesh
from tests.loops.common import OPTIMIZERS, assert_same_weights, compute_loss, make_batches, make_mlp, make_twins, train


def set_rank(monkeypatch, rank, world_size, port):
    for name, value in environment(rank, world_size, port).items():
        monkeypatch.setenv(name, value)


@pytest.mark.sampled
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


def make_contexts(monkeypatch, models, make_options):
    """Return one `lu.layup` context per model, for ranks that all live in this process."""
    port = free_port()
    contexts = []
    for rank, model in enumerate(models):
        set_rank(monkeypatch, rank, len(models), port)
        contexts.append(lu.layup(model, **{"seed": 0} | make_options(rank)))
    return contexts


@pytest.mark.sampled
@pytest.mark.parametrize(("exchange", "update"), [("average", "layer"), ("cumulative", "block")])
def test_recipes_match_the_builtin_rule_and_leave_frozen_weights_unchanged(exchange, update, monkeypatch):
    initial, _ = make_twins()
    initial[2].requires_grad_(False)
    options = {"exchange": exchange, "probability": 1.0, "update": update, "max_layer_grad_norm": 0.2}
    options["scheduler"] = torch.optim.lr_scheduler.LinearLR

    def train_in_turns(optimizer, is_scaled):
        models = [copy.deepcopy(initial) for _ in range(3)]
        scalers = [torch.amp.GradScaler("cpu", enabled=is_scaled) for _ in models]
        contexts = make_contexts(
            monkeypatch, models, lambda rank: dict(options, optimizer=optimizer, scaler=scalers[rank])
        )
        map_in_threads(lambda context: context.__enter__(), contexts)
        for step, batch in enumerate(make_batches(9)):
            rank = step % 3
            scalers[rank].scale(compute_loss(models[rank], *batch)).backward()
            group = contexts[rank]._group
            assert group.mesh.wait(lambda group=group: not group.transport._unacknowledged, TIMEOUT)
            if is_scaled:
                contexts[rank].load_state_dict(contexts[rank].state_dict())
        map_in_threads(lambda context: context.__exit__(None, None, None), contexts)
        return models[0]

    rule, make_optimizer = OPTIMIZERS["momentum"]
    model = train_in_turns(make_optimizer, is_scaled=True)
    assert_same_weights(model, train_in_turns(rule, is_scaled=False))
    assert_same_weights(model[2], initial[2])
    assert not torch.equal(model[0].weight, initial[0].weight)


@pytest.mark.parametrize(
    ("name", "values"), [("max_layer_grad_norm", [1.0, None]), ("optimizer", [torch.optim.Adam, torch.optim.AdamW])]
)
def test_ranks_with_different_recipes_are_rejected(name, values, monkeypatch):
    def enter(context):
        with pytest.raises(lu.ArgumentError, match=f"different {name}"), context:
            pass

    map_in_threads(enter, make_contexts(monkeypatch, make_twins(), lambda rank: {name: values[rank]}))


@pytest.mark.filterwarnings("ignore:Gossip skipped")  # The share depends on how fast the replies arrive.
def test_fast_rank_takes_the_rest_of_a_shared_budget_in_each_epoch(monkeypatch):
    models = make_twins()
    optimizers = [torch.optim.Adam(model.parameters()) for model in models]
    for _ in range(2):
        fast, slow = contexts = make_contexts(
            monkeypatch, models, lambda rank: {"rule": optimizers[rank], "micro_batches": 2, "probability": 1.0}
        )
        map_in_threads(lambda context: context.__enter__(), contexts)
        train(models[1], make_batches(3), optimizer=optimizers[1])  # Each step() ends a short accumulation.
        assert fast._group.mesh.wait(lambda fast=fast: fast.global_steps == 3, TIMEOUT)
        while fast.global_steps < 10:
            train(models[0], make_batches(2), optimizer=optimizers[0], micro_batches=2)
        assert slow._group.mesh.wait(lambda slow=slow: slow.global_steps == 10, TIMEOUT)
        map_in_threads(lambda context: context.__exit__(None, None, None), contexts)

        assert (fast.steps, slow.steps) == (7, 3)
        assert sum(fast._group.transport.merges) > 0
        assert_same_weights(*models)


@pytest.mark.slow
def test_ranks_learn_and_end_with_the_averaged_model():
    reports = lu.launch(loops.train, 3, 100)
    assert [report["steps"] for report in reports] == [100, 200, 300]
    assert reports[0]["accuracy"] > 0.7
    for report in reports:
        assert report["threads"] == []
        torch.testing.assert_close(report["weights"], reports[0]["weights"], rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "exit_code"), [("kill", -9), ("exception", 1)])
@pytest.mark.parametrize("update", ["layer", "step"])
def test_other_ranks_continue_after_one_fails(update, fault, exit_code):
    reports = outcome(3, fault, update, script="loops")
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


@pytest.mark.parametrize("name", ["RANK", "WORLD_SIZE", "MASTER_PORT"])
def test_incomplete_environment_is_not_taken_for_a_single_process(name, monkeypatch):
    set_rank(monkeypatch, 0, 2, free_port())
    monkeypatch.delenv(name)
    with pytest.raises(lu.ArgumentError, match="init_process_group"):
        lu.layup(nn.Linear(2, 2))


@pytest.mark.parametrize("update", ["layer", "step"])
def test_attributes_of_the_held_context_can_be_read_and_assigned(update):
    model = make_mlp()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with lu.layup(model, optimizer, update=update) as context:
        assert not isinstance(context, lu.layerwise)
        assert context.optimizers == context.rule.optimizers == [optimizer]
        assert context.schedule(100) == 1
        context.steps = 7
        compute_loss(model, *make_batches(1)[0]).backward()
        optimizer.step()
    assert context.steps == context.global_steps == context.state_dict()["steps"] == 8
    assert list(context.state_dict()) == ["rule", "steps", "layout", "optimizers"]


def test_assigned_schedule_sets_the_rate():
    model, reference = make_twins()
    with lu.layup(model, lu.rules.SGD(0.1)) as context:
        context.schedule = lambda samples: 0.0
        compute_loss(model, *make_batches(1)[0]).backward()
    assert_same_weights(model, reference)
