"""What a newcomer reads first: a table that fits the terminal, and words that are computed from the runs."""

from __future__ import annotations

from dataclasses import replace

import pytest

import minilayup as lu
from minilayup.experiments.glance import at_a_glance
from minilayup.runtime.results.table import Table

COLUMNS = ["method", "threads", "s to 80%", "samples/virtual s", "final accuracy"]
ROWS = [["SGD", "1", "12.3 ± 4.5", "1,234", "82.1% ± 0.3"], ["PD-ASGD 1F:1B", "2", "never", "99", "7.0% ± 0.3"]]
BOWL = lu.tasks.quadratic()


def runs(*times: float, unit: str = "s") -> list[lu.Result]:
    """A run for each seed, whose accuracy rises from 0 to 100% in twice the time that it takes to 50%."""
    made = lu.train(BOWL, lu.SGD(), samples=64, engine="virtual", progress=False)
    return [
        replace(
            made, metric="accuracy", unit=unit, settings={**made.settings, "seed": seed},
            points=[lu.Point(k * 1000, k, k * 2 * time, 1.0, float(k), float(k), 0.0, (0.0,)) for k in (0, 1)],
        )
        for seed, time in enumerate(times)
    ]  # fmt: skip


@pytest.mark.parametrize("width", [120, 80, 40, 20])
def test_a_table_fits_the_terminal(width: int) -> None:
    brief = ["method", "s to 80%", "final accuracy", "threads"]
    table = Table("five methods", COLUMNS, ROWS, ["A sentence that is longer than a narrow terminal."], brief)
    text = table.fitted(width)
    assert max(map(len, text.splitlines())) <= width
    assert "PD-ASGD 1F:1B" in text and ("12.3 ± 4.5" in text) == (width > 20) and "1,234" not in text
    assert "1,234" in str(table) and "1,234" in table._repr_html_()  # there all columns are


def test_what_differs_by_more_than_noise_is_said() -> None:
    race = lu.Comparison("race", {"A": runs(1.0, 1.1, 1.0), "B": runs(4.0, 4.4, 4.1), "C": runs(1.0, 1.2, 1.0)}, 0.5)
    text = at_a_glance(race)
    assert text.startswith("A was the first at 50%, after 1.03 s and 500 samples; B the last, after 4.17 s and 500")
    assert "Behind A by more than noise: B." in text and "What separates C from A may be noise." in text
    assert "minilayup race --engine virtual" in text


def test_who_does_not_get_there_is_named() -> None:
    race = lu.Comparison("race", {"A": runs(1.0, 1.1), "B": runs(4.0, 4.4), "C": runs(1.0, 1.2)}, 0.5,
                         diverged={"C": ["seed 2: far"]})  # fmt: skip
    assert "Not there with every seed: C." in at_a_glance(race)
    race.target = 1.5
    assert at_a_glance(race).startswith("No method reached 150% with every seed. A ended with the best accuracy")


def test_one_seed_tells_no_difference_from_noise_and_no_run_nothing() -> None:
    alone = lu.Comparison("race", {"A": runs(1.0, unit="virtual s"), "B": runs(2.0, unit="virtual s")}, 0.5)
    assert at_a_glance(alone).endswith("With one seed nobody can tell a difference from noise.")
    assert at_a_glance(lu.Comparison("race", {"A": []}, 0.5)) == "No run was finished."
