"""No option of `train` changes a run silently, with any method on any engine.

Options that observe a run leave the algorithm unchanged. Every other option has its effect, or a warning or an error
names it. The suite runs a seeded sample of method x engine x option. To run all combinations on some engines::

    ALL_OPTIONS_ON=virtual,threads pytest tests/trainer/test_options.py
"""

import inspect
import itertools
import os
import random
import re
import warnings
from collections.abc import Callable
from functools import cache, partial
from typing import NamedTuple

import numpy as np
import pytest
import torch
from common import warns_if
from torch import nn
from torch.nn.utils import parameters_to_vector

import minilayup as lu
from minilayup.methods import BY_NAME

LATENCY = 0.01
BATCH = 8
SAMPLES = 16 * BATCH  # Two workers with rounds of 3 steps end with a shorter round.
UNREACHED = 10**5  # A sample limit for runs that another condition should stop.

TIMING_INDEPENDENT = [
    lu.SGD(),
    lu.SGD("layer"),
    lu.SyncSGD(2),
    lu.DDP(2),
    lu.LocalSGD(2, steps=3, post_local=BATCH),
    lu.SlowMo(2, steps=3),
    lu.DiLoCo(2, steps=3),
    lu.StreamingDiLoCo(2, steps=6, delay=1),
    lu.CO2(2, steps=3, beta=0.3),
    lu.SGP(2),
    lu.SyncPipeline(2),
    lu.FeedbackAlignment(),
]
TIMING_DEPENDENT = [
    lu.Hogwild(2),
    lu.BackupSGD(2, backup=0),
    lu.PDASGD(1, 2),
    lu.LayUp(2, probability=1),
    lu.LayUp(2, probability=1, exchange="push-sum"),
    lu.GoSGD(2, probability=1),
    lu.ADPSGD(2),
    lu.SGP(2, late=3),
    lu.LAPSGD(2, trainers=2, steps=3),
    lu.LPPSGD(2, trainers=2, steps=3),
    lu.Pipeline(2),
    lu.DirectFeedbackAlignment(2),
    lu.DNI(2),
    lu.Greedy(2),
    lu.BLL(2),
]
METHODS = TIMING_INDEPENDENT + TIMING_DEPENDENT


# The task


class Probe(nn.Conv2d):
    """A first layer that records how it was trained in buffers, which reach the result on every engine."""

    def __init__(self):
        super().__init__(2, 3, kernel_size=2)
        for name in ("has_trained", "batch_size", "epsilon", "is_channels_last", "is_shuffled"):
            self.register_buffer(name, torch.zeros(()))

    def forward(self, images):
        output = super().forward(images)
        if self.training:
            self.has_trained.fill_(1)
            self.batch_size.fill_(len(images))
            self.epsilon.fill_(torch.finfo(output.dtype).eps)
            self.is_channels_last.fill_(output.is_contiguous(memory_format=torch.channels_last))
            self.is_shuffled.add_(images[:, 0, 0, 0].diff().lt(0).any())
        return output


def make_model(dropout):
    layers = [Probe(), nn.Flatten(), nn.Linear(12, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(dropout)]
    return nn.Sequential(*layers, nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 3))


def draw_random_numbers(*_):
    torch.rand(3)
    random.random()
    np.random.rand()


def accuracy(module, batch):
    draw_random_numbers()
    return lu.tasks.classification_accuracy(module, batch)


def train(method, engine, **options):
    generator = torch.Generator().manual_seed(0)
    images = torch.randn(SAMPLES, 2, 3, 3, generator=generator)
    images[:, 0, 0, 0] = torch.linspace(-1, 1, SAMPLES)  # Tells the probe the order of the samples.
    labels = torch.randint(3, (SAMPLES,), generator=generator)

    # Concurrent threads draw from one generator, so their dropout masks depend on timing.
    dropout = 0.0 if engine == "threads" and method.threads > 1 else 0.2
    test = (images[:16], labels[:16])
    task = lu.Task(partial(make_model, dropout), (images, labels), test, lu.tasks.classification_loss, accuracy)
    defaults = dict(
        samples=SAMPLES, batch_size=BATCH, rule=lu.rules.SGD(0.05, momentum=0.9), evaluate_every=64, progress=False
    )
    if engine == "virtual":
        engine = lu.Virtual(forward=LATENCY / 20, backward=LATENCY / 10)  # No method can hide such a latency.
    return lu.train(task, method, engine=engine, **defaults | options)


train_plain = cache(train)


@pytest.fixture(scope="module", autouse=True)
def release_plain_runs():
    yield
    train_plain.cache_clear()


# The options


def modify_model(point, model):
    draw_random_numbers()
    for tensor in model.state_dict().values():
        tensor.zero_()
    model.eval()


