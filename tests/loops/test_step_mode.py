"""With ``update="step"``, a loop runs as in plain PyTorch. ``test_step_gossip.py`` has several ranks."""

import warnings
from contextlib import contextmanager, nullcontext
from functools import partial

import pytest
import torch
from ranks import free_port
from torch import nn, optim
from torch.nn.modules.module import _global_forward_pre_hooks
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad, clip_grad_norm_, clip_grad_value_
from torch.optim.optimizer import _global_optimizer_pre_hooks

import minilayup as lu
from minilayup.loops.peer_group import PeerGroup
from minilayup.loops.step_context import ALTERNATIVES
from tests.loops.common import assert_same_weights, compute_loss, make_batches, make_mlp, make_twins, train
from tests.loops.test_layup import set_rank

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

MOMENTUM = partial(optim.SGD, lr=0.1, momentum=0.5)
step_layup = partial(lu.layup, update="step")


@pytest.fixture(autouse=True)
def single_rank(monkeypatch):
    set_rank(monkeypatch, 0, 1, free_port())


class Loop:
    """The bodies of ordinary loops. Each method from `plain` on makes one iteration."""

    def __init__(self, model, optimizer):
        self.model = model
        self.optimizer = optimizer
        self.scaler = torch.amp.GradScaler("cpu", init_scale=2.0**126, growth_interval=2)
        self.step = 0

    def run(self, body):
        torch.manual_seed(1)
        for self.step in range(8):
            self.optimizer.zero_grad()
            body(self)

    def backward(self, transform=lambda loss: loss):
        x = torch.randn(8, 12, dtype=self.model[0].weight.dtype)
        loss = transform(compute_loss(self.model, x, x[:, :4].argmax(1)))
        loss.backward()
        return loss

    def get_grads(self):
        return [parameter.grad for parameter in self.model.parameters() if parameter.grad is not None]

    def plain(self):
        self.backward()
        self.optimizer.step()

    def divide(self):
        self.backward(lambda loss: 8 * loss)
        for grad in self.get_grads():
            grad /= 8
        self.optimizer.step()

    def drop_head(self):
        self.backward()
        if self.step < 3:
            self.model[-1].zero_grad()
        self.optimizer.step()

    def skip_nan(self):
        self.backward(lambda loss: loss * (torch.nan if self.step == 5 else 1))
        if all(grad.isfinite().all() for grad in self.get_grads()):
            self.optimizer.step()

    def clip_norm(self):
        self.backward()
        clip_grad_norm_(self.model.parameters(), 0.1)
        self.optimizer.step()

    def clip_value(self):
        self.backward()
        clip_grad_value_(self.model.parameters(), 0.01)
        self.optimizer.step()

    def accumulate(self):
        for _ in range(1 + self.step % 3):
            self.backward()
        self.optimizer.step()

    def set_rate_late(self):
        self.backward()
        self.optimizer.param_groups[0]["lr"] = 0.1 / (1 + self.step)
        self.optimizer.step()

    def discard(self):
        self.backward()
        self.optimizer.zero_grad()
        self.plain()

    def scale(self):
        self.backward(lambda loss: self.scaler.scale(8 * loss))  # The first steps overflow.
        self.scaler.unscale_(self.optimizer)
        clip_grad_norm_(self.model.parameters(), 0.1)
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def minimize_sharpness(self):
        self.backward()
        clean = {parameter: parameter.data.clone() for parameter in self.model.parameters()}
        for parameter in clean:
            parameter.data.add_(parameter.grad, alpha=0.5)
        self.optimizer.zero_grad()
        self.backward()
        for parameter, weights in clean.items():
            parameter.data = weights
        self.optimizer.step()

    def use_closure(self):
        self.optimizer.step(lambda: (self.optimizer.zero_grad(), self.backward())[1])

    def clamp(self):
        self.plain()
        for parameter in self.model.parameters():
            parameter.data = parameter.data.clamp(-0.2, 0.2)

    def unfreeze(self):
        self.model.requires_grad_(True)
        self.plain()

    def convert(self):
        self.model.double()
        self.plain()


METHODS = [value for value in vars(Loop).values() if callable(value)]
BODIES = METHODS[METHODS.index(Loop.plain) :]


def run_loop(body, port, make_optimizer=MOMENTUM):
    model, _ = make_twins()
    model[0].requires_grad_(body is not Loop.unfreeze)
    loop = Loop(model, make_optimizer(model.parameters()))
    with port(model, loop.optimizer):
        loop.run(body)
    return model


def do_nothing(*_):
    return nullcontext()


