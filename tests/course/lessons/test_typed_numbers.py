"""The numbers of lesson 09 that a source comment cannot express agree with the stored results."""

from minilayup.course import stored
from tests.course.lessons.lessons import read_cells

CELLS = read_cells("09")


def test_accuracies_without_gossip():
    final = stored("cifar10")["final"]
    alone = final["layup without gossip, lr 2.4, momentum 0.6, seed 0"]
    layup = final["layup, lr 2.4, momentum 0.6, seed 0"]
    assert f"alone scores {alone['accuracy_of_worker_0']:.1%}, five points below" in CELLS["cifar10"]
    assert round(100 * (layup["accuracy"] - alone["accuracy_of_worker_0"])) == 5
    assert f"only {alone['accuracy']:.0%}, or {alone['accuracy_with_new_statistics']:.0%} once" in CELLS["cifar10"]


def test_lead_of_ddp_with_small_batches():
    (ddp,) = stored("cifar10")["small_control"].values()
    layup = [run for run in stored("cifar10")["small_final"].values() if run["name"].startswith("layup")]
    assert "less than half a point ahead" in CELLS["cifar10"]
    assert {0 < ddp["accuracy"] - run["accuracy"] < 0.005 for run in layup} == {True}


def test_missed_targets_of_exchange_rules():
    increment, cumulative, average = (
        [time for runs in stored("exchanges")["rules"][f"{rule}, p 1"].values() for time in runs["seconds_to_target"]]
        for rule in ("increment", "cumulative", "average")
    )
    assert f"in {increment.count(None)} of [our {len(increment)} runs]" in CELLS["equation"]
    assert f"in {cumulative.count(None)}, and pairwise averaging, which is our choice, in none" in CELLS["equation"]
    assert None not in average


def test_accuracy_gains_of_layer_wise_sending():
    rows = CELLS["controls"].splitlines()
    for shards, conditions in stored("lesson09")["changed"]["when"].items():
        for slowdown, result in conditions.items():
            (row,) = [row for row in rows if f"when.{shards}.{slowdown}.ratio" in row]
            gain, half_width = result["gain"]
            assert row.endswith(f"| {100 * gain:+.1f} ± {100 * half_width:.1f} |")