OBSERVERS = {
    "save": dict(save="run.pt"),
    "save_every": dict(save="run.pt", save_every=7 * BATCH),  # In the middle of a step, and of a round.
    "resume": dict(save="run.pt", resume=True),
    "evaluate_every": dict(evaluate_every=3 * BATCH),
    "trace": dict(trace=False),
    "score_worker0": dict(score_worker0=False),
    "watch": dict(watch=lambda watch: (watch.samples, watch.loss())),
    "on_evaluation": dict(on_evaluation=modify_model),
    "progress": dict(progress=True),
    "cuda_graphs": dict(cuda_graphs="auto"),  # On the CPU, this runs eagerly and does not warn.
}


class Effect(NamedTuple):
    """Arguments for `train`, and a predicate of the results with and without them that holds whatever the timing."""

    options: dict
    is_visible: Callable


def has_initial_weights(result, plain=None, seed=0):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        initial = parameters_to_vector(make_model(0.0).parameters())
    return torch.allclose(parameters_to_vector(result.model.parameters()), initial, rtol=0, atol=1e-5)


def has_probed(name, value):
    """Return a predicate for whether the probe has recorded ``value`` only with the option."""
    return lambda result, plain: read_probe(result, name) == value != read_probe(plain, name)


def read_probe(result, name):
    probe = result.model[0]
    return float(getattr(probe, name) / probe.has_trained)  # The average may include a replica that got no batch.


def has_stopped_early(result, plain):
    return result.samples < UNREACHED


def has_half_the_samples(result, plain):
    return result.samples == SAMPLES // 2


def has_half_the_batch_size(result, plain):
    return read_probe(result, "batch_size") == read_probe(plain, "batch_size") / 2


def has_straggler(result, plain):
    if result.unit == "virtual s":
        return result.seconds > plain.seconds
    kinds = {event.kind for event in result.trace.events() if event.worker == 0}
    return "slowed" in kinds or "forward" not in kinds  # The other workers may have taken all batches.


def has_slow_link(result, plain):
    undelayed_seconds = plain.seconds if result.unit == "virtual s" else LATENCY
    return result.bytes_put > 0 and (result.seconds > undelayed_seconds or result.lost > 0)


ZERO_SCHEDULER = dict(
    scheduler=partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=lambda step: 0.0), scheduler_every="step"
)