@pytest.mark.parametrize("body", BODIES, ids=lambda body: body.__name__)
def test_unchanged_loop_equals_plain_pytorch(body):
    model = run_loop(body, step_layup)
    reference = run_loop(body, do_nothing)
    assert_same_weights(model, reference)
    torch.testing.assert_close(model[0].bias.grad, reference[0].bias.grad, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("body", [Loop.divide, Loop.drop_head, Loop.skip_nan], ids=lambda body: body.__name__)
def test_same_loop_differs_if_backward_makes_the_update(body):
    assert not torch.equal(
        run_loop(body, partial(lu.layup, update="layer"))[-1].bias, run_loop(body, do_nothing)[-1].bias
    )


def test_one_rank_trains_a_model_in_its_shared_memory():
    @contextmanager
    def port(model, optimizer):
        kept = model.share_memory().state_dict()
        with step_layup(model, optimizer):
            yield
        torch.testing.assert_close(kept, model.state_dict(), rtol=0, atol=0)

    assert_same_weights(run_loop(Loop.plain, port), run_loop(Loop.plain, do_nothing))


class Subclass(optim.SGD):
    def step(self):
        optim.SGD([torch.zeros(1)])  # From its first instance on, the base class runs the hooks too.
        super().step()


class Wrapper(optim.Optimizer):
    """An optimizer like Accelerate's, which calls no ``__init__`` and so has no hooks."""

    def __init__(self, parameters):
        self.inner = MOMENTUM(parameters)
        self.param_groups = self.inner.param_groups
        self.defaults = self.inner.defaults
        self.zero_grad = self.inner.zero_grad

    def step(self):
        self.inner.step()


@pytest.mark.parametrize(
    ("make_optimizer", "body"),
    [(partial(optim.LBFGS, lr=0.1, max_iter=3), Loop.use_closure), (Subclass, Loop.plain), (Wrapper, Loop.plain)],
    ids=["LBFGS", "subclass", "wrapper"],
)
def test_optimizer_that_needs_the_whole_model_counts_each_step_once(make_optimizer, body):
    @contextmanager
    def port(model, optimizer):
        with step_layup(model, optimizer) as context:
            yield
        assert context.steps == 8

    assert_same_weights(run_loop(body, port, make_optimizer), run_loop(body, do_nothing, make_optimizer))


def train_gan(port, critic_steps):
    torch.manual_seed(0)
    generator, critic = models = nn.ModuleList([nn.Linear(3, 12), make_mlp(1)])
    optimizers = [optim.Adam(model.parameters(), 0.01) for model in models]
    with port(models, optimizers) as context:
        for index, (real, _) in enumerate(make_batches(6)):
            fake = generator(torch.randn(8, 3))
            optimizers[1].zero_grad()
            (critic(fake.detach()) - critic(real)).mean().backward()
            optimizers[1].step()
            if index % critic_steps == 0:
                optimizers[0].zero_grad()
                (-critic(fake)).mean().backward()
                optimizers[0].step()
    return models, context


@pytest.mark.parametrize("critic_steps", [1, 3])
def test_gan_that_freezes_nothing_is_exact_and_counts_its_batches(critic_steps):
    models, context = train_gan(step_layup, critic_steps)
    assert_same_weights(models, train_gan(do_nothing, critic_steps)[0])
    assert context.steps == 6


def test_context_leaves_gradients_hooks_and_pytorch_alone():
    def inspect():
        grad_hooks = [bool(parameter._post_accumulate_grad_hooks) for parameter in model.parameters()]
        patched = [clip_grad._clip_grads_with_norm_, vars(torch.amp.GradScaler)["scale"], optimizer.step]
        return grad_hooks, patched, list(_global_optimizer_pre_hooks), list(_global_forward_pre_hooks)

    model = make_mlp()
    optimizer = MOMENTUM(model.parameters())
    calls = []
    optimizer.register_step_post_hook(lambda *_: calls.append(None))
    train(model, make_batches(1))
    grad = model[0].weight.grad
    before = inspect()
    with step_layup(model, optimizer):
        assert inspect() == before
        assert model[0].weight.grad is grad
        optimizer.step()
    assert len(calls) == len(optimizer._optimizer_step_post_hooks) == 1
    assert not optimizer._optimizer_step_pre_hooks


def test_models_that_only_layerwise_updates_object_to_get_no_message():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)
        model = nn.Sequential(nn.utils.weight_norm(nn.Linear(12, 4)), nn.Dropout()).eval()
    scale = torch.ones((), requires_grad=True)
    optimizer = MOMENTUM([*model.parameters(), scale])
    with step_layup(model, optimizer):
        train(model, make_batches(1), lambda *args: scale * compute_loss(*args), optimizer)
    assert scale < 1


@pytest.mark.slow
def test_compiled_model_and_step_are_exact_and_sends_are_not_compiled(monkeypatch):
    def run(port):
        model, _ = make_twins()
        optimizer = optim.Adam(model.parameters())
        compiled = torch.compile(model, backend="eager", fullgraph=True)
        step = torch.compile(optimizer.step, backend="eager")
        with port(compiled, optimizer) as context:
            for batch in make_batches(3):
                compute_loss(compiled, *batch).backward()
                step()
        return model, context

    is_compiling = []
    monkeypatch.setattr(PeerGroup, "end_step", lambda *_: is_compiling.append(torch.compiler.is_compiling()))
    model, context = run(step_layup)
    assert_same_weights(model, run(do_nothing)[0])
    assert set(is_compiling) == {False}
    assert context.steps == 3


