"""Follow each training widget's instructions in the order written, and compare the runs with its answer."""

import re

import pytest

from tests.course.lessons.lessons import NOTEBOOKS, read_cells

SETTING = re.compile(r"\*\*([^*]+)\*\* to (\d+(?:\.\d+)?|\*[^*]+\*)")
OUTCOME = re.compile(r"after \d+ s|mean τ \d\.\d")
LESSONS = [path.name[:2] for path in NOTEBOOKS if "TrainingLab" in path.read_text("utf-8")]


def read_steps(number):
    """Return pairs of a numbered instruction above the widget and its answer below it."""
    cells = read_cells(number)
    position = list(cells).index("widget")
    instructions, _, answer = list(cells.values())[position - 1 : position + 2]
    assert answer.startswith("<details><summary>Answer")
    return list(zip(*(re.findall(r"(?m)^\d\. (.*)", text) for text in (instructions, answer)), strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("number", LESSONS)
def test_instructions_lead_to_the_answer(number):
    cells, namespace = read_cells(number), {}
    exec(cells["setup"], namespace)
    lab = eval(cells["widget"], namespace)
    lab._draw = lambda: None  # Drawing takes longer than training.
    controls = {control.description: control for control in lab.controls.values()}
    first = lab.run()
    first_timeline = lab._timeline.value

    for instruction, answer in read_steps(number):
        for name, value in SETTING.findall(instruction):
            if value.startswith("*"):
                controls[name].label = value.strip("*")
            else:
                controls[name].value = float(value)
        outcome = lab.run()
        # Depending on rounding, an unstable run overflows or ends with dead units.
        has_learned = "diverged" not in outcome and lab.runs[-1][1][-1].score > 0.3
        assert has_learned == ("diverges" not in answer), outcome
        assert all(phrase in outcome for phrase in OUTCOME.findall(answer)), (answer, outcome)

    if number == "04":
        alone, rescued = (next(point for point in points if point.loss < 1) for _, points in lab.runs[::2])
        assert rescued.samples > alone.samples
        assert rescued.seconds < alone.seconds
    elif number == "06":
        assert "after 806 s" in first
    else:
        assert re.match(r"forward 3, backward 3, .* after 272 s, mean τ 4\.8", first)
        busy = [int(share) for share in re.findall(r"for (\d+)%", first_timeline)]
        assert busy == pytest.approx([50, 50, 50, 100, 100, 100], abs=5)
