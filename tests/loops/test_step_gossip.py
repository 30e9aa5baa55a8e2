"""With ``update="step"`` and several ranks, parameters change only in their ``step()``, and no merge is lost."""

import copy
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import step_loops
import torch
from mixing import delay_layers
from ranks import TIMEOUT, map_in_threads
from torch import nn, optim
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import minilayup as lu
from minilayup.gossip import EXCHANGES, Average, PushSum
from minilayup.loops import step_mode, step_transport
from minilayup.runtime.network.sockets import FrameType
from tests.loops.common import assert_same_weights, compute_loss, make_batches, make_mlp, make_twins, train
from tests.loops.test_layup import make_contexts

# The share of skipped sends depends on how fast the replies arrive.
pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore:Gossip skipped")

MOMENTUM = partial(optim.SGD, lr=0.1, momentum=0.5)
UNIT_RATE = partial(optim.SGD, lr=1.0)
WAIT_FRACTION = step_mode.WAIT_FRACTION


@pytest.fixture(autouse=True)
def wait_for_every_reply(monkeypatch):
    """Make ranks that take turns independent of timing."""
    monkeypatch.setattr(step_mode, "WAIT_FRACTION", 1e6)


@contextmanager
def enter_ranks(monkeypatch, models, **options):
    """Yield one open context per model, for ranks that all live in this process."""
    options = {"optimizer": MOMENTUM, "update": "step", "probability": 1.0} | options
    contexts = make_contexts(monkeypatch, models, lambda rank: options)
    map_in_threads(lambda context: context.__enter__(), contexts)
    try:
        yield contexts
    finally:
        map_in_threads(lambda context: context.__exit__(None, None, None), contexts)


def take_step(model, context, batch, loss=compute_loss):
    """Step each of a rank's optimizers, and wait until its messages have been merged."""
    model.zero_grad()
    loss(model, *batch).backward()
    for optimizer in context.optimizers:
        optimizer.step()
    context._group.transport.flush()


def raise_weights(model, context, amount):
    """Take a step with `UNIT_RATE` that adds the same amount to every weight."""
    take_step(model, context, (), lambda model: -amount * sum(p.sum() for p in model.parameters()))


def make_zeros(count=2, dtype=torch.float32):
    models = [nn.Linear(4, 2, dtype=dtype) for _ in range(count)]
    for parameter in nn.ModuleList(models).parameters():
        nn.init.zeros_(parameter)
    return models


def get_values(models):
    """Return the value that all weights of each model have."""
    return [parameters_to_vector(model.parameters()).unique().item() for model in models]


def flatten(model):
    return parameters_to_vector(model.parameters()).detach()


# The rule


@pytest.mark.parametrize("update", ["step", "block"], ids=["step", "control"])
@pytest.mark.parametrize("loop", step_loops.LOOPS, ids=lambda loop: loop.__name__)
def test_merge_in_the_middle_of_a_step_does_not_disturb_the_loop(loop, update, monkeypatch):
    model, peer = models = make_twins(step_loops.make_model)
    state = model.state_dict()
    # With a second micro-batch due, update="block" also waits for step(). Only its merges differ.
    options = {"update": update, "micro_batches": 1 + (update == "block"), "optimizer": UNIT_RATE}
    with enter_ranks(monkeypatch, models, **options) as (context, other):
        interrupt = partial(take_step, peer, other, [10 * torch.randn(64, 16)], step_loops.compute_loss)
        holds = loop(model, context.optimizers[0], torch.randn(64, 16), state, interrupt)
        context.optimizers[0].step()
    assert holds == (update == "step")


@pytest.mark.slow
def test_loops_are_undisturbed_with_real_ranks():
    for report in lu.launch(step_loops.run, 3):
        assert report["failures"] == dict.fromkeys((loop.__name__ for loop in step_loops.LOOPS), 0)
        assert report["merges"] > 0


