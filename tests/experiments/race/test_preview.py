"""Tests for the preview race and the figure that replays it."""

import json
import math
import re
from collections.abc import Iterator
from statistics import geometric_mean

import node
import pytest

import minilayup as lu
from minilayup.experiments.race import preview
from minilayup.experiments.race.replay import encode_race
from minilayup.experiments.race.verdict import label_method


@pytest.fixture(scope="module")
def preview_race() -> Iterator[tuple[lu.Sweep, str]]:
    """Yield a short preview race and its terminal output."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(preview, "TARGET", 0.6)
        patch.setattr(preview, "SEEDS", 2)
        patch.setattr(preview, "SECONDS_PER_MARK", 5.0)
        race = lu.Sweep("preview")
        output = []
        preview.run_preview(race, output.append)
        yield race, "".join(output)


@pytest.mark.slow
def test_bars_show_the_mean_over_all_seeds(preview_race: tuple[lu.Sweep, str]) -> None:
    race, output = preview_race
    bars = re.findall(r"^  (.+?) +(#+) ([\d.]+) s, ", output, re.MULTILINE)
    expected = []
    for condition, comparison in race.comparisons.items():
        names = ["SyncSGD", "LayUp"] if condition == "slowed" else comparison.results
        expected += sorted((geometric_mean(comparison.to_target(name)), label_method(name)) for name in names)
    means = [mean for mean, _ in expected]
    assert [name for name, _, _ in bars] == [name for _, name in expected]
    assert [(len(bar), int(seconds)) for _, bar, seconds in bars] == [(round(mean / 5), round(mean)) for mean in means]
    assert "\r" not in output
    assert all("probability=1.0" in each.results["LayUp"][0].method for each in race.comparisons.values())
    assert race.comparisons["slowed"].results["SGD"] == race.comparisons["equal"].results["SGD"]


@pytest.mark.slow
def test_replay_data_contains_every_traced_batch(preview_race: tuple[lu.Sweep, str]) -> None:
    race, _ = preview_race
    data = json.loads(json.dumps(encode_race(race)))
    for condition, comparison in race.comparisons.items():
        for encoded, runs in zip(data[condition]["teams"], comparison.results.values(), strict=True):
            run = runs[0]
            assert sum(map(len, encoded["workers"])) == 2 * run.samples / preview.BATCH_SIZE
            assert max(sum(durations) for durations in encoded["workers"]) == pytest.approx(10 * run.seconds, abs=1)
            assert min(min(durations) for durations in encoded["workers"]) >= 0
            assert encoded["there"] == run.to_target(0.6)
    synchronous = data["slowed"]["teams"][1]
    assert data["slowed"]["teams"][0]["name"] == "SGD (no straggler)"
    assert synchronous["waits"]
    assert synchronous["slow"] == 3
    assert sum(synchronous["workers"][0][::2]) > sum(synchronous["workers"][3][::2])


@pytest.mark.node
def test_figure_replays_the_race_to_the_end(preview_race: tuple[lu.Sweep, str]) -> None:
    run = """(data => [0, 5, 24].map(time => {
      const model = figure.start({race: "slowed"}, data);
      figure.advance(model, time);
      return {svg: figure.draw(model, {}), status: figure.say(model, {})};
    }))"""
    race, _ = preview_race
    frames = node.node("replay", f"{run}({json.dumps(encode_race(race))})")
    assert not re.search("undefined|NaN|Infinity|null", str(frames))
    assert "Training to 60% test accuracy" in frames[0]["status"]
    for name in ("SyncSGD", "LayUp"):
        seconds = race.comparisons["slowed"].results[name][0].to_target(0.6)
        assert f" after {math.floor(seconds + 0.5)} s" in frames[-1]["status"]
        assert f">{math.floor(seconds + 0.5)} s<" in frames[-1]["svg"]
    assert "no run to replay" in node.node("replay", f"{run}(null)")[0]["status"]
