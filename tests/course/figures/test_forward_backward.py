"""The simulation behind the checks of lesson 06 agrees with its closed form and with real training."""

from statistics import fmean

import pytest
from steady_state import ideal

import minilayup as lu
from minilayup.course.figures.forward_backward import virtual_run


@pytest.mark.sampled
@pytest.mark.parametrize(
    "forward, backward, slack, beta",
    [(1, 1, 0, 2.4), (1, 1, 6, 2.4), (1, 2, 4, 2.4), (1, 3, 2, 2.4), (2, 1, 1, 2.4), (3, 6, 2, 2.4), (2, 5, 4, 1.0)],
)
def test_closed_form_matches_simulation(forward, backward, slack, beta):
    closed_form = ideal(forward, backward, 1.0, beta, slack, cores=99)
    runs = [virtual_run(forward, backward, slack, 1.0, beta, seed) for seed in range(3)]
    assert fmean(run.rate for run in runs) == pytest.approx(closed_form.rate, rel=0.05)
    assert fmean(run.in_flight for run in runs) == pytest.approx(closed_form.in_flight, rel=0.1)
    # The closed form assumes that all layers are read at the same time.
    assert fmean(run.staleness for run in runs) == pytest.approx(closed_form.staleness, rel=0.2)


@pytest.mark.slow
@pytest.mark.parametrize("layout", [(1, 2, 4), (1, 3, 1), (2, 1, 1)], ids=str)
def test_simulation_matches_training(layout):
    method = lu.PDASGD(*layout, update="block")
    options = {"samples": 160, "batch_size": 1, "lr": 1e-4, "evaluate_every": 10**9, "progress": False}
    trace = lu.train(lu.tasks.fashion_mnist("cnn"), method, engine=lu.Virtual(1.0, 2.26), **options).trace
    writes = [event for event in trace.events("write") if 60 <= event.batch < 140]
    ends = sorted(event.end for event in writes if event.layer == 0)

    simulated = virtual_run(*layout, 1.0, 2.26)
    assert simulated.rate == pytest.approx((len(ends) - 1) / (ends[-1] - ends[0]), rel=0.05)
    assert simulated.staleness == pytest.approx(fmean(event.staleness for event in writes), rel=0.12)