def test_parameters_and_buffers_keep_their_memory(monkeypatch):
    models = [nn.Sequential(nn.BatchNorm1d(12), make_mlp()) for _ in range(2)]  # They differ on entry.
    kept = [model.state_dict() for model in models]
    with enter_ranks(monkeypatch, models) as contexts:
        for model, context, batch in zip(models, contexts, make_batches(2)):
            take_step(model, context, batch)
    for model, state in zip(models, kept):
        assert [t.data_ptr() for t in state.values()] == [t.data_ptr() for t in model.state_dict().values()]
    torch.testing.assert_close(*kept, rtol=0, atol=0)


@pytest.mark.parametrize("exchange", EXCHANGES)
@pytest.mark.parametrize("is_in_place", [True, False], ids=["copied", "assigned"])
def test_swapped_weights_stay_private_and_restoring_them_loses_no_merge(is_in_place, exchange, monkeypatch):
    def run(swaps):
        def write(values):
            for parameter, value in zip(models[0].parameters(), values) if swaps else ():
                parameter.data = parameter.data.copy_(value) if is_in_place else value

        models = make_zeros()
        with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, exchange=exchange, average=False) as contexts:
            backup = [parameter.detach().clone() for parameter in models[0].parameters()]
            write([torch.full_like(value, 100) for value in backup])
            raise_weights(models[1], contexts[1], 4)
            write(backup)
            raise_weights(models[0], contexts[0], 0)
        return get_values(models)

    assert run(swaps=True) == run(swaps=False)
    assert min(run(swaps=False)) > 0


