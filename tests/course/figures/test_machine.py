"""The machine of lessons 05 to 07 does what the library does: the same passes, writes and weights at the same times."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import dataclass
from functools import partial

import node
import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.experiments import theory
from minilayup.threads import Program

pytestmark = pytest.mark.skipif(not node.found(), reason="there is no Node.js. On Debian: apt install nodejs")

LAYERS, SECONDS, RATE = 4, 24, 0.1
SETTINGS = [
    {"hogwild": hogwild, "forward": forward, "backward": backward, "slack": slack, "beta": beta, "update": update}
    for update in ("layer", "block")
    for hogwild, forward, backward, slack, beta in (
        (False, 1, 1, 0, 2),
        (False, 1, 1, 8, 2),
        (False, 2, 4, 1, 2),
        (False, 4, 6, 8, 0.5),
        (False, 3, 2, 3, 1.5),
        (True, 1, 1, 0, 2),
        (True, 2, 4, 0, 2),
        (True, 2, 3, 0, 3.5),
    )
]


class Share(nn.Module):
    """A layer of the marble: it adds its share to the mean of all weights."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones((), dtype=torch.float64))

    def forward(self, total):
        return total + self.weight / LAYERS


def marble(seen):
    """A bowl with the marble of the figure in it: loss w² / 2, w the mean of four layers' weights.

    seen: is told what each batch's forward pass finds w to be.
    """
    rows = torch.arange(1000, dtype=torch.float64)[:, None]  # a batch is its number

    def loss(module, batch):
        w = module(torch.zeros((), dtype=torch.float64))
        seen[int(batch[0])] = w.item()
        return w**2 / 2

    return lu.Task(lambda: nn.Sequential(*(Share() for _ in range(LAYERS))), rows, rows[:1] - 1, loss)


@dataclass(frozen=True)
class Spread(lu.Hogwild):
    """Hogwild! whose threads begin evenly spread over a step."""

    step: float = 3.0

    def programs(self, run):
        def late(index, body):
            if index:
                run.clock.sleep(index * self.step / self.workers)
            body()

        return [Program(p.worker, partial(late, k, p.body)) for k, p in enumerate(super().programs(run))]


def run(seen, hogwild, forward, backward, slack, beta, update):
    """The same settings on the virtual clock: all events."""
    coupled = Spread(forward + backward, update, step=1 + beta)
    return lu.train(
        marble(seen), coupled if hogwild else lu.PDASGD(forward, backward, slack, update=update),
        seconds=SECONDS, batch_size=1, lr=RATE * LAYERS, shuffle=False, progress=False, evaluate_every=10**9,
        engine=lu.Virtual(backward=beta, jitter=0),
    ).trace.events()  # fmt: skip


def figure(settings, times, look):
    """What ``look``, an expression about the figure's model m, is at each of these times."""
    return node.node(
        "machine",
        f"(m => {json.dumps(times)}.map(time => (machine_modelModule.runTo(m, time), {look})))"
        f"(machine_modelModule.machine({json.dumps(settings)}))",
    )


@pytest.mark.parametrize("settings", SETTINGS, ids=lambda settings: " ".join(map(str, settings.values())))
def test_the_machine_does_what_the_virtual_clock_does(settings):
    seen = {}
    events = run(seen, **settings)
    times = [SECONDS * (k + 1) / 97 for k in range(97)]  # only at the last does anything happen
    looks = figure({**settings, "rate": RATE}, times, "[m.done, m.ready.items.length, [...m.versions], m.writes]")

    writes = [e for e in events if e.kind == "write" and e.end <= SECONDS]
    own = {(w["layer"], w["version"]): w for w in looks[-1][3]}
    assert {key: (w["time"], w["thread"], w["batch"], w["staleness"]) for key, w in own.items()} == {
        (e.layer, e.version): (e.end, e.program, e.batch, e.staleness) for e in writes
    }
    assert [w["saw"] for w in own.values()] == pytest.approx([seen[w["batch"]] for w in own.values()], abs=1e-12)

    passes = defaultdict(lambda: defaultdict(list))
    for event in events:
        passes[event.batch][event.kind].append(event)
    for time, (done, waiting, versions, _) in zip(times[:-1], looks[:-1]):
        between = [p for p in passes.values() if p["forward"][-1].end <= time < p["backward"][0].start]
        assert waiting == len(between)
        assert done == sum(p["write"][-1].end <= time for p in passes.values())
        assert versions == [sum(e.layer == k and e.end <= time for e in writes) for k in range(LAYERS)]


@pytest.mark.parametrize("workers", [1, 2, 3])
def test_the_marble_rolls_as_theory_says(workers):
    for rate in (0.95 * theory.delay_border(workers - 1), 1.05 * theory.delay_border(workers - 1)):
        settings = {"hogwild": True, "forward": workers, "backward": 0, "beta": 2, "update": "block", "rate": rate}
        ends = [3 + 3 * k / workers + 0.01 for k in range(40)]
        path = theory.delayed_descent(rate, workers - 1, 40)
        assert figure(settings, ends, "machine_modelModule.marble(m)") == pytest.approx(path[1:], rel=1e-9)


@pytest.mark.parametrize(("module", "outcome", "old"), [
    ("write_at_once", 0.5, "UpdateWaterfall offset=70 layers=6 beta=3.5 ages='at this offset' predicted=0.85"),
    ("pool", 0, "RatioMachine forward=2 backward=6 slack=4 cores=2 t_f=1.5 t_b=3.1"),
    ("machine", 100, "Ablation threads=12 weights=live x=seconds"),
])  # fmt: skip
def test_each_lesson_opens_the_machine_on_its_own_case(module, outcome, old):
    """What the bets come to, and what the lessons' older State lines still set."""
    assert node.node(module, "figure.bet.outcome(figure.bet.at)") == outcome
    settings = node.node(module, f"livingModule.read(figure, {old!r}).settings")
    given = dict(pair.split("=") for pair in old.replace("'at this offset'", "").split()[1:])
    kept = settings.keys() & given.keys()
    assert kept == {"write_at_once": {"beta"}, "pool": {"forward", "backward", "slack"}, "machine": set()}[module]
    assert all(settings[name] == float(given[name]) for name in kept)


@pytest.mark.parametrize(("module", "out"), [("write_at_once", [False, True]), ("pool", [True, False])])
def test_only_the_staler_marble_flies_out_before_the_bet_is_told(module, out):
    ends = "(m => (figure.advance(m, figure.bet.runs), m.machines.map(m => m.out !== null)))"
    assert node.node(module, f"{ends}(figure.start(figure.bet.at))") == out
