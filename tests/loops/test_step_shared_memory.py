"""With ``update="step"``, a rank copies exactly the memory that another rank's model has too."""

import copy
import os
import socket
import threading

import pytest
import torch
import torch.multiprocessing as mp
from torch import nn, optim

import minilayup as lu
from minilayup.host.shared_payload import MAX_SEPARATE_STORAGES, SharedPayload
from tests.loops.test_step_gossip import UNIT_RATE, enter_ranks, flatten, get_values, make_zeros, raise_weights

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore:Gossip skipped")

RANKS = pytest.mark.parametrize("ranks", [2, 3])


def share(tensor, kind, path):
    """Return a copy of a tensor in shared memory of the given kind, and another process's view of that memory."""
    if kind == "file":
        views = [torch.from_file(str(path), shared=True, size=tensor.numel()).view_as(tensor) for _ in range(2)]
        views[0].copy_(tensor)
        return views
    own = tensor.clone()
    if kind == "file_descriptor":
        storage = torch.UntypedStorage._new_shared_fd_cpu(*own.untyped_storage()._share_fd_cpu_())
    else:
        storage = torch.UntypedStorage._new_shared_filename_cpu(*own.untyped_storage()._share_filename_cpu_())
    return own, torch.empty(0).set_(storage).view_as(own)


@pytest.mark.parametrize("kind", ["file", *sorted(mp.get_all_sharing_strategies())])
def test_only_memory_that_another_rank_has_becomes_private(kind, monkeypatch, tmp_path):
    """Let ranks 0 and 2 share their weight, and each rank share its bias with a helper."""
    models = make_zeros(3)
    common = share(models[0].weight.data, kind, tmp_path / "weight")
    models[0].weight.data, models[2].weight.data = common
    models[1].weight.data, weight_of_helper = share(models[1].weight.data, kind, tmp_path / "other")
    biases_of_helpers = []
    for rank, model in enumerate(models):
        model.bias.data, view = share(model.bias.data, kind, tmp_path / f"bias{rank}")
        biases_of_helpers.append(view)

    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as contexts:
        raise_weights(models[0], contexts[0], 12)
    assert get_values(models) == [4] * 3
    assert not common[0].any()
    assert [view.unique().item() for view in (weight_of_helper, *biases_of_helpers)] == [4] * 4


def test_equal_names_on_different_hosts_are_different_memory(monkeypatch, tmp_path):
    models = make_zeros()
    models[0].bias.data, models[1].bias.data = views = share(models[0].bias.data, "file", tmp_path / "bias")
    monkeypatch.setattr(socket, "gethostname", lambda: f"host{threading.get_ident()}")
    with enter_ranks(monkeypatch, models):
        assert [model.bias.data_ptr() for model in models] == [view.data_ptr() for view in views]


def make_tied_model():
    """Return a model whose second weight, buffer and plain attribute are views of its first weight."""
    model = nn.Sequential(nn.Linear(4, 2), nn.Linear(2, 4))
    model[1].weight.data = model[0].weight.data.t()
    model.register_buffer("row", model[0].weight.data[1])
    model.column = model[0].weight.data[:, 2]
    return model


def is_tied(model):
    weight = model[0].weight
    pairs = [(model[1].weight, weight.t()), (model.row, weight[1]), (model.column, weight[:, 2])]
    return all(tensor.is_set_to(view) for tensor, view in pairs)


def test_copies_keep_their_values_and_ties_and_other_attributes_stay_shared(monkeypatch):
    model = make_tied_model()
    model.register_buffer("complex", torch.randn(3, dtype=torch.complex64))
    model.register_buffer("empty", torch.zeros(0))
    model[0].bias.requires_grad_(False)
    model.counter = torch.zeros(1).share_memory_()
    model.share_memory()
    models = [SharedPayload(model).open() for _ in range(2)]
    for each in (model, *models):
        each.register_buffer("sparse", torch.eye(2).to_sparse())
    kept = model.state_dict()
    assert models[0].row.is_set_to(models[1].row)
    with enter_ranks(monkeypatch, models, optimizer=lambda model: UNIT_RATE(model.parameters())):
        for replica in models:
            assert is_tied(replica)
            assert replica.counter.is_set_to(model.counter)
            assert not any(tensor.is_shared() for tensor in (*replica.parameters(), replica.row, replica.complex))
            torch.testing.assert_close(replica.state_dict(), kept, rtol=0, atol=0)