def test_lasting_edit_and_earlier_merge_are_both_kept(monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as contexts:
        raise_weights(models[1], contexts[1], 4)
        assert get_values(models) == [0, 2]
        vector_to_parameters(flatten(models[0]) + 8, models[0].parameters())
        raise_weights(models[0], contexts[0], 0)
        assert get_values(models) == [6, 2]  # The mean of 2 + 8 and 2, which rank 1 has yet to adopt.
    assert get_values(models) == [6, 6]


@pytest.mark.parametrize(("average", "expected"), [(True, [6, 6]), (False, [10, 2])])
def test_edit_after_the_last_step_is_kept(average, expected, monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, average=average) as contexts:
        raise_weights(models[1], contexts[1], 4)
        for parameter in models[0].parameters():
            parameter.data += 8
    assert get_values(models) == expected


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_mask_that_all_ranks_apply_after_the_last_step_is_exact(exchange, monkeypatch):
    def run(masks):
        models = [make_twins()[0] for _ in range(3)]
        with enter_ranks(monkeypatch, models, exchange=exchange) as contexts:
            for model, context, batch in zip(models, contexts, make_batches(3)):
                take_step(model, context, batch)
            for model in models if masks else ():
                model[0].weight.data[:8] = 0
        return models[0][0].weight

    masked, unmasked = run(masks=True), run(masks=False)
    assert not masked[:8].any()
    assert torch.equal(masked[8:], unmasked[8:])


def test_weights_that_all_ranks_load_before_exit_are_kept_even_if_one_rank_had_them(monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as contexts:
        raise_weights(models[0], contexts[0], 4)
        models[1].load_state_dict(models[0].state_dict())  # The merge that it has yet to adopt must not count too.
    assert get_values(models) == [2, 2]


@pytest.mark.parametrize("exchange", ["average", "push-sum", "relaxed"])
def test_ranks_that_resume_inside_the_context_do_not_merge_with_the_initial_weights(exchange, monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, exchange=exchange) as contexts:
        for model, context in zip(models, contexts):
            context.load_state_dict(context.state_dict())
            vector_to_parameters(torch.full((10,), 8.0), model.parameters())
        for model, context in zip(models, contexts):
            raise_weights(model, context, 0)
            assert contexts[1]._group.mesh.wait(lambda: contexts[1].global_steps > 0, TIMEOUT)
            assert get_values(models) == [8, 8]
        assert [sum(context._group.transport.sent) for context in contexts] == [0, 1]
    assert get_values(models) == [8, 8]


def test_step_changes_and_publishes_only_its_own_parameters(monkeypatch):
    def make_optimizers(model):
        return [UNIT_RATE([model.weight]), UNIT_RATE([model.bias])]

    model, peer = models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=make_optimizers) as (context, other):
        raise_weights(peer, other, 4)
        model.bias.data += 100
        context.optimizers[0].step()
        assert (model.weight.unique().item(), model.bias.unique().item()) == (2, 100)
        model.bias.data -= 100
        context.optimizers[1].step()
        assert get_values(models) == [2, 2]


# Gossip


def test_ranks_in_turns_match_plain_pytorch_that_averages_after_each_step(monkeypatch):
    turns = list(zip([0, 1, 0, 0, 1, 1, 0], make_batches(7)))
    models = make_twins()
    with enter_ranks(monkeypatch, models) as contexts:
        for rank, batch in turns:
            take_step(models[rank], contexts[rank], batch)

    references = make_twins()
    optimizers = [MOMENTUM(model.parameters()) for model in references]
    mean = flatten(references[0])
    for rank, batch in turns:
        before = flatten(references[rank])
        train(references[rank], [batch], optimizer=optimizers[rank])
        mean = mean + (flatten(references[rank]) - before) / 2
        vector_to_parameters(mean.clone(), references[rank].parameters())
    for model in models:
        torch.testing.assert_close(flatten(model), mean, rtol=0, atol=1e-6)


def train_in_turns(monkeypatch, resume_at=None, **options):
    """Train three ranks with BatchNorm, of which the last is a straggler, on gradients that ignore the weights."""

    def loss(model, x, y):
        model[0](x)
        return sum((parameter * x[0, 0] * (1 + index)).sum() for index, parameter in enumerate(model.parameters()))

    initial, _ = make_twins(lambda: nn.Sequential(nn.BatchNorm1d(12), make_mlp()))
    models = [copy.deepcopy(initial) for _ in range(3)]
    with enter_ranks(monkeypatch, models, **{"probability": 0.7} | options) as contexts:
        for index, (rank, batch) in enumerate(zip([0, 1, 0, 1, 2] * 3, make_batches(15))):
            take_step(models[rank], contexts[rank], batch, loss)
            if index == resume_at:
                for context in contexts:  # A resumed rank sends only to peers whose steps it knows of.
                    assert context._group.mesh.wait(lambda context=context: context.global_steps == 7, TIMEOUT)
                state = contexts[rank].state_dict()
                contexts[rank].steps = 0
                contexts[rank].optimizers[0].state.clear()
                contexts[rank].load_state_dict(state)
        assert contexts[2]._group.mesh.wait(lambda: contexts[2].global_steps == 15, TIMEOUT)
    return nn.ModuleList(models)


@pytest.mark.sampled
@pytest.mark.parametrize("average", [True, False])
@pytest.mark.parametrize("exchange", EXCHANGES)
def test_ranks_in_turns_match_merges_on_arrival(exchange, average, monkeypatch):
    run = partial(train_in_turns, monkeypatch, exchange=exchange, average=average)
    models = run(resume_at=6)
    assert_same_weights(models, run(update="block"), atol=1e-5)
    if not average:  # Averaging hides the effect of a rule that conserves the sum.
        assert not torch.allclose(flatten(models), flatten(run(probability=0.0)), atol=1e-2)


@pytest.mark.sampled
@pytest.mark.parametrize("wait_fraction", [0.0, 1e6], ids=["no wait", "wait"])
@pytest.mark.parametrize("exchange", ["average", "push-sum"])
def test_concurrent_ranks_lose_no_step(exchange, wait_fraction, monkeypatch):
    def run(rank):
        for step in range(30):
            if step == 15:  # Otherwise, ranks that do not wait could finish before the first merge.
                contexts[rank]._group.transport.flush()
            for parameter in models[rank].parameters():
                parameter.grad = torch.full_like(parameter, -1.0 if exchange == "average" else 0.0)
            contexts[rank].optimizers[0].step()

    monkeypatch.setattr(step_mode, "WAIT_FRACTION", wait_fraction)
    monkeypatch.setattr(step_mode, "BUCKET_BYTES", 0)
    models = make_zeros(3, torch.float64)
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, exchange=exchange, layers="parameter") as contexts:
        if exchange == "push-sum":  # It weights each step by the rank's mass, so only a start at mass 1 is predictable.
            for rank, (model, context) in enumerate(zip(models, contexts)):
                context._group.peer = None
                raise_weights(model, context, 30 * rank)
        map_in_threads(run, range(3))
        assert sum(sum(context._group.transport.merges) for context in contexts) > 0
    assert flatten(nn.ModuleList(models)).tolist() == pytest.approx([30] * 30, abs=1e-9)


