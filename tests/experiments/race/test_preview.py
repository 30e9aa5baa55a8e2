"""The main job's first half-minute: a small one, its findings, and the figure that replays it."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator
from dataclasses import replace

import node
import pytest

import minilayup as lu
from minilayup.experiments.findings import findings, longer, summary, told
from minilayup.experiments.race import cpu_headroom as room
from minilayup.experiments.race import preview as opening
from minilayup.experiments.race.replay import replay

BOWL = lu.tasks.quadratic()


@pytest.fixture(scope="module")
def opened() -> Iterator[tuple[lu.Sweep, str]]:
    """A small opening race, and what it said."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(opening, "TARGET", 0.3)
        patch.setattr(opening, "SEEDS", 2)
        patch.setattr(opening, "MARK", 5.0)
        race, words = lu.Sweep("opening"), list[str]()
        opening.run_opening(race, words.append)
        yield race, "".join(words)


def test_a_bar_for_each_method_grows_as_long_as_it_takes(opened: tuple[lu.Sweep, str]) -> None:
    race, words = opened
    bars = re.findall(r"^  (.+?) +(#+) ([\d.]+) s$", words, re.MULTILINE)
    assert [name for name, _, _ in bars] == [
        "one worker alone", "synchronous SGD", "LayUp", "synchronous SGD", "LayUp"
    ]  # fmt: skip
    assert all(len(bar) * opening.MARK >= float(seconds) - opening.MARK for _, bar, seconds in bars)
    assert "\r" not in words and words.endswith(" .....\n")
    assert race.comparisons["slowed"].results["SGD"] == race.comparisons["equal"].results["SGD"]


def test_the_replay_has_each_batch_of_the_trace(opened: tuple[lu.Sweep, str]) -> None:
    race, _ = opened
    data = json.loads(json.dumps(replay(race)))
    for condition, comparison in race.comparisons.items():
        for team, runs in zip(data[condition]["teams"], comparison.results.values(), strict=True):
            run = runs[0]
            assert sum(map(len, team["workers"])) == 2 * run.samples / opening.BATCH
            assert max(sum(pauses) for pauses in team["workers"]) == pytest.approx(10 * run.seconds, abs=1)
            assert min(min(pauses) for pauses in team["workers"]) >= 0 and team["there"] == run.to_target(0.3)
    waited = data["slowed"]["teams"][1]
    assert waited["waits"] and waited["slow"] == 3 and sum(waited["workers"][0][::2]) > sum(waited["workers"][3][::2])


@pytest.mark.skipif(not node.found(), reason="there is no Node.js. On Debian: apt install nodejs")
def test_the_figure_replays_it_to_the_end(opened: tuple[lu.Sweep, str]) -> None:
    run = """(data => [0, 5, 24].map(film => {
      const model = figure.start({race: "slowed"}, data);
      figure.advance(model, film);
      return [figure.draw(model, {}), figure.say(model, {})];
    }))"""
    race, _ = opened
    pictures = node.node("replay", f"{run}({json.dumps(replay(race))})")
    assert not re.search("undefined|NaN|Infinity|null", str(pictures))
    assert "Who has 30 %" in pictures[0][1]
    for name in ("SyncSGD", "LayUp"):
        seconds = race.comparisons["slowed"].results[name][0].to_target(0.3)
        assert (
            f" after {math.floor(seconds + 0.5)} s" in pictures[2][1]
            and f">{math.floor(seconds + 0.5)} s<" in pictures[2][0]
        )
    assert "no run to replay" in node.node("replay", f"{run}(null)")[0][1]


# -- findings ----------------------------------------------------------------------------------------------------------
def race_of(**times: tuple[list[float], list[float]]) -> lu.Sweep:
    """A race whose methods reach 50% after so many seconds: with equal workers, and with a slow one."""
    made = lu.train(BOWL, lu.SGD(), samples=64, engine="virtual", progress=False)

    def runs(seconds: list[float]) -> list[lu.Result]:
        return [
            replace(
                made, metric="accuracy", unit="s", settings={**made.settings, "seed": seed},
                points=[lu.Point(k * 1000, k, k * 2 * time, 1.0, float(k), float(k), 0.0, (0.0,)) for k in (0, 1)],
            )
            for seed, time in enumerate(seconds)
        ]  # fmt: skip

    conditions = {
        condition: lu.Comparison(f"race: {condition}", {name: runs(own[k]) for name, own in times.items()}, 0.5)
        for k, condition in enumerate(("equal", "slowed"))
    }
    return lu.Sweep("race", conditions)


def test_findings_are_what_is_beyond_noise() -> None:
    race = race_of(
        SGD=([9.0, 9.1, 9.2], [9.0, 9.1, 9.2]), SyncSGD=([4.0, 4.1, 4.2], [16.0, 16.1, 16.5]),
        LayUp=([4.0, 4.1, 4.2], [4.8, 5.0, 5.1]), Hogwild=([4.0, 4.1, 4.2], [3.0, 9.0, 4.3]),
    )  # fmt: skip
    said = findings(race)
    assert said[0] == (
        "With one worker 4 times slower synchronous SGD needs 4.0 times as long to reach 50%, LayUp 1.2 times."
    )
    assert said[-1] == "One worker alone is 1.8 times as fast as a team that waits for its slow one."
    assert math.isnan(longer(race.comparisons["slowed"], "Hogwild", race.comparisons["equal"], "Hogwild"))
    table = summary(race)
    for comparison in race.comparisons.values():
        del comparison.results["Hogwild"]  # whose noise was everybody's
    assert findings(race)[1] == (
        "LayUp is the first one there: synchronous SGD takes 3.3 times as long, one worker alone 1.8 times."
    )
    assert len(table.columns) <= 6 and [row[3] for row in table.rows] == ["–", "4.0", "1.2", "–"]


def test_without_findings_that_is_said() -> None:
    noise = race_of(SyncSGD=([4.0, 9.0], [9.0, 4.1]), LayUp=([9.0, 4.0], [4.1, 9.0]))
    assert told(noise) == ["No difference between the methods is beyond noise."]
    assert told(race_of(SyncSGD=([4.0], [9.0]))) == ["With one seed nobody can tell a difference from noise."]
    assert findings(lu.Sweep("race")) == [] and summary(lu.Sweep("race")).rows == []


def test_a_machine_that_is_too_small_or_too_busy_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(room, "machine", lambda: {"cores": 2})
    assert room.what_is_missing(4).startswith("This machine has 2 cores for 4 workers")
    monkeypatch.setattr(room, "share_of_a_core", lambda threads: 0.5)
    assert "each worker gets 50% of a core" in room.what_is_missing(2)
    monkeypatch.setattr(room, "share_of_a_core", lambda threads: 0.99)
    assert room.what_is_missing(2) == ""


def test_a_busy_thread_has_at_most_a_core() -> None:
    assert 0 < room.share_of_a_core(2, seconds=0.05) <= 1.01
