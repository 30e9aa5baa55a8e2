"""A handout of another release gets its points, or else an open grade that names the release that grades it."""

import json

import pytest

from minilayup import __version__
from minilayup.course.grading.editions import find_other_release
from minilayup.course.grading.handout import export
from minilayup.course.grading.judge import judge
from minilayup.course.notebook import code_cells
from tests.course.grading.harness import Course, judge_without_kernel, make_notebook
from tests.course.grading.test_judge import list_passed, read_cells, read_solutions

CURRENT = "minilayup " + __version__.rpartition(".")[0]
SETUP_OF_0_2 = 'import minilayup as lu\nfrom minilayup import course, figures\n\nlesson = course.open("06")'


@pytest.fixture
def handout(tmp_path):
    """Return a function that gives the code cells of lesson 06's handout by ID, as a release would export them."""
    cells = code_cells(export(tmp_path / "handout", ["06"])[0])
    return lambda release=CURRENT: {id: text.replace(CURRENT, release) for id, text in cells}


def test_release_is_the_stated_one_or_the_last_that_grades_all_earlier_handouts(handout):
    def find(cells):
        return find_other_release(list(cells.values()))

    assert find(handout()) is None
    assert find(handout("minilayup 0.9")) == find(handout("minilayup 0.12")) == "0.12.3"
    assert find(handout("minilayup 1.2")) == "1.2"
    assert find(read_cells("06")) == "0.12.3"  # As `make lab` writes it in any release.


@pytest.mark.grading
@pytest.mark.usefixtures("forked_kernels")
class TestInKernel:
    @pytest.mark.parametrize(
        ("release", "cell"),
        [
            ("minilayup 0.12", "figures.RatioMachine()"),
            ("minilayup 0.12", "import minilayup.study.theory"),
            (None, "from minilayup.experiments import theory"),
        ],
        ids=["attribute", "module", "copy of the lessons"],
    )
    def test_missing_name_leaves_the_grade_open_if_a_point_is_missing(self, tmp_path, handout, release, cell):
        setup = (handout(release) if release else read_cells("06"))["setup"]
        course = Course(tmp_path)
        course.put("in/ann/06.ipynb", make_notebook(setup, f"{cell}\nanswer_06_1 = 1"))
        assert "Grade it with minilayup 0.12.3" in course.grade("in", exit_code=1)

    def test_missing_name_is_only_a_note_if_no_point_is_missing(self, handout):
        result = judge("06", [handout("minilayup 0.12")["setup"], "figures.RatioMachine()", read_solutions("06")])
        assert result.missing == []
        assert "RatioMachine" in result.notes[0]

    def test_hardware_cells_without_ids_are_skipped_if_they_are_unchanged(self):
        cells = read_cells("06")
        sabotage = "lesson.hardware.run = figures.TrainingLab = None"
        assert judge("06", [cells["setup"], sabotage, cells["widget"], cells["hardware"]]).notes == []

    def test_hardware_cell_of_another_text_is_skipped_by_its_id(self, tmp_path):
        sources = {"hardware": "1 / 0", "widget": "1 / 0  # Also different.", "solved": read_solutions("06")}
        cells = [{"cell_type": "code", "id": id, "source": text} for id, text in sources.items()]
        course = Course(tmp_path)
        course.put("in/ann/06.ipynb", json.dumps({"cells": cells}))
        course.grade("in")
        assert [(row["points"], row["remarks"]) for row in course.read("points.csv")] == [("2", "")]

    def test_answer_in_a_hardware_cell_earns_its_point(self):
        assert {"06.1", "06.2"} <= set(list_passed(judge("06", [read_solutions("06")], ids=["hardware"])))

    @pytest.mark.exhaustive
    def test_again_keeps_the_recorded_points_of_a_handout_that_no_longer_runs(self, tmp_path, monkeypatch):
        course = Course(tmp_path)
        cells = [{"cell_type": "code", "source": text} for text in (SETUP_OF_0_2, "answer_06_1 = [2, null]")]
        course.put("in/ann/06.ipynb", json.dumps({"cells": cells}))
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr("minilayup.course.grading.runner.judge", judge_without_kernel)
            course.grade("in")
        course.put("in/ben/06.ipynb", json.dumps({"cells": cells}))

        for options in (["--again"], []):  # The regrade stays open, although the earlier result has all points.
            assert course.grade("in", *options, exit_code=1).count("Grade it with minilayup 0.12.3") == 2
            assert course.points() == [("ann", "2"), ("ben", "")]
