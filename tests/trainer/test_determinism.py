"""A run on the virtual clock is bitwise reproducible from its seed."""

import hashlib
import json
import os
import subprocess
import sys
from contextlib import nullcontext
from functools import cache, partial
from pathlib import Path

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.gossip import EXCHANGES
from minilayup.rules import SGD, AdamW, Cosine


def model(dropout: float = 0.3) -> nn.Sequential:
    return nn.Sequential(nn.Linear(8, 12), nn.BatchNorm1d(12), nn.ReLU(), nn.Dropout(dropout), nn.Linear(12, 3))


def task(skew: float = 0.0) -> lu.Task:
    rng = torch.Generator().manual_seed(0)
    x = torch.randn(600, 8, generator=rng)
    y = (x @ torch.randn(8, 3, generator=rng)).argmax(1)
    return lu.Task(
        model, (x, y), (x[:64], y[:64]), lu.tasks.classification_loss, lu.tasks.classification_accuracy, skew=skew
    )


SAMPLES = 16 * 36
LINK = lu.Link(latency=0.4, bandwidth=2_000, loss=0.2)
BY_LAYER = lu.Virtual(jitter=0.3, per="layer")
CASES = {
    "sgd": dict(method=lu.SGD(), rule=AdamW(0.01)),
    "sync": dict(method=lu.SyncSGD(3), link=lu.Link(latency=0.1, bandwidth=1e4)),
    "hogwild": dict(method=lu.Hogwild(3), slow={1: 2.5}, schedule=Cosine(SAMPLES)),
    "hogwild, layer": dict(method=lu.Hogwild(4, update="layer"), engine=BY_LAYER, rule=SGD(0.05, momentum=0.9)),
    "pd": dict(method=lu.PDASGD(1, 2), engine=BY_LAYER, micro_batches=2),
    "pd, many": dict(method=lu.PDASGD(3, 4, slack=3, weights="stashed"), slow={"backward": 1.5}),
    "layup, by layer": dict(method=lu.LayUp(5, peer="by-rate", topology="ring", draw="layer"), skew=0.3),
    **{
        f"layup, {name}": dict(method=lu.LayUp(4, exchange=name, probability=0.9), link=LINK, engine=BY_LAYER)
        for name in EXCHANGES
    },
    "layup, returned": dict(
        method=lu.LayUp(4, exchange="push-sum", topology="exponential"),
        link=lu.Link(latency=0.2, loss=0.5, lost="returned"),
    ),
    "local sgd": dict(method=lu.LocalSGD(3, steps=4, post_local=16 * 9), slow={2: 3.0}, link=lu.Link(latency=0.3)),
    "slowmo": dict(method=lu.SlowMo(3, steps=5), schedule=Cosine(SAMPLES)),
    "diloco": dict(method=lu.DiLoCo(3, steps=5), rule=AdamW(0.01)),
    "streaming diloco": dict(method=lu.StreamingDiLoCo(3, 6, 2, delay=2), link=lu.Link(latency=1.0), slow={1: 2.0}),
    "gosgd": dict(method=lu.GoSGD(4, probability=0.6), link=LINK, engine=BY_LAYER, skew=0.5),
    "ad-psgd": dict(method=lu.ADPSGD(4, "ring"), link=LINK, engine=BY_LAYER),
    "co2": dict(method=lu.CO2(3, steps=5, beta=0.2), link=lu.Link(latency=4.0)),
    "sgp": dict(method=lu.SGP(4), link=lu.Link(latency=0.4), engine=BY_LAYER, slow={1: 1.5}),
    "overlap sgp": dict(method=lu.SGP(4, late=3), link=lu.Link(latency=4.0), engine=BY_LAYER),
    "lapsgd": dict(method=lu.LAPSGD(2, 2, 4, 16 * 10), link=lu.Link(latency=2.0), rule=SGD(0.05, momentum=0.9)),
    "lppsgd": dict(method=lu.LPPSGD(2, 2, 4), engine=BY_LAYER),
    "seconds": dict(method=lu.LayUp(3), samples=None, seconds=36.0),
    "target": dict(method=lu.Hogwild(2), samples=16 * 2_000, target=0.6, evaluate_every=160),
}