@pytest.mark.parametrize("exchange", ["increment", "cumulative"])
def test_merge_that_arrives_during_a_step_is_not_sent_back(exchange, monkeypatch):
    models = make_twins()
    reference = copy.deepcopy(models[0])
    first, second = make_batches(2)
    with enter_ranks(monkeypatch, models, exchange=exchange, average=False) as contexts:
        train(models[0], [first])
        contexts[0].optimizers[0].step(lambda: take_step(models[1], contexts[1], second))
    train(reference, [first, second], optimizer=MOMENTUM(reference.parameters()), micro_batches=2)
    for model in models:
        assert_same_weights(model, reference, atol=1e-6)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_16_bit_weights_keep_updates_of_their_last_bit(dtype, monkeypatch):
    unit = torch.finfo(dtype).eps
    models = make_zeros(dtype=dtype)
    for parameter in nn.ModuleList(models).parameters():
        nn.init.ones_(parameter)
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, average=False) as contexts:
        for step in range(8):
            raise_weights(models[step % 2], contexts[step % 2], unit)
    assert get_values(models) == [1 + 4 * unit] * 2


# Buckets


def get_bucket_names(context):
    return [bucket.names for bucket in context._group.transport.replica.layers]


@pytest.mark.parametrize(
    ("layers", "size", "expected"),
    [
        ("module", step_mode.BUCKET_BYTES, [6]),
        ("module", 1400, [2, 4]),  # The layers have 832, 1,088 and 272 bytes.
        ("module", 0, [2, 2, 2]),
        ("parameter", 1024, [2, 1, 3]),
    ],
)
def test_buckets_join_whole_layers_up_to_their_size(layers, size, expected, monkeypatch):
    monkeypatch.setattr(step_mode, "BUCKET_BYTES", size)
    models = make_twins()
    with enter_ranks(monkeypatch, models, layers=layers) as (context, _):
        take_step(models[0], context, *make_batches(1))
        assert list(map(len, get_bucket_names(context))) == expected
        assert sum(context._group.transport.sent) == len(expected)


def test_each_dtype_has_its_own_bucket(monkeypatch):
    models = make_zeros()
    for model in models:
        model.bias.data = model.bias.data.bfloat16()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, average=False) as (context, _):
        raise_weights(models[0], context, 4)
    assert [(p.dtype, p.unique().item()) for p in models[1].parameters()] == [(torch.float32, 2), (torch.bfloat16, 2)]


def test_each_optimizer_sends_its_buckets_and_a_shared_one_is_sent_once(monkeypatch):
    def make_optimizers(model):
        first, *others = model.parameters()
        return [MOMENTUM([first, others[0]]), MOMENTUM(others)]

    with enter_ranks(monkeypatch, make_twins(), optimizer=make_optimizers) as (context, _):
        sent = []
        for optimizer in 2 * context.optimizers:
            optimizer.step()
            sent.append(sum(context._group.transport.sent))
    assert (sent, context.steps) == ([2, 3, 5, 6], 2)


