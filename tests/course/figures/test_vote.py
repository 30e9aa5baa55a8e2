"""Tests that ``vote.js`` measures each worker's contribution as a run of the ballot task does."""

import json
from dataclasses import dataclass, field

import ballot
import node
import pytest

import minilayup as lu

pytestmark = pytest.mark.node
RULES = {"pair average": "average", "push-sum": "push-sum", "relaxed push-sum": "relaxed"}


@dataclass(frozen=True)
class RecordingLayUp(lu.LayUp):
    """LayUp that records the peer each worker selects for each batch."""

    sent: dict[int, list[int]] = field(default_factory=lambda: {i: [] for i in range(4)})

    def choose_or_skip(self, peers, source, rates=None):
        peer = super().choose_or_skip(peers, source, rates)
        (worker,) = set(range(4)) - set(peers)
        self.sent[worker].append(peer)
        return peer


def run_ballot(rule: str, slow: float, samples: int):
    """Run the ballot task without jitter. Return the result and its steps in order, as (time, worker, peer)."""
    method = RecordingLayUp(4, exchange=RULES[rule], probability=1.0)
    run = lu.train(
        ballot.ballot(4),
        method,
        samples=samples,
        batch_size=1,
        rule=lu.rules.SGD(lr=1.0),
        engine=lu.Virtual(jitter=0),
        slow={3: slow},
        progress=False,
        evaluate_every=10**9,
    )
    peers = {worker: iter(sent) for worker, sent in method.sent.items()}
    return run, [(event.end, event.worker, next(peers[event.worker])) for event in run.trace.events("write")]


@pytest.mark.sampled
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("slow", [1, 3.7])  # With 4, steps finish simultaneously and the trace loses their order.
def test_contributions_match_library_for_same_steps(rule, slow):
    run, steps = run_ballot(rule, slow, 150)
    script = f"""(m => {{
      for (const [, i, j] of {json.dumps(steps)}) voteModule.step(m, i, j);
      return [m.made, voteModule.counted(m)];
    }})(figure.start({{slow: {slow}, rule: {rule!r}}}))"""
    executed, effective = node.node("vote", script)
    assert executed == ballot.made(run)
    assert effective == pytest.approx(ballot.counted(run), rel=1e-4)  # The library uses float32.


@pytest.mark.slow
@pytest.mark.parametrize("slow", [1, 4, 10])
def test_step_times_match_virtual_clock(slow):
    _, steps = run_ballot("pair average", slow, 120)
    end, _, _ = steps[80]  # Stay clear of the end of the run, when only the straggler is still busy.
    until = end - 1e-6
    executed = [sum(worker == i for at, worker, _ in steps if at < until) for i in range(4)]
    time = (-1.5 + (1.5**2 + until) ** 0.5) / 0.5
    actual = node.node(
        "vote",
        f"""(m => [voteModule.clock({time}), figure.advance(m, {time}).made])(
          figure.start({{slow: {slow}, rule: "push-sum"}}))""",
    )
    assert actual == [pytest.approx(until), executed]


@pytest.mark.slow
def test_long_run_contributions_depend_on_exchange_rule():
    """Check that averaging and divided steps count each step once, while push-sum weights workers almost equally."""
    run = """["pair average", "push-sum", "push-sum, divided step"].map(rule => {
      const m = figure.advance(figure.start({slow: 4, rule}), 400);
      return [m.made, voteModule.counted(m)];
    })"""
    (executed, average), (_, push_sum), (_, divided) = node.node("vote", run)
    assert average == pytest.approx(executed)
    assert divided == pytest.approx(executed)
    assert executed[3] / sum(executed) == pytest.approx(1 / 13, abs=0.001)
    assert [votes / sum(push_sum) for votes in push_sum] == pytest.approx([0.25] * 4, abs=0.02)
    result = ballot.hold(lu.LayUp(4, exchange="push-sum", probability=1.0), {3: 4.0})
    assert ballot.counted(result)[3] / sum(ballot.counted(result)) == pytest.approx(0.25, abs=0.05)


def test_answer_is_straggler_share_of_steps():
    assert node.node("vote", "figure.bet.outcome(figure.bet.at)") == 8  # 5 of 65 steps, in percent.


@pytest.mark.parametrize("narrow, x, y", [("false", 500, 205), ("true", 270, 482)])
def test_dragging_a_quarter_turn_predicts_25_percent(narrow, x, y):
    assert node.node("vote", f"figure.touch(null, {{x: {x}, y: {y}}}, {{narrow: {narrow}}})") == {"bet": 25}


@pytest.mark.parametrize(
    "controls, settings",
    [
        ("factor='10 times slower' exchange=push-sum", {"slow": 10, "rule": "push-sum"}),
        ("factor='as fast as the others' exchange='relaxed push-sum'", {"slow": 1, "rule": "relaxed push-sum"}),
    ],
)
def test_accepts_straggler_board_state_line(controls, settings):
    line = f"StragglerBoard {controls} messages='half are lost' shares=skewed"
    assert node.node("vote", f"livingModule.read(figure, {json.dumps(line)}).settings") == settings