def fingerprint(name: str, seed: int = 0) -> dict[str, str]:
    """Train one case and return digests of its weights, evaluation history, events and counters."""
    case = {"samples": SAMPLES, "rule": SGD(0.05), "engine": lu.Virtual(), **CASES[name]}
    with pytest.warns(UserWarning, match="the backward threads mostly wait") if name == "pd" else nullcontext():
        result = lu.train(
            task(case.pop("skew", 0.0)), case.pop("method"), **case, batch_size=16, seed=seed, progress=False
        )
    digest = hashlib.sha256()
    for key, value in result.model.state_dict().items():
        digest.update(key.encode() + value.contiguous().numpy().tobytes())
    events = repr([tuple(event) for event in result.trace.events()])
    counts = repr((result.masses, result.bytes_put, result.merges, result.skipped, result.lost, result.seconds))
    digests = {"weights": digest.hexdigest()}
    for key, text in (("curve", repr(result.points)), ("events", events), ("counts", counts)):
        digests[key] = hashlib.sha256(text.encode()).hexdigest()
    return digests


@cache
def expected_fingerprint(name):
    return fingerprint(name)


def print_fingerprints():
    print(json.dumps({name: fingerprint(name) for name in CASES}))


QUICK_CASES = ["sync", "hogwild, layer", "pd", "layup, average", "layup, push-sum"]


@pytest.mark.slow
@pytest.mark.ci_cases("main methods")
@pytest.mark.parametrize("names", [QUICK_CASES, list(CASES)], ids=["main methods", "all"])
def test_run_repeats_in_the_same_process(names):
    expected = {name: expected_fingerprint(name) for name in names}
    torch.manual_seed(99)  # The global RNG state must not matter.
    torch.rand(7)
    assert {name: fingerprint(name) for name in reversed(names)} == expected


@pytest.mark.slow
def test_run_repeats_in_another_process_under_load():
    """The result does not depend on the hash seed, the order in which threads start, or the CPU load."""
    busy = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    try:
        script = f"from {__name__} import print_fingerprints; print_fingerprints()"
        process = subprocess.run(
            [sys.executable, "-c", script],
            cwd=Path(__file__).parents[2],
            capture_output=True,
            text=True,
            check=True,
            env={**os.environ, "PYTHONHASHSEED": "12345"},
        )
    finally:
        busy.kill()
        busy.wait()
    assert json.loads(process.stdout) == {name: expected_fingerprint(name) for name in CASES}


@pytest.mark.ci_cases("sgd", "layup*", "diloco")
@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_different_seed_changes_weights_and_events(name):
    other = fingerprint(name, seed=1)
    assert other["weights"] != expected_fingerprint(name)["weights"]
    assert other["events"] != expected_fingerprint(name)["events"]


def test_cases_exercise_message_loss_and_dropout():
    """Repeating a run would prove little if nothing random happened in it."""
    run = partial(lu.train, samples=SAMPLES, batch_size=16, engine=lu.Virtual(), progress=False)
    assert run(task(), lu.LayUp(4), link=LINK).lost > 0
    weights = {}
    for p in (0.0, 0.3):
        dropout_task = lu.Task(partial(model, p), task().train, task().test, lu.tasks.classification_loss)
        weights[p] = run(dropout_task, lu.SGD()).model.state_dict()["0.weight"]
    assert not torch.equal(weights[0.0], weights[0.3])


def test_each_thread_has_independent_rng_state():
    """A thread draws the same numbers regardless of how many other threads draw."""

    def draws(programs: int) -> list[float]:
        clock = lu.VirtualClock()
        drawn = []

        def body(index):
            for _ in range(5):
                number = torch.rand(()).item()
                if index == 0:
                    drawn.append(number)
                clock.sleep(1.0)

        clock.run([lu.Program(i, partial(body, i), index=i, seed=40 + i) for i in range(programs)])
        return drawn

    assert draws(1) == draws(2) == draws(3)