def test_ranks_whose_optimizers_have_different_parameters_agree_on_the_buckets(monkeypatch):
    models = [nn.Sequential(*make_zeros(3)) for _ in range(2)]
    options = {"update": "step", "probability": 1.0, "average": False}
    contexts = make_contexts(monkeypatch, models, lambda r: {"rule": UNIT_RATE(models[r][r].parameters()), **options})
    map_in_threads(lambda context: context.__enter__(), contexts)
    for rank in range(2):
        raise_weights(models[rank], contexts[rank], 4 * (rank + 1))
    map_in_threads(lambda context: context.__exit__(None, None, None), contexts)
    assert get_values(models[0]) == get_values(models[1]) == [2, 4, 0]


def train_sharded(kind):
    """Return the error of a loop with a `ZeroRedundancyOptimizer`, or None, and whether its weights have changed."""
    from torch.distributed.optim import ZeroRedundancyOptimizer

    torch.distributed.init_process_group("gloo")
    model, initial = make_twins()
    optimizer = ZeroRedundancyOptimizer(model.parameters(), optim.SGD, lr=0.1)
    wrapper = optim.Optimizer(optimizer.param_groups, {})  # As Accelerate wraps it.
    wrapper.optimizer = optimizer
    passed = {"passed": optimizer, "wrapped": wrapper, "not passed": optim.SGD([model[0].bias])}
    message = None
    try:
        with lu.layup(model, passed[kind]):
            train(model, make_batches(), optimizer=optimizer)
    except lu.ArgumentError as error:
        message = str(error)
    return message, not flatten(model).equal(flatten(initial))


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "kind"), [(2, "passed"), (3, "wrapped"), (2, "not passed"), (1, "passed")])
def test_sharded_optimizer_is_rejected_before_its_first_step_with_several_ranks(ranks, kind):
    for message, has_trained in lu.launch(train_sharded, ranks, kind):
        assert has_trained == (ranks == 1)
        assert message is None if ranks == 1 else "unsharded optimizer instead: SGD(" in message


class ScheduleFree(optim.Optimizer):
    """An optimizer that trains halfway between z, which follows SGD, and x, which is the mean of z."""

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            state = self.state[weight]
            z = state.setdefault("z", weight.clone())
            x = 2 * weight - z
            z -= weight.grad
            state["count"] = state.get("count", 0) + 1
            weight.copy_((x.lerp(z, 1 / state["count"]) + z) / 2)

    @torch.no_grad()
    def eval(self):
        for weight, state in self.state.items():
            weight.copy_(2 * weight - state["z"])


@pytest.mark.parametrize("is_inside", [True, False])
def test_schedule_free_ranks_evaluate_the_same_model(monkeypatch, is_inside):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=lambda model: ScheduleFree(model.parameters(), {})) as contexts:
        optimizers = [context.optimizers[0] for context in contexts]
        for model, context, amount in zip(models, contexts, (2, 6)):
            raise_weights(model, context, amount)
        for optimizer in optimizers if is_inside else []:
            optimizer.eval()
    for optimizer in [] if is_inside else optimizers:
        optimizer.eval()
    assert len(set(get_values(models))) == 1


def test_parameter_that_joins_an_optimizer_later_is_exchanged(monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=lambda model: UNIT_RATE([model.weight]), average=False) as contexts:
        contexts[0].optimizers[0].add_param_group({"params": [models[0].bias]})
        raise_weights(models[0], contexts[0], 4)
    assert get_values(models) == [2, 2]


class LocalHead(Average):
    def join(self, replica, memory):
        self.heads = [layer for layer in replica.layers if layer.names == ["1.weight", "1.bias"]]

    def send(self, i, j, mine):
        return None if mine in self.heads and mine.name == "1" else super().send(i, j, mine)


class HalvingSender(PushSum):
    def send(self, i, j, mine):
        mine.flat.mul_(0.5)
        return super().send(i, j, mine)


