"""Follow each training widget's instructions in the order written, and compare the runs with its answer."""

import re

import pytest
from outputs import STEP, follow_steps

from minilayup import course
from minilayup.course.figures import TrainingLab
from tests.course.lessons.lessons import NOTEBOOKS, read_cells

OUTCOME = re.compile(r"after \d+ s|mean τ \d\.\d")
LESSONS = [path.name[:2] for path in NOTEBOOKS if "TrainingLab" in path.read_text("utf-8")]


@pytest.mark.ci_cases("04")
@pytest.mark.slow
@pytest.mark.parametrize("number", LESSONS)
def test_instructions_lead_to_the_answer(number):
    cells = read_cells(number)
    steps = follow_steps(cells)
    lab, first = next(steps)
    first_timeline = lab._timeline.value

    for (_, outcome), answer in zip(steps, STEP.findall(cells["widget-answer"]), strict=True):
        # Depending on rounding, an unstable run overflows or ends with dead units.
        has_learned = "diverged" not in outcome and lab.runs[-1][1][-1].score > 0.3
        assert has_learned == ("diverges" not in answer), outcome
        assert all(phrase in outcome for phrase in OUTCOME.findall(answer)), (answer, outcome)

    if number == "04":
        alone, rescued = (next(point for point in points if point.loss < 1) for _, points in lab.runs[::2])
        assert rescued.samples > 1.5 * alone.samples
        assert rescued.seconds < 0.6 * alone.seconds  # A smaller gap is hard to see on the logarithmic axis.
        assert not course.open("04").grade("04.2", {"lr": lab.controls["lr"].value, "batch_size": 32}).passed
        TrainingLab._draw(lab)
        axes = lab._canvas.axes[1]
        start, end = ((axes.transData + axes.transAxes.inverted()).transform(axes.lines[-1].get_xydata()))[[1, -1], 0]
        assert end - start > 0.5  # The share of the time axis that the fast run fills. It is 0.23 on a linear one.
    elif number == "06":
        assert "after 806 s" in first
    else:
        assert re.match(r"forward 3, backward 3, .* after 272 s, mean τ 4\.8", first)
        busy = [int(share) for share in re.findall(r"for (\d+)%", first_timeline)]
        assert "update Whole-model" in lab.runs[-1][0]
        assert busy == pytest.approx([50, 50, 50, 100, 100, 100], abs=5)
