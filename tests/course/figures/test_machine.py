"""Tests that the simulation of lessons 05 to 07 matches the library's passes, updates and weights."""

import itertools
import json
from collections import defaultdict
from dataclasses import asdict
from functools import partial

import node
import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup import theory
from minilayup.runtime.scheduling.threads import Program

pytestmark = pytest.mark.node

LAYERS = 4
SECONDS = 24
RATE = 0.1
SETTINGS = [
    {"hogwild": hogwild, "forward": forward, "backward": backward, "slack": slack, "beta": beta, "update": update}
    | {"isStaggered": hogwild}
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
SETTINGS += [  # Lesson 07 also staggers the decoupled threads.
    {"hogwild": False, "forward": forward, "backward": backward, "slack": 1, "beta": beta, "update": update}
    | {"isStaggered": True}
    for update in ("layer", "block")
    for forward, backward, beta in ((1, 1, 4), (1, 2, 2), (2, 4, 2), (3, 3, 1), (4, 3, 2.5), (2, 5, 0.5))
]


class MeanLayer(nn.Module):
    """A layer that adds its contribution to the mean of all layers' weights."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones((), dtype=torch.float64))

    def forward(self, total):
        return total + self.weight / LAYERS


def make_task(observed):
    """Create the figure's task: the loss is w² / 2, where w is the mean of four layers' weights.

    Args:
        observed: Dictionary that receives the w read by each batch's forward pass.
    """
    samples = torch.arange(1000, dtype=torch.float64)[:, None]  # Each sample is its own index.

    def loss(module, batch):
        w = module(torch.zeros((), dtype=torch.float64))
        observed[int(batch[0])] = w.item()
        return w**2 / 2

    return lu.Task(lambda: nn.Sequential(*(MeanLayer() for _ in range(LAYERS))), samples, samples[:1] - 1, loss)


def stagger(method, step):
    """Return a copy of a method whose threads start at evenly spaced times within ``step`` seconds."""

    class Staggered(type(method)):
        def programs(self, run):
            def start_delayed(index, body):
                if index:
                    run.clock.sleep(index * step / self.threads)
                body()

            return [Program(p.worker, partial(start_delayed, k, p.body)) for k, p in enumerate(super().programs(run))]

    return Staggered(**asdict(method))


def trace_virtual_run(observed, hogwild, forward, backward, slack, beta, update, **options):
    """Train with the figure's settings on the virtual clock and return the trace events."""
    method = lu.Hogwild(forward + backward, update) if hogwild else lu.PDASGD(forward, backward, slack, update=update)
    return lu.train(
        make_task(observed),
        stagger(method, 1 + beta) if options["isStaggered"] else method,
        seconds=SECONDS,
        batch_size=1,
        lr=RATE * LAYERS,
        shuffle=False,
        progress=False,
        evaluate_every=10**9,
        engine=lu.Virtual(backward=beta, jitter=0),
    ).trace.events()


def sample_simulation(settings, times, expression):
    """Evaluate a JavaScript expression on the figure's model ``m`` at each of the given times."""
    return node.node(
        "machine",
        f"(m => {json.dumps(times)}.map(time => (machine_modelModule.runTo(m, time), {expression})))"
        f"(machine_modelModule.machine({json.dumps(settings)}))",
    )


@pytest.mark.sampled
@pytest.mark.parametrize(
    "settings",
    [case if case["forward"] == 1 else pytest.param(case, marks=pytest.mark.slow) for case in SETTINGS],
    ids=lambda settings: " ".join(map(str, settings.values())),
)
def test_simulation_matches_virtual_clock(settings):
    observed = {}
    events = trace_virtual_run(observed, **settings)
    times = [SECONDS * (k + 1) / 97 for k in range(97)]  # Only the last one coincides with an event.
    snapshots = sample_simulation(
        {**settings, "rate": RATE}, times, "[m.done, m.ready.items.length, [...m.versions], m.writes]"
    )

    writes = [e for e in events if e.kind == "write" and e.end <= SECONDS]
    *_, final_writes = snapshots[-1]
    simulated = {(w["layer"], w["version"]): w for w in final_writes}
    assert {key: (w["time"], w["thread"], w["batch"], w["staleness"]) for key, w in simulated.items()} == {
        (e.layer, e.version): (e.end, e.program, e.batch, e.staleness) for e in writes
    }
    assert [w["saw"] for w in simulated.values()] == pytest.approx(
        [observed[w["batch"]] for w in simulated.values()], abs=1e-12
    )

    passes = defaultdict(lambda: defaultdict(list))
    for event in events:
        passes[event.batch][event.kind].append(event)
    for time, (done, waiting, versions, _) in zip(times[:-1], snapshots[:-1]):
        queued = [p for p in passes.values() if p["forward"][-1].end <= time < p["backward"][0].start]
        assert waiting == len(queued)
        assert done == sum(p["write"][-1].end <= time for p in passes.values())
        assert versions == [sum(e.layer == k and e.end <= time for e in writes) for k in range(LAYERS)]


@pytest.mark.sampled
@pytest.mark.parametrize("workers", [1, 2, 3])
def test_weights_follow_delayed_descent(workers):
    for rate in (0.95 * theory.delay_border(workers - 1), 1.05 * theory.delay_border(workers - 1)):
        settings = {"hogwild": True, "forward": workers, "backward": 0, "beta": 2, "update": "block", "rate": rate}
        ends = [3 + 3 * k / workers + 0.01 for k in range(40)]
        path = theory.delayed_descent(rate, workers - 1, 40)
        assert sample_simulation(settings, ends, "machine_modelModule.meanWeight(m)") == pytest.approx(
            path[1:], rel=1e-9
        )


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("module", "outcome", "old"),
    [
        ("write_at_once", 0.5, "UpdateWaterfall offset=70 layers=6 beta=3.5 ages='at this offset' predicted=0.85"),
        ("pool", 0, "RatioMachine forward=2 backward=6 slack=4 cores=2 t_f=1.5 t_b=3.1"),
        ("machine", 100, "Ablation threads=12 weights=live x=seconds"),
    ],
)
def test_each_lesson_has_expected_answer_and_accepts_old_state_lines(module, outcome, old):
    assert node.node(module, "figure.bet.outcome(figure.bet.at)") == outcome
    settings = node.node(module, f"livingModule.read(figure, {old!r}).settings")
    old_settings = dict(pair.split("=") for pair in old.replace("'at this offset'", "").split()[1:])
    common = settings.keys() & old_settings.keys()
    assert common == {"write_at_once": {"beta"}, "pool": {"forward", "backward", "slack"}, "machine": set()}[module]
    assert all(settings[name] == float(old_settings[name]) for name in common)