@pytest.mark.parametrize(
    ("exchange", "expected"), [(LocalHead(), [6, 12, 6, 0]), (HalvingSender(), [6, 6, 2, 2])], ids=["names", "writes"]
)
def test_custom_exchange_rule_gets_single_layers(exchange, expected, monkeypatch):
    models = [nn.Sequential(*make_zeros()) for _ in range(2)]
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, exchange=exchange, average=False) as (context, _):
        raise_weights(models[0], context, 12)
    assert get_values([*models[0], *models[1]]) == pytest.approx(expected)


@pytest.mark.parametrize("is_frozen_in_step", [False, True])
def test_added_parameter_is_averaged_on_exit_with_a_warning(is_frozen_in_step, monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as (context, _):
        for model in models:
            model.scale = nn.Parameter(torch.zeros(()), requires_grad=not is_frozen_in_step)
        models[0].scale.grad = torch.tensor(-4.0)
        context.optimizers[0].add_param_group({"params": [models[0].scale]})
        with pytest.warns(UserWarning, match="'scale' was added or unfrozen. It trains"):
            context.optimizers[0].step()
    assert [model.scale.item() for model in models] == [2, 2]


@pytest.mark.parametrize("form", ["same group", "second optimizer", "tensor"])
def test_optimizer_parameter_outside_the_model_gets_a_warning_on_entry(form, monkeypatch):
    def make_optimizers(model):
        head = [torch.zeros(3, 2, requires_grad=True)] if form == "tensor" else list(nn.Linear(2, 3).parameters())
        if form == "second optimizer":
            return [UNIT_RATE(model.parameters()), UNIT_RATE(head)]
        return UNIT_RATE([*model.parameters(), *head])

    models = make_zeros()
    with pytest.warns(UserWarning, match=r"shape \[3, 2\] that is not in the context's model.*ModuleList") as caught:
        with enter_ranks(monkeypatch, models, optimizer=make_optimizers) as contexts:
            assert len(caught) == 2
            raise_weights(models[0], contexts[0], 4)
    assert len(caught) == 2  # One per rank.


def test_parameter_outside_the_model_gets_the_warning_only_once_it_is_trainable(monkeypatch):
    models = make_zeros()
    head = nn.Linear(2, 3).requires_grad_(False)
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as (context, _):
        context.optimizers[0].add_param_group({"params": head.parameters()})
        raise_weights(models[0], context, 4)
        head.requires_grad_(True)
        with pytest.warns(UserWarning, match="not in the context's model"):
            raise_weights(models[0], context, 4)


def test_converted_parameter_leaves_the_rest_of_its_bucket_in_the_exchange(monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as (context, _):
        for model in models:
            model.bias.data = model.bias.data.double()
        with pytest.warns(UserWarning, match="'bias' changed from torch.float32"):
            raise_weights(models[0], context, 4)
        assert (models[0].weight.unique().item(), models[0].bias.unique().item()) == (2, 4)
    assert get_values(models) == [2, 2]


# The wait


class Link:
    """A clock that only a test advances, and a link whose messages arrive when the test or a wait lets them."""

    def __init__(self, monkeypatch, contexts):
        self.now = 0.0
        self.latency = 0.0
        self.waits = []
        self._context = contexts[0]
        self._is_open = delay_layers(contexts)
        self._wait = self._context._group.mesh.wait
        self._context._context._mode._previous_step = 0.0
        monkeypatch.setattr(step_mode, "WAIT_FRACTION", WAIT_FRACTION)
        monkeypatch.setattr(self._context._group.mesh, "wait", self._wait_virtually)
        for module in (step_mode, step_transport):
            monkeypatch.setattr(module, "time", SimpleNamespace(perf_counter=lambda: self.now))

    def _wait_virtually(self, predicate, limit=None):
        if limit is None or limit > 1:  # Longer than a step, so not for a reply.
            return self._wait(predicate, limit)
        self.waits[-1] += 0 if predicate() else min(limit, self.latency)
        if self.latency < limit:
            self.deliver(self.now + self.latency)
        else:
            self.now += limit

    def deliver(self, time):
        self.now = time
        self._is_open.set()
        self._context._group.transport.flush()
        self._is_open.clear()

    def step(self, latency):
        """Take a step that ends one second after the previous one, and let its replies arrive after ``latency``."""
        self.latency = latency
        self.waits.append(0)
        self.now = start = len(self.waits)
        for optimizer in self._context.optimizers:
            optimizer.step()
        if latency < 1:
            self.deliver(max(self.now, start + latency))


def get_waits(monkeypatch, latencies, **options):
    """Return how long each step of rank 0 waits, in units of its allowance. Rank 1 never takes a step."""
    with enter_ranks(monkeypatch, make_zeros(), **options) as contexts:
        link = Link(monkeypatch, contexts)
        try:
            for latency in latencies:
                link.step(latency * WAIT_FRACTION)
        finally:
            link._is_open.set()
    return pytest.approx([seconds / WAIT_FRACTION for seconds in link.waits])


def test_wait_is_bounded_and_stops_while_replies_take_too_long(monkeypatch):
    assert WAIT_FRACTION <= 0.05
    # The third step has saved the rest of two allowances. The first quick reply after that ends the pause.
    assert get_waits(monkeypatch, [0.5, 0.5, 5, 5, 5, 5, 5, 5, 0.5, 0.5]) == [0.5, 0.5, 2, 0, 0, 0, 0, 0, 0, 0.5]


def test_one_wait_takes_at_most_four_allowances(monkeypatch):
    assert get_waits(monkeypatch, [0] * 9 + [1000]) == [0] * 9 + [4]


def test_waits_take_at_most_their_share_of_the_time_if_replies_are_fairly_quick(monkeypatch):
    assert get_waits(monkeypatch, [2.5] * 10) == [1, 0, 0, 2.5, 0, 0, 2.5, 0, 2.5, 0]


def test_rank_waits_only_once_for_a_reply_that_does_not_come(monkeypatch):
    assert get_waits(monkeypatch, [1000] * 3) == [1, 0, 0]


def test_optimizers_share_the_bound(monkeypatch):
    def make_optimizers(model):
        return [UNIT_RATE([model.weight]), UNIT_RATE([model.bias])]

    assert get_waits(monkeypatch, [0.3, 0.8], optimizer=make_optimizers) == [0.6, 1.4]


def test_rank_stops_waiting_for_replies_that_carry_no_weights(monkeypatch):
    assert get_waits(monkeypatch, [0.5] * 3, exchange="push-sum") == [0.5, 0, 0]


@pytest.mark.parametrize(("latency", "expected"), [(0.5, 2), (3, 4)], ids=["early", "late"])
def test_step_adopts_an_early_reply_and_leaves_a_late_one_to_the_next(latency, expected, monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, average=False) as contexts:
        link = Link(monkeypatch, contexts)
        (-4 * parameters_to_vector(models[0].parameters()).sum()).backward()
        link.step(latency * WAIT_FRACTION)
        assert get_values(models) == [expected, 0]
    assert get_values(models) == [2, 2]


@pytest.mark.parametrize(("exchange", "expected"), [("average", [10, 2]), ("push-sum", [12, 4 / 3])])
def test_steps_during_a_slow_exchange_are_kept_and_do_not_change_its_message(exchange, expected, monkeypatch):
    monkeypatch.setattr(step_mode, "WAIT_FRACTION", 0.0)
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, exchange=exchange, average=False) as (context, _):
        held = []
        send = context._group.mesh.send
        with monkeypatch.context() as patch:
            patch.setattr(context._group.mesh, "send", lambda *item: held.append(item))
            (-4 * parameters_to_vector(models[0].parameters()).sum()).backward()
            for _ in range(3):
                context.optimizers[0].step()
        assert [frame.kind for _, frame in held].count(FrameType.LAYER) == 1
        for item in held:
            send(*item)
    assert get_values(models) == pytest.approx(expected)
