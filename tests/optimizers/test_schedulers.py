"""``scheduler=`` sets the same hyperparameters as in a plain loop, in whatever order steps are requested."""

import pickle
import random
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from torch import optim
from torch.optim import lr_scheduler as lrs

from minilayup import rules
from minilayup.errors import ArgumentError
from minilayup.optimizers import resolve_optimizer, schedulers

from .common import assert_same_weights, make_model, muon_with_adamw, train_plain, train_with_rule, two_groups

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

SCHEDULERS = {
    "warm-up from 0": lambda opt: lrs.LambdaLR(opt, lambda step: min(step / 3, 1)),
    "one cycle": partial(lrs.OneCycleLR, max_lr=0.1, total_steps=6),
    "cyclic": partial(lrs.CyclicLR, base_lr=0.001, max_lr=0.1, step_size_up=2),
    "sequential": lambda opt: lrs.SequentialLR(opt, [lrs.LinearLR(opt), lrs.CosineAnnealingLR(opt, 4, 1e-4)], [2]),
    "chained": lambda opt: lrs.ChainedScheduler([lrs.StepLR(opt, 2), lrs.ExponentialLR(opt, 0.9)]),
    "restarts": partial(lrs.CosineAnnealingWarmRestarts, T_0=2),
}
OPTIMIZERS = {
    "rules.SGD": (rules.SGD(0.1), lambda model: optim.SGD(model.parameters(), 0.1)),
    "rules.AdamW": (rules.AdamW(), lambda model: optim.AdamW(model.parameters())),
    "Muon": (muon_with_adamw, muon_with_adamw),
}


def resolve(scheduler, **options):
    return resolve_optimizer(make_model(), scheduler=scheduler, **options)


@pytest.mark.sampled
@pytest.mark.parametrize("scheduler", SCHEDULERS.values(), ids=SCHEDULERS)
@pytest.mark.parametrize(("optimizer", "reference"), OPTIMIZERS.values(), ids=OPTIMIZERS)
def test_matches_torch_after_pickling(scheduler, optimizer, reference):
    model = make_model()
    rule = pickle.loads(pickle.dumps(resolve(scheduler, optimizer=optimizer)))
    assert_same_weights(train_with_rule(model, rule), train_plain(model, reference(model), scheduler=scheduler))


def test_groups_follow_their_own_schedules():
    scheduler = partial(lrs.LambdaLR, lr_lambda=[lambda step: step % 2, lambda step: 0.9**step])
    model = make_model()
    actual = train_with_rule(model, resolve(scheduler, optimizer=two_groups))
    assert_same_weights(actual, train_plain(model, two_groups(model), scheduler=scheduler))


def test_threads_get_steps_in_any_order_with_bounded_memory(monkeypatch):
    monkeypatch.setattr(schedulers, "HISTORY", 4)
    rule = resolve(partial(lrs.ExponentialLR, gamma=0.5), lr=1, samples_per_step=2)
    samples = random.Random(0).sample(range(60), 60)
    with ThreadPoolExecutor(3) as pool:
        assert [current.lr for current in pool.map(rule.at, samples)] == [0.5 ** (count // 2) for count in samples]
    assert max(len(rule._rules), len(rule.timeline._history)) <= 8


@pytest.mark.parametrize("strategy", ["cos", "linear"])
def test_last_rate_is_kept_past_the_end(strategy):
    rule = resolve(
        partial(lambda opt, how, steps: lrs.OneCycleLR(opt, 1, steps, anneal_strategy=how), how=strategy),
        total_steps=50,
    )
    assert 0 <= rule.at(53).lr == rule.at(50).lr < 0.01


def test_with_lr_scales_the_schedule():
    assert resolve(lrs.CosineAnnealingLR, lr=1, total_steps=10).with_lr(4).at(5).lr == pytest.approx(2)


def test_replaced_lr_warns():
    with pytest.warns(UserWarning, match="replaces lr=0.3"):
        resolve(SCHEDULERS["one cycle"], lr=0.3)


def test_repr_identifies_the_schedule():
    def describe(steps):
        return repr(resolve(lambda opt: lrs.LambdaLR(opt, lambda step: step / steps)))

    assert describe(5) == describe(5) != describe(6)


@pytest.mark.parametrize(
    ("scheduler", "total_steps", "message"),
    [
        (lrs.ReduceLROnPlateau, 9, "validation metric"),
        (lrs.ExponentialLR, 9, "'gamma'"),
        (lrs.CosineAnnealingLR, None, "length of this run"),
        (SCHEDULERS["one cycle"], 9, "ends after 6 steps"),
        (partial(lrs.LambdaLR, lr_lambda=lambda step: 2 - step), 9, "At step 3"),
        (partial(lrs.LambdaLR, lr_lambda=lambda step: float("nan")), None, "finite"),
        (lambda opt: None, 9, "not a scheduler"),
        (rules.Cosine(100), 9, "schedule="),
        ("cosine", 9, "has type str"),
    ],
)
def test_unusable_scheduler_is_rejected_with_the_reason(scheduler, total_steps, message):
    with pytest.raises(ArgumentError, match=message):
        resolve(scheduler, total_steps=total_steps)
