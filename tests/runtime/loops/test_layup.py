"""LayUp in one's own loop: bit for bit the method on the engine, in processes of this machine, and without a rank."""

import inspect
import threading

import loops
import pytest
import torch
from ranks import environment, free_port, outcome
from torch import nn
from torch.multiprocessing import ProcessRaisedException

import minilayup as lu
from minilayup.errors import ArgumentError
from minilayup.gossip import EXCHANGES


def at_once(*actions):
    """What several ranks do at the same time, each in a thread."""
    threads = [threading.Thread(target=action) for action in actions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_equals_the_method(exchange, monkeypatch):
    """On the virtual clock a worker that is 1,000 times slower has computed its first layer when the other one makes a
    whole step; here the step is made at that place of the slow one's forward pass."""
    noise = torch.Generator().manual_seed(0)
    rows = torch.randn(16, 12, generator=noise), torch.randint(4, (16,), generator=noise)
    model = nn.Sequential(nn.Linear(12, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 4))
    task, rule = lu.Task(model, rows, rows, lu.tasks.classification_loss), lu.rules.SGD(0.1, momentum=0.9)
    run = lu.train(
        task, lu.LayUp(2, exchange=exchange, probability=1.0), samples=16, batch_size=8, rule=rule, shuffle=False,
        engine=lu.Virtual(jitter=0), slow={1: 1000.0}, progress=False,
    )  # fmt: skip

    port, models, ranks = free_port(), [task.model() for _ in range(2)], []
    for rank in range(2):
        for name, value in environment(rank, 2, port).items():
            monkeypatch.setenv(name, value)
        ranks.append(lu.layup(models[rank], rule, exchange=exchange, probability=1.0))

    def step(rank):
        task.loss(models[rank], tuple(part[8 * rank : 8 * rank + 8] for part in rows)).backward()
        assert ranks[rank]._mesh.wait(lambda: not ranks[rank]._wire._under_way, 30)

    at_once(*(own.__enter__ for own in ranks))
    waiting = models[1][2].register_forward_pre_hook(lambda module, inputs: step(0))
    step(1)
    waiting.remove()
    at_once(*(lambda own=own: own.__exit__(None, None, None) for own in ranks))
    assert run.merges == sum(sum(own._wire.merges) for own in ranks) > 0
    for ours, mine, theirs in zip(run.model.parameters(), models[0].parameters(), models[1].parameters()):
        assert torch.equal(ours, mine) and torch.equal(mine, theirs)


def test_launched_ranks_learn_together_and_become_the_mean_model():
    told = lu.launch(loops.loop, 3, 100)
    assert [said["steps"] for said in told] == [100, 200, 300] and told[0]["right"] > 0.7
    for said in told:
        assert said["threads"] == []
        assert all(torch.equal(a, b) for a, b in zip(said["weights"].values(), told[0]["weights"].values()))


@pytest.mark.parametrize(("fault", "code"), [("kill", -9), ("exception", 1)])
def test_the_others_go_on_without_a_rank(fault, code):
    told = outcome(3, fault, script="loops")
    assert [said["code"] for said in told] == [0, code, 0], told
    assert told[0]["head"] == told[2]["head"] and told[0]["right"] > 0.7


def test_launch_returns_what_each_rank_returns():
    assert lu.launch(loops.nothing, 2) == [[0, 1], [1, 1]]
    with pytest.raises(ProcessRaisedException, match="rank 1 was started with another model than rank 0"):
        lu.launch(loops.other_models, 2)


def test_a_rank_draws_its_own_random_numbers_and_starts_loaders_as_under_torchrun():
    one, two = lu.launch(loops.habits, 2)
    assert one["loaded"] == two["loaded"] == 56
    assert not set(one["drawn"]) & set(two["drawn"])


def test_a_model_is_changed_and_copied_inside_of_the_loop_but_its_layers_stay():
    one, two = lu.launch(loops.changed, 2)
    for said in (one, two):
        # One step away from the zeros that were assigned, not three; a peer that is at zeros may have halved it.
        assert 0 < said["moved"] < 0.5 and said["dtype"] == "torch.float64"
        assert (
            "'0.weight' is to be trained, too: inside lu.layup all ranks must have the same layers" in said["refused"]
        )
    assert torch.equal(one["weights"]["1.weight"], two["weights"]["1.weight"])


def test_a_busy_rank_is_given_up_only_after_the_silence_that_one_allows():
    assert lu.launch(loops.busy, 2, {}) == [10, 10]
    assert inspect.signature(lu.layup).parameters["silence"].default >= 30
    with pytest.raises(ProcessRaisedException, match=r"frozen|given up rank 0"):
        lu.launch(loops.busy, 2, {"silence": 0.5})


def test_nothing_is_left_of_a_loop_whose_beginning_is_interrupted(monkeypatch):
    for name, value in environment(0, 1, free_port()).items():
        monkeypatch.setenv(name, value)
    model = nn.Linear(2, 2)
    monkeypatch.setattr("minilayup.runtime.loops.layup.agree", lambda *given: None)
    monkeypatch.setattr("minilayup.runtime.multinode.mesh.Mesh.decide", lambda *given: 1 / 0)
    with pytest.raises(ZeroDivisionError), lu.layup(model):
        pass
    assert not any(p._post_accumulate_grad_hooks for p in model.parameters())
    assert not torch.nn.modules.module._global_forward_pre_hooks


def test_what_cannot_work_is_refused(monkeypatch):
    with pytest.raises(ArgumentError, match=r"the function cannot be sent to another process.*%%writefile"):
        lu.launch(lambda: None)
    with pytest.raises(ArgumentError, match="ranks=0"):
        lu.launch(loops.nothing, 0)
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(ArgumentError, match=r"call lu.launch\(my_loop.loop, 2\), or start the file with 'torchrun"):
        lu.layup(nn.Linear(2, 2))