# The first word of a key is the option's name.
EFFECTS = {
    "epochs": Effect(dict(epochs=0.5, samples=None), has_half_the_samples),
    "samples": Effect(dict(samples=SAMPLES // 2), has_half_the_samples),
    "seconds": Effect(dict(seconds=0.01, samples=UNREACHED), has_stopped_early),
    "target": Effect(dict(target=0.01, samples=UNREACHED), has_stopped_early),
    "hold": Effect(dict(target=0.01, hold=2, samples=UNREACHED), lambda result, plain: 0 < result.samples < UNREACHED),
    "on_evaluation": Effect(
        dict(on_evaluation=lambda point, model: point.samples > 0, samples=UNREACHED), has_stopped_early
    ),
    "batch_size": Effect(dict(batch_size=2 * BATCH), lambda result, plain: has_half_the_batch_size(plain, result)),
    "micro_batches": Effect(dict(micro_batches=2), has_half_the_batch_size),
    "lr": Effect(dict(lr=0), has_initial_weights),
    "rule": Effect(dict(rule=lu.rules.AdamW(lr=0)), has_initial_weights),
    "schedule": Effect(dict(schedule=lambda samples: 0.0), has_initial_weights),
    "optimizer": Effect(dict(optimizer=partial(torch.optim.RMSprop, lr=1e-12), rule=None), has_initial_weights),
    "scheduler": Effect(dict(ZERO_SCHEDULER, optimizer=torch.optim.Adam, rule=None), has_initial_weights),
    "scheduler with rule": Effect(ZERO_SCHEDULER, has_initial_weights),
    "scheduler_every": Effect(
        dict(scheduler=partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=lambda step: step), scheduler_every=10**4),
        has_initial_weights,
    ),
    "max_grad_norm": Effect(dict(max_grad_norm=1e-9), has_initial_weights),
    "max_layer_grad_norm": Effect(dict(max_layer_grad_norm=1e-9), has_initial_weights),
    "seed": Effect(dict(seed=1, lr=0), partial(has_initial_weights, seed=1)),
    "shuffle": Effect(dict(shuffle=False), has_probed("is_shuffled", 0)),
    "slow": Effect(dict(slow={0: 4.0}), has_straggler),
    "link": Effect(dict(link=lu.Link(latency=LATENCY, loss=0.5)), has_slow_link),
    "layers": Effect(dict(layers="parameter"), lambda result, plain: len(result.trace.layers) == 10),
    "autocast bfloat16": Effect(dict(autocast="bfloat16"), has_probed("epsilon", torch.finfo(torch.bfloat16).eps)),
    "autocast float16": Effect(dict(autocast="float16"), has_probed("epsilon", torch.finfo(torch.float16).eps)),
    "channels_last": Effect(dict(channels_last=True), has_probed("is_channels_last", 1)),
    # The effect of devices that exist is tested in tests/gpu.
    "devices": Effect(dict(devices=["cuda:99"]), lambda result, plain: False),
}


def sample_cases(options, **counts):
    """Draw test parameters so that methods and options occur about equally often.

    Args:
        options: The names to draw from.
        **counts: For each engine, the numbers of quick and of slow cases.
    """
    exhaustive = os.environ.get("ALL_OPTIONS_ON")
    for engine, (quick, slow) in counts.items():
        rng = random.Random(engine)
        methods = [method for method in METHODS if engine != "threads" or not method.needs_processes]
        rng.shuffle(methods)
        names = rng.sample(list(options), len(options))
        grid = itertools.product(range(len(names)), enumerate(methods))
        cases = [(method, names[(index + shift) % len(names)]) for shift, (index, method) in grid]

        if not exhaustive:
            cases = cases[: quick + slow]
        elif engine not in exhaustive.split(","):
            continue
        for index, (method, name) in enumerate(cases):
            marks = [pytest.mark.slow] if index >= quick else []
            yield pytest.param(method, engine, name, marks=marks, id=f"{engine}-{name}-{method}")


# The properties


@pytest.mark.parametrize(("value", "message"), [(True, "trains on 'cpu'"), (1, "not allowed"), ("yes", "not allowed")])
def test_cuda_graphs_are_not_ignored_silently(value, message):
    with pytest.raises(lu.ArgumentError, match=message):
        train(lu.SGD(), "threads", cuda_graphs=value)


def test_every_option_and_method_is_classified():
    options = set(inspect.signature(lu.train).parameters) - {"task", "method", "engine"}
    assert options == {key.split()[0] for key in (*OBSERVERS, *EFFECTS)}
    assert set(BY_NAME.values()) == {type(method) for method in METHODS}


@pytest.mark.ci_cases("virtual-all-*", "*-LayUp*", "processes-all-SyncSGD*", "*-all-Hogwild*")
@pytest.mark.sampled
@pytest.mark.parametrize(
    "method, engine, name",
    [
        *sample_cases(OBSERVERS, virtual=(25, 75), threads=(0, 14), processes=(0, 0)),
        *sample_cases(["all"], virtual=(25, 0), threads=(4, 21), processes=(1, 25)),
    ],
)
def test_observing_a_run_does_not_change_it(method, engine, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = {}
    for key in OBSERVERS if name == "all" else [name]:
        options |= OBSERVERS[key]
    plain = train_plain(method, engine)
    observed = train(method, engine, **options)

    assert (tmp_path / "run.pt").exists() == ("save" in options)
    assert (observed.samples, observed.updates) == (plain.samples, plain.updates)

    # Batches in flight finish before a checkpoint, which changes how threads interleave, even in virtual time.
    has_same_timing = engine == "virtual" and "save_every" not in options
    if has_same_timing:
        assert observed.seconds == plain.seconds
    if has_same_timing or not isinstance(method, lu.LAPSGD):  # LAPSGD averages at the pace of its fastest device.
        assert observed.bytes_put == plain.bytes_put  # Shorter rounds would send more.
    if has_same_timing or method in TIMING_INDEPENDENT:
        torch.testing.assert_close(observed.model.state_dict(), plain.model.state_dict(), rtol=0, atol=0)
        assert observed.score == plain.score


@pytest.mark.ci_cases("*-LayUp*", "*-DDP*", "*-PDASGD*", "*-Pipeline*", "*-CO2*", "processes-*")
@pytest.mark.sampled
@pytest.mark.parametrize(
    "method, engine, key", list(sample_cases(EFFECTS, virtual=(50, 75), threads=(6, 19), processes=(1, 23)))
)
def test_option_has_its_effect_or_is_named(method, engine, key):
    name = re.compile(rf"\b{key.split()[0]}\b")
    options, is_visible = EFFECTS[key]
    plain = train_plain(method, engine)
    assert not has_initial_weights(plain)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            result = train(method, engine, **options)
        except lu.ArgumentError as error:
            assert name.search(str(error))
            return
    assert is_visible(result, plain) or any(name.search(str(warning.message)) for warning in caught)


@pytest.mark.sampled
@pytest.mark.parametrize("key", [key for key in EFFECTS if key != "devices"])
def test_option_has_its_effect_with_sync_sgd(key):
    """An option that every method rejects would pass the test above, and so would a predicate that always holds."""
    options, is_visible = EFFECTS[key]
    plain = train_plain(lu.SyncSGD(2), "virtual")
    with warns_if(key.startswith("schedule"), "The schedule keeps"):
        assert is_visible(train(lu.SyncSGD(2), "virtual", **options), plain)
    if options.get("samples") != UNREACHED:
        assert not is_visible(plain, plain)