@pytest.mark.parametrize("update", ["layer", "block"])
def test_pd_asgd_never_leads_and_ties_at_a_balanced_ratio(update):
    """Compare the numbers of batches in lesson 07's figure, for all thread counts and backward times."""
    grid = [
        {"forward": forward, "backward": backward, "beta": halves / 2, "update": update}
        for forward, backward, halves in itertools.product(range(1, 5), range(1, 7), range(1, 9))
    ]
    script = """settings => {
      const model = figure.start({ ...figure.bet.at, ...settings }), [decoupled, hogwild] = model.machines;
      const advance = () => (figure.advance(model, 1 / 64), decoupled.done - hogwild.done);
      const leads = Array.from({ length: 40 * 64 }, advance);
      return [Math.min(...leads), Math.max(...leads)];
    }"""
    for settings, (least, most) in zip(grid, node.node("machine", f"{json.dumps(grid)}.map({script})"), strict=True):
        assert most == 0, settings
        assert (least == 0) == (settings["backward"] == settings["beta"] * settings["forward"]), settings


@pytest.mark.parametrize("update", ["layer", "block"])
def test_both_methods_have_the_same_curve_at_the_initial_settings(update):
    start = f"figure.start({{ ...figure.bet.at, update: {update!r} }})"
    ends = "(m => (figure.advance(m, figure.bet.runs), m.machines.map(m => [m.path, m.hasDiverged])))"
    decoupled, hogwild = node.node("machine", f"{ends}({start})")
    assert decoupled == hogwild
    assert decoupled[1] == (update == "block")


@pytest.mark.parametrize(("module", "diverged"), [("write_at_once", [False, True]), ("pool", [True, False])])
def test_only_staler_run_diverges_before_answer_is_revealed(module, diverged):
    ends = "(m => (figure.advance(m, figure.bet.runs), m.machines.map(m => m.hasDiverged)))"
    assert node.node(module, f"{ends}(figure.start(figure.bet.at))") == diverged
