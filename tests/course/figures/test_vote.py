"""The vote of lesson 09 counts the steps as the library's own ballot does."""

from __future__ import annotations

import json
from dataclasses import dataclass, field

import node
import pytest

import minilayup as lu
from minilayup.course.figures import straggler_board
from minilayup.course.lessons import ballot

pytestmark = pytest.mark.skipif(not node.found(), reason="there is no Node.js. On Debian: apt install nodejs")
RULES = {"pair average": "average", "push-sum": "push-sum"}


@dataclass(frozen=True)
class Noted(lu.LayUp):
    """LayUp that notes whom each worker sends to, batch by batch."""

    sent: dict[int, list[int]] = field(default_factory=lambda: {i: [] for i in range(4)})

    def choose_or_skip(self, peers, source, rates=None):
        peer = super().choose_or_skip(peers, source, rates)
        (worker,) = set(range(4)) - set(peers)
        self.sent[worker].append(peer)
        return peer


def vote(rule: str, slow: float, samples: int):
    """A ballot without jitter: the run, and its steps in their order: (when, worker, peer)."""
    method = Noted(4, exchange=RULES[rule], probability=1.0)
    run = lu.train(
        ballot.ballot(4), method, samples=samples, batch_size=1, rule=lu.rules.SGD(lr=1.0), engine=lu.Virtual(jitter=0),
        slow={3: slow}, progress=False, evaluate_every=10**9,
    )  # fmt: skip
    peers = {worker: iter(sent) for worker, sent in method.sent.items()}
    return run, [(event.end, event.worker, next(peers[event.worker])) for event in run.trace.events("write")]


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("slow", [1, 3.7])  # at 4 some steps end together, and the trace does not say which was first
def test_the_same_steps_leave_the_same_votes(rule, slow):
    run, steps = vote(rule, slow, 150)
    run_it = f"""(m => {{
      for (const [, i, j] of {json.dumps(steps)}) voteModule.step(m, i, j);
      return [m.made, voteModule.counted(m)];
    }})(figure.start({{slow: {slow}, rule: {rule!r}}}))"""
    made, counted = node.node("vote", run_it)
    assert made == ballot.made(run)
    assert counted == pytest.approx(ballot.counted(run), rel=1e-4)  # the library's are float32


@pytest.mark.parametrize("slow", [1, 4, 10])
def test_the_workers_step_when_those_of_the_virtual_clock_do(slow):
    _, steps = vote("pair average", slow, 120)
    until = steps[80][0] - 1e-6  # when the samples end, only the slow worker is still busy
    made = [sum(worker == i for at, worker, _ in steps if at < until) for i in range(4)]
    time = (-1.5 + (1.5**2 + until) ** 0.5) / 0.5
    found = node.node(
        "vote",
        f"""(m => [voteModule.clock({time}), figure.advance(m, {time}).made])(
          figure.start({{slow: {slow}, rule: "push-sum"}}))""",
    )
    assert found == [pytest.approx(until), made]


def test_what_the_rules_count_in_the_long_run():
    """Pair averages and divided steps count each step once; with push-sum a slow worker has nearly the same say."""
    run = """["pair average", "push-sum", "push-sum, divided step"].map(rule => {
      const m = figure.advance(figure.start({slow: 4, rule}), 400);
      return [m.made, voteModule.counted(m)];
    })"""
    (made, average), (_, push_sum), (_, divided) = node.node("vote", run)
    assert average == pytest.approx(made) and divided == pytest.approx(made)
    assert made[3] / sum(made) == pytest.approx(1 / 13, abs=0.001)
    assert [votes / sum(push_sum) for votes in push_sum] == pytest.approx([0.25] * 4, abs=0.02)
    held = ballot.hold(lu.LayUp(4, exchange="push-sum", probability=1.0), {3: 4.0})
    assert ballot.counted(held)[3] / sum(ballot.counted(held)) == pytest.approx(0.25, abs=0.05)


def test_the_bet_is_told_what_the_steps_say():
    assert node.node("vote", "figure.bet.outcome(figure.bet.at)") == 8  # % of the steps: 5 of 65


def test_it_takes_the_state_lines_of_the_older_figure():
    older = straggler_board.StragglerBoard()
    older.set(factor="10 times slower", exchange="push-sum", messages="half are lost")
    read = "livingModule.read(figure, {}).settings"
    assert node.node("vote", read.format(json.dumps(older.state()))) == {"slow": 10, "rule": "push-sum"}
    older.set(factor="as fast as the others", exchange="relaxed push-sum")
    assert node.node("vote", read.format(json.dumps(older.state()))) == {"slow": 1, "rule": "pair average"}
