"""A loop with several optimizers equals plain PyTorch, or gets an error or a warning whose advice makes it equal."""

import warnings
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn, optim
from torch.nn.utils import clip_grad_norm_

import minilayup as lu
from minilayup.loops.loop_checks import SKIPPED_STEP
from tests.loops.common import assert_same_weights

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

FREEZE = r"requires_grad_\(False\)"


@contextmanager
def frozen(model, is_frozen):
    model.requires_grad_(not is_frozen)
    yield
    model.requires_grad_(True)


def train_actor(actor, critic, optimizers, freezes, clip):
    """Train a generator or an actor through the critic."""
    optimizers[0].zero_grad()
    with frozen(critic, freezes):
        loss = F.softplus(-critic(actor(torch.randn(8, 4)))).mean()
    loss.backward()
    clip(actor)
    optimizers[0].step()


def train_critic(actor, critic, optimizers, freezes, clip):
    optimizers[1].zero_grad()
    real, fake = torch.randn(8, 2) + 3, actor(torch.randn(8, 4)).detach()
    (F.softplus(-critic(real)) + F.softplus(critic(fake))).mean().backward()
    clip(critic)
    optimizers[1].step()


def train_critic_in_two_passes(actor, critic, optimizers, freezes, clip):
    """The step of PyTorch's DCGAN tutorial."""
    critic.zero_grad()
    F.softplus(-critic(torch.randn(8, 2) + 3)).mean().backward()
    F.softplus(critic(actor(torch.randn(8, 4)).detach())).mean().backward()
    optimizers[1].step()


def train_critic_with_a_penalty(actor, critic, optimizers, freezes, clip):
    optimizers[1].zero_grad()
    real = (torch.randn(8, 2) + 3).requires_grad_()
    score = critic(real).mean()
    (torch.autograd.grad(score, real, create_graph=True)[0].square().sum() - score).backward()
    optimizers[1].step()


def train_both_on_one_loss(actor, critic, optimizers, freezes, clip):
    critic(actor(torch.randn(8, 4))).square().mean().backward()
    for model, optimizer in zip((actor, critic), optimizers):
        clip(model)
        optimizer.step()
        optimizer.zero_grad()


LOOPS = {
    "actor first": [train_actor, train_critic],
    "critic first": [train_critic, train_actor],
    "delayed actor": [train_critic, train_critic, train_actor],
    "two passes": [train_critic_in_two_passes, train_actor],
    "two passes, actor first": [train_actor, train_critic_in_two_passes],
    "penalty": [train_critic_with_a_penalty, train_actor],
}
CONTEXTS = {"none": [], "one": [slice(0, 2)], "two": [slice(0, 1), slice(1, 2)], "critic": [slice(1, 2)]}


def run(loop, contexts="none", freezes=False, iterations=4, clipped=(), **options):
    """Train an actor and a critic inside some contexts. The loop clips the models at the indices ``clipped``."""
    torch.manual_seed(0)
    models = nn.ModuleList(nn.Sequential(nn.Linear(i, 8), nn.Tanh(), nn.Linear(8, o)) for i, o in [(4, 2), (2, 1)])
    optimizers = [optim.Adam(model.parameters(), lr=0.01) for model in models]

    def clip(model):
        if any(model is models[index] for index in clipped):
            clip_grad_norm_(model.parameters(), 0.01)

    with ExitStack() as stack:
        for part in CONTEXTS[contexts]:
            stack.enter_context(lu.layerwise(models[part], optimizers[part], **options))
        for step in iterations * loop:
            step(*models, optimizers, freezes, clip)
    return models


def count_micro_batches(loop):
    return 2 if train_critic_in_two_passes in loop else 1


@pytest.mark.sampled
@pytest.mark.parametrize("contexts", ["one", "two", "critic"])
@pytest.mark.parametrize("loop", LOOPS.values(), ids=LOOPS)
def test_loop_that_freezes_the_critic_is_exact_and_quiet(loop, contexts):
    assert_same_weights(run(loop, contexts, freezes=True, micro_batches=count_micro_batches(loop)), run(loop))