def test_rank_copies_only_the_bytes_that_its_model_covers(monkeypatch):
    data = torch.randn(1000, 4).share_memory_()
    views = {"first": data[100:116], "overlapping": data[110:120], "strided": data[200::100], "last": data[-2:, 1:]}
    models = [nn.ParameterDict({name: nn.Parameter(view) for name, view in views.items()}) for _ in range(2)]
    for model in models:
        model.samples = data[:50]
    with enter_ranks(monkeypatch, models, optimizer=lambda model: UNIT_RATE(model.parameters())):
        for model in models:
            sizes = {name: model[name].untyped_storage().nbytes() // 4 for name in views}
            assert sizes == {"first": 80, "overlapping": 80, "strided": 32, "last": 6}
            assert all(model[name].equal(view) and not model[name].is_shared() for name, view in views.items())
            assert model["first"][10:].is_set_to(model["overlapping"][:6])
            assert model.samples.is_shared()


# Real ranks


def raise_own_weights(model):
    """Add 1 to each parameter and buffer in four steps, and return the values that they end with."""
    optimizer = optim.SGD(model.parameters(), lr=0.25)
    with lu.layup(model, optimizer, update="step", probability=1.0):
        for _ in range(4):
            optimizer.zero_grad()
            (-sum(parameter.sum() for parameter in model.parameters())).backward()
            optimizer.step()
            model.count += 0.25
    return torch.cat([flatten(model).cpu(), model.count.cpu()]).tolist()


def make_counter(layers):
    model = nn.Sequential(*make_zeros(layers))
    model.register_buffer("count", torch.zeros(1))
    return model


@pytest.mark.slow
@pytest.mark.parametrize("layers", [1, MAX_SEPARATE_STORAGES], ids=["few tensors", "packed tensors"])
def test_model_that_is_an_argument_of_the_launcher_gives_each_rank_a_replica(layers):
    model = make_counter(layers)
    for values in lu.launch(raise_own_weights, 3, model):
        assert values == pytest.approx([1] * (10 * layers + 1), abs=1e-5)
    assert not any(tensor.any() for tensor in model.state_dict().values())


def train_tied(model):
    with lu.layup(model, UNIT_RATE(model.parameters()), update="step") as context:
        raise_weights(model, context, 1)
    return is_tied(model[-1])


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "layers"), [(2, 1), (3, 1), (2, MAX_SEPARATE_STORAGES)])
def test_argument_of_the_launcher_stays_tied(ranks, layers):
    model = make_counter(layers).append(make_tied_model())
    before = copy.deepcopy(model.state_dict())
    assert lu.launch(train_tied, ranks, model) == [True] * ranks
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


def evaluate(head, pipe):
    pipe.recv()
    pipe.send(flatten(head).tolist())


def train_with_evaluator(body, strategy):
    """Add a head that this rank shares with its own process. Return the weights, and what that process sees."""
    mp.set_sharing_strategy(strategy)
    head = make_zeros(1)[0].share_memory()
    pipe, other_end = mp.Pipe()
    evaluator = mp.get_context("fork").Process(target=evaluate, args=(head, other_end), daemon=True)
    evaluator.start()
    values = raise_own_weights(body.append(head))
    pipe.send(None)
    return values + pipe.recv()


@pytest.mark.slow
@pytest.mark.parametrize("strategy", sorted(mp.get_all_sharing_strategies()))
@RANKS
def test_evaluator_of_a_rank_sees_its_head_while_the_common_body_becomes_private(ranks, strategy):
    body = make_counter(1)
    assert lu.launch(train_with_evaluator, ranks, body, strategy) == [pytest.approx([1] * 31, abs=1e-5)] * ranks
    assert not flatten(body).any()


def train_own_model(models):
    return raise_own_weights(models[int(os.environ["RANK"])])


@pytest.mark.slow
def test_caller_sees_the_models_of_which_each_rank_trains_one():
    models = [make_counter(1) for _ in range(2)]
    lu.launch(train_own_model, 2, models)
    assert flatten(nn.ModuleList(models)).tolist() == pytest.approx([1] * 20, abs=1e-5)


def continue_adam(model, optimizer, update):
    with lu.layup(model, optimizer, update=update):
        for _ in range(5):
            optimizer.zero_grad()
            sum(parameter.sum() for parameter in model.parameters()).backward()
            optimizer.step()
    return copy.deepcopy(optimizer.state_dict()["state"])


@pytest.mark.slow
@pytest.mark.parametrize("update", ["step", "layer"])
@pytest.mark.parametrize("layers", [1, MAX_SEPARATE_STORAGES], ids=["few tensors", "packed tensors"])
def test_optimizer_that_is_an_argument_of_the_launcher_gives_each_rank_its_own_state(layers, update):
    model = make_counter(layers)
    optimizer = optim.Adam(model.parameters())
    sum(parameter.sum() for parameter in model.parameters()).backward()
    optimizer.step()
    optimizer.zero_grad()
    states = lu.launch(continue_adam, 2, model, optimizer, update)

    for _ in range(5):
        optimizer.zero_grad()
        sum(parameter.sum() for parameter in model.parameters()).backward()
        optimizer.step()
    for state in states:
        torch.testing.assert_close(state, optimizer.state_dict()["state"], rtol=0, atol=0)
