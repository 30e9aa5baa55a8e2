"""The defaults of `lu.layup`, where its ranks come from, and how it matches and combines their tensors."""

import math
import os
from functools import partial

import pytest
import torch
import torch.distributed as dist
from ranks import free_port, map_in_threads
from shared_epochs import make_parts, straggle, take_step
from torch import nn, optim

import minilayup as lu
from tests.loops.test_layup import make_contexts
from tests.loops.test_step_gossip import (
    UNIT_RATE,
    enter_ranks,
    get_values,
    make_zeros,
    raise_weights,
    wait_for_every_reply,  # noqa: F401
)

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore:Gossip skipped")


@pytest.mark.parametrize(
    ("make_options", "expected"),
    [
        (lambda instance: {"rule": instance}, "step"),
        (lambda instance: {"optimizer": [instance], "layers": "parameter"}, "step"),
        (lambda instance: {"optimizer": instance, "micro_batches": 2}, "layer"),
        (lambda instance: {"optimizer": optim.SGD}, "layer"),
        (lambda instance: {"rule": lu.rules.SGD()}, "layer"),
        (lambda instance: {}, "layer"),
    ],
)
def test_optimizer_instances_alone_leave_the_update_to_the_loop(make_options, expected):
    model, optimizer = make_parts()
    before = model.weight.item()
    with lu.layup(model, **make_options(optimizer)) as context:
        for _ in range(2):
            model(torch.ones(1)).backward()
    assert (context.rank, context.ranks) == (0, 1)
    assert (model.weight.item() == before) == (expected == "step")


def test_every_step_gossips_and_successive_contexts_draw_other_peers(monkeypatch):
    def draw_peers(seed):
        options = {"optimizer": UNIT_RATE, "update": "step", "seed": seed}
        contexts = make_contexts(monkeypatch, make_zeros(3), lambda rank: options)
        map_in_threads(lambda context: context.__enter__(), contexts)
        peers = []
        for step in range(40):
            contexts[0]._group.seek(step)
            peers.append(contexts[0]._group.peer)
        map_in_threads(lambda context: context.__exit__(None, None, None), contexts)
        assert set(peers) == {1, 2}
        return peers

    assert draw_peers(None) != draw_peers(None)
    assert draw_peers(3) == draw_peers(3)


def train_in_groups(methods):
    """Train in one process group after the other, with the variables that Kubeflow sets for a single node."""
    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    os.environ.update(RANK="0", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
    for name in ("MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_USE_AGENT_STORE"):
        del os.environ[name]
    reports = []
    for method in methods:
        dist.init_process_group("gloo", init_method=method, rank=rank, world_size=ranks)
        model, optimizer = make_parts()
        for _ in range(2):
            with lu.layup(model, optimizer) as context:
                for _ in context.enumerate(range(20)):
                    straggle(context, 0)
                    take_step(model, optimizer)
        reports.append((context.rank == rank, context.ranks, model.weight.item()))
        dist.barrier()
        dist.destroy_process_group()
    return reports


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [2, 3])
def test_ranks_come_from_the_process_group(ranks, tmp_path):
    methods = [f"file://{tmp_path}/store", f"tcp://127.0.0.1:{free_port()}"]
    first, *others = lu.launch(train_in_groups, ranks, methods)
    assert [report[:2] for report in first] == 2 * [(True, ranks)]
    assert others == [first] * (ranks - 1)


def make_heads(names):
    """Return heads and buffers that are registered in the order of their names, and whose values tell them apart."""
    model = nn.ModuleDict(dict(zip(names, make_zeros(len(names)))))
    for name in names:
        model.register_buffer(f"{name}_rate", torch.tensor(float(len(name))))
        model[name].bias.data.fill_(len(name))
    return model


def test_tensors_are_matched_by_name_in_any_order(monkeypatch):
    models = [make_heads(["a", "bb"]), make_heads(["bb", "a"])]
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, average=False) as contexts:
        raise_weights(models[0]["a"], contexts[0], 4)
    for model in models:
        assert (model.a_rate, model.bb_rate) == (1, 2)
        assert [head.bias[0] for head in (model["a"], model["bb"])] == [3, 2]


def test_optimizers_may_list_their_parameters_in_any_order(monkeypatch):
    models = make_zeros()
    optimizers = [UNIT_RATE([models[0].weight, models[0].bias]), UNIT_RATE([models[1].bias, models[1].weight])]
    contexts = make_contexts(monkeypatch, models, lambda rank: {"optimizer": optimizers[rank]})
    map_in_threads(lambda context: context.__enter__(), contexts)
    raise_weights(models[0], contexts[0], 4)
    map_in_threads(lambda context: context.__exit__(None, None, None), contexts)
    assert get_values(models) == [2, 2]


@pytest.mark.parametrize(
    ("make_models", "update", "message"),
    [
        (
            lambda: [nn.Linear(2, 3), nn.Linear(2, 4)],
            "step",
            r"different model.*'bias' is .*\(4,\) instead of .*\(3,\)",
        ),
        (lambda: [make_heads(["a"]), make_heads(["b"])], "step", "different model.*missing"),
        (lambda: [make_heads(["a", "b"]), make_heads(["b", "a"])], "layer", "different order of weights"),
    ],
)
def test_different_models_are_rejected_with_their_difference(make_models, update, message, monkeypatch):
    def enter(context):
        with pytest.raises(lu.ArgumentError, match=message), context:
            pass

    options = {"optimizer": UNIT_RATE, "update": update}
    map_in_threads(enter, make_contexts(monkeypatch, make_models(), lambda rank: options))


def enter_sharded_model():
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo")
    model = fully_shard(nn.Linear(8, 8), mesh=init_device_mesh("cpu", (2,)))
    with pytest.raises(lu.ArgumentError) as caught:
        lu.layup(model, optim.SGD(model.parameters()))
    return str(caught.value)


@pytest.mark.slow
def test_sharded_model_is_rejected():
    assert all("The model is sharded" in message for message in lu.launch(enter_sharded_model, 2))


@pytest.mark.parametrize("update", ["step", "layer"])
def test_only_statistics_are_averaged_on_exit_and_other_buffers_are_the_first_ranks(update, monkeypatch):
    models = [nn.BatchNorm1d(1) for _ in range(3)]
    for model in models:
        model.register_buffer("codes", torch.zeros(2))
        model.register_buffer("queue", torch.zeros(0))
        model.teacher = nn.Parameter(torch.zeros(1), requires_grad=False)
    with enter_ranks(monkeypatch, models, update=update, optimizer=partial(optim.SGD, lr=1)):
        for rank, (model, variance) in enumerate(zip(models, (2, math.nan, 4))):
            for tensor in (model.running_mean, model.codes, model.teacher):
                tensor.data.fill_(1 + rank)
            model.running_var.fill_(variance)
            model.queue = torch.ones(1 + rank)
    for model in models:
        assert (model.running_mean, model.running_var, model.teacher) == (2, 3, 1)
        assert (model.codes.tolist(), model.queue.tolist()) == ([1, 1], [1])