@pytest.mark.sampled
@pytest.mark.parametrize("contexts", ["one", "critic"])
@pytest.mark.parametrize("loop", LOOPS.values(), ids=LOOPS)
@pytest.mark.parametrize("iterations", [1, 4])
def test_loop_that_does_not_freeze_is_told_to(loop, contexts, iterations):
    is_updated_twice = iterations > 1 or loop[0] is train_actor
    refusal = pytest.raises(lu.ArgumentError, match=f"more than once.*{FREEZE}") if is_updated_twice else nullcontext()
    with warnings.catch_warnings(record=True) as caught, refusal:
        warnings.simplefilter("always")
        run(loop, contexts, iterations=iterations, micro_batches=count_micro_batches(loop))
    assert [str(warning.message) for warning in caught] == [SKIPPED_STEP] or (is_updated_twice and not caught)


@pytest.mark.parametrize("name", ["actor first", "critic first"])
def test_warning_precedes_the_next_update(name):
    counts = []

    def count_steps(actor, critic, optimizers, *_):
        counts.append(optimizers[1].state[critic[0].bias])

    with pytest.raises(UserWarning, match=FREEZE):
        run([count_steps, *LOOPS[name]], "one")
    assert counts[-1]["step"] == LOOPS[name].index(train_actor) + 1


def test_two_contexts_advise_freezing_first():
    with pytest.raises(lu.ArgumentError, match=rf"train\. To train only the upstream model[^.]*{FREEZE}"):
        run(LOOPS["actor first"], "two")


@pytest.mark.parametrize("contexts", ["one", "critic"])
@pytest.mark.parametrize("micro_batches", [1, 2])
def test_optimizers_that_share_a_loss_are_exact_and_quiet(contexts, micro_batches):
    loop = [train_both_on_one_loss]
    assert_same_weights(run(loop, contexts, micro_batches=micro_batches), run(loop))


def test_loop_may_step_only_an_optimizer_outside_the_context():
    def step(actor, critic, optimizers, *_):
        critic(actor(torch.randn(8, 4))).square().mean().backward()
        optimizers[0].step()
        optimizers[0].zero_grad()

    assert_same_weights(run([step], "critic"), run([train_both_on_one_loss]))


def test_optimizer_that_the_loop_never_steps_is_reported():
    with pytest.warns(UserWarning, match=FREEZE):
        run([train_actor], "one")


run_clipped = partial(run, freezes=True, update="block", max_grad_norm=0.01)


@pytest.mark.parametrize(("contexts", "clipped"), [("one", [0, 1]), ("two", [0, 1]), ("critic", [1])])
def test_clipping_that_the_contexts_repeat_is_exact_and_quiet(contexts, clipped):
    loop = LOOPS["critic first"]
    assert_same_weights(run_clipped(loop, contexts, clipped=clipped), run(loop, clipped=clipped))


def clip_both_together(actor, critic, optimizers, *_):
    critic(actor(torch.randn(8, 4))).square().mean().backward()
    clip_grad_norm_([*critic.parameters(), *actor.parameters()], 0.01)
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()


def train_in_disjoint_passes(actor, critic, optimizers, freezes, clip):
    for model, width in [(actor, 4), (critic, 2)]:
        model(torch.randn(8, width)).square().mean().backward()
        clip(model)
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize(("run_ported", "clipped"), [(run, []), (run_clipped, [0, 1])])
def test_passes_for_disjoint_parameters_are_not_refused(run_ported, clipped):
    loop = [train_in_disjoint_passes]
    with pytest.warns(UserWarning, match="after 2 backward passes"):
        model = run_ported(loop, "one", clipped=clipped)
    assert_same_weights(model, run(loop, clipped=clipped))


def clip_two_updates_together(actor, critic, optimizers, *_):
    actor(torch.randn(8, 4)).sum().backward()
    critic(torch.randn(8, 2)).sum().backward()
    clip_grad_norm_([*critic.parameters(), *actor.parameters()], 0.01)
    optimizers[0].step()


@pytest.mark.parametrize(
    ("step", "contexts"),
    [(train_both_on_one_loss, "one"), (clip_both_together, "critic"), (clip_two_updates_together, "one")],
)
def test_clipping_of_other_parameters_than_those_of_an_update_is_refused(step, contexts):
    with pytest.raises(lu.ArgumentError, match="exactly the parameters that the call clips"), warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*after 2 backward passes")
        run_clipped([step], contexts, clipped=[0, 1], iterations=1)


@pytest.mark.parametrize("name", ["critic first", "actor first"])
def test_update_that_only_the_context_clips_is_reported(name):
    loop, clipped = LOOPS[name], [1]
    with pytest.warns(UserWarning, match="also clips an update.*exactly the parameters that the call clips"):
        model = run_clipped(loop, "one", clipped=clipped)
    assert not all(map(torch.equal, model.parameters(), run(loop, clipped=clipped).parameters()))