@pytest.mark.parametrize("name", ALTERNATIVES)
def test_option_of_the_other_modes_says_what_the_loop_does_instead(name):
    with pytest.raises(lu.ArgumentError, match=f"{name}= has no effect with update='step'.* as in plain PyTorch"):
        step_layup(make_mlp(), optim.SGD, **{name: 2})


@pytest.mark.parametrize(
    "optimizer", [None, lu.rules.SGD(), optim.SGD([torch.zeros(1)])], ids=["none", "rule", "other"]
)
def test_context_without_an_optimizer_of_the_model_is_rejected(optimizer):
    with pytest.raises(lu.ArgumentError, match=r"no torch\.optim optimizer with parameters of this model"):
        step_layup(make_mlp(), optimizer)


def test_two_arguments_for_the_optimizer_are_rejected():
    with pytest.raises(lu.ArgumentError, match="Pass only one"):
        step_layup(make_mlp(), optim.SGD, optimizer=optim.Adam)


def test_model_cannot_enter_a_second_context():
    model = make_mlp()
    with step_layup(model, optim.SGD), pytest.raises(lu.ArgumentError, match="already being"), lu.layerwise(model):
        pass


class Forwarding(DistributedDataParallel):
    def forward(self, x):
        return super().forward(x)


def compile_eagerly(module):
    return torch.compile(module, backend="eager")


# For a model, each gives the context's model, the callables of successive steps, and the number of warnings.
DDP_CASES = {
    "around": lambda model: (model, [DistributedDataParallel(model)], 1),
    "as the model": lambda model: (wrapper := DistributedDataParallel(model), [wrapper], 1),
    "subclass": lambda model: (model, [Forwarding(model)], 1),
    "forward method": lambda model: (model, [DistributedDataParallel(model).forward], 1),
    "within": lambda model: (outer := nn.Sequential(Forwarding(model), nn.Linear(4, 4)), [outer], 1),
    "around a parent": lambda model: (model[0], [DistributedDataParallel(model)], 1),
    "in a later step": lambda model: (model, [model, model, DistributedDataParallel(model)], 1),
    "unused": lambda model: (nn.ModuleList([DistributedDataParallel(model)]), [model], 0),
    "other model": lambda model: (model, [DistributedDataParallel(make_mlp()), model], 0),
    "compiled inside": lambda model: (model, [DistributedDataParallel(compile_eagerly(model))], 1),
    "compiled outside": lambda model: (model, [compile_eagerly(DistributedDataParallel(model))], 1),
}


def count_ddp_warnings(model, optimizer, calls):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with step_layup(model, optimizer):
            for call in 2 * calls:
                train(call, make_batches(1), optimizer=optimizer)
    return sum("still wrapped in DistributedDataParallel" in str(item.message) for item in caught)


def check_ddp_warning(case):
    """Check the warning in the first context, in one without the wrapper, and in one with it again."""
    bare = make_mlp()
    model, calls, expected = DDP_CASES[case](bare)
    optimizer = MOMENTUM(model.parameters())
    for call in calls:  # A warm-up, which also compiles the wrapper before any context exists.
        train(call, make_batches(1), optimizer=optimizer)
    counts = [count_ddp_warnings(model, optimizer, each) for each in (calls, [bare], calls)]
    assert counts == [expected, 0, expected], case


@pytest.mark.sampled
@pytest.mark.parametrize("case", [pytest.param(c, marks=[pytest.mark.slow] * ("compiled" in c)) for c in DDP_CASES])
def test_ddp_warning_appears_exactly_if_the_loop_runs_through_a_wrapper(case):
    before = dict(vars(DistributedDataParallel))
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        check_ddp_warning(case)
    finally:
        torch.distributed.destroy_process_group()
    assert vars(DistributedDataParallel)["_pre_forward"] is before["_pre_forward"]


def check_ddp_warnings(*cases):
    torch.distributed.init_process_group("gloo")
    for case in cases:
        check_ddp_warning(case)
    return len(cases)


@pytest.mark.slow
def test_ddp_warning_is_the_same_with_real_ranks():
    assert lu.launch(check_ddp_warnings, 2, "subclass", "unused", "other model") == [3, 3]


def compile_wrapper_into_one_graph():
    """Return how many graphs three contexts compile for a wrapper, and the warnings about an uncompiled one."""
    from torch._dynamo.testing import CompileCounter

    torch.distributed.init_process_group("gloo")
    torch._dynamo.config.optimize_ddp = "python_reducer"  # Otherwise, DDP never compiles into one graph.
    counter = CompileCounter()
    teacher = torch.compile(DistributedDataParallel(make_mlp()), backend=counter, fullgraph=True)
    model = make_mlp()
    optimizer = MOMENTUM(model.parameters())
    for _ in range(3):
        assert count_ddp_warnings(model, optimizer, [lambda x: model(x) + teacher(x).detach()]) == 0
    return counter.frame_count, count_ddp_warnings(model, optimizer, [DistributedDataParallel(model)])


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [2, 3])
def test_ddp_warning_does_not_break_a_full_graph(ranks):
    assert lu.launch(compile_wrapper_into_one_graph, ranks) == [(1, 1)] * ranks
