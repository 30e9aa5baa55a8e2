"""Tests that run student notebooks in real kernels and check the verdicts."""

import json

import pytest

from minilayup.course.bundled import notebook, shipped_notebooks
from minilayup.course.grading.hints import anonymize_hint
from minilayup.course.grading.judge import SetupFailed, judge
from minilayup.course.grading.records import MISMATCH_NOTE
from minilayup.course.grading.workspace import Limits
from minilayup.course.lesson import LESSONS
from minilayup.course.notebook import source

pytestmark = pytest.mark.grading
# Tests of the kernel's environment, and of killing its processes, need a new interpreter.
forked = pytest.mark.usefixtures("forked_kernels")

# Grades the cells above it, which saves running each lesson a second time. A failure becomes a note.
ASSERT_UNATTEMPTED = """
def assert_unattempted(collector):
    answers = collector.incomplete | collector.from_checks | collector.from_variables
    for id, answer in answers.items():
        assert not collector.lesson.exercises[id].grade(answer).tried, id

assert_unattempted(get_ipython().answers)
"""


def read_solutions(lesson):
    """Return a lesson's reference solutions as the source of one cell."""
    return (shipped_notebooks() / "solutions" / f"lesson_{lesson}.py").read_text("utf-8")


def read_cells(lesson):
    """Return the source of a lesson's original code cells, by cell ID."""
    book = json.loads(notebook(lesson).read_text("utf-8"))
    return {cell["id"]: source(cell) for cell in book["cells"] if cell["cell_type"] == "code"}


def list_passed(result):
    return [id for id, verdict in result.verdicts.items() if verdict.passed]


@forked
def test_unrelated_cells_and_errors_cost_no_points(tmp_path):
    (tmp_path / "my_helper.py").write_text("largest = 8")
    (tmp_path / "numbers.json").write_text('{"workers": 8}')
    original = read_cells("04")
    student_cells = [
        "%matplotlib inline\nimport numpy as np",
        "name = input('Your name: ')",
        "open(r'C:\\Users\\Anna\\notes.txt')",
        "for t in range(9)\n    print(t)",
        "import sys\nsys.exit('done')",
        "exit()",
        "import threading, time\nthreading.Thread(target=lambda: time.sleep(10**6)).start()",
        "for k in range(200_000):\n    print(k, 'x' * 40)",
        "import json\nfrom my_helper import largest\nassert json.load(open('numbers.json'))['workers'] == largest",
        "check = 8",
        "%%time\nanswer_04_1 = np.int64(largest)",
        original["stub-04-1"],  # A leftover stub below the answer.
    ]
    result = judge("04", [*original.values(), *student_cells], tmp_path)
    assert "04.1" in list_passed(result)
    notes = " ".join(result.notes)
    assert all(word in notes for word in ("SyntaxError", "FileNotFoundError"))
    assert "“import sys” failed: at “sys.exit('done')”, SystemExit: done" in notes
    assert not any(word in notes for word in ("largest", "input"))


@forked
def test_answers_are_found_in_moved_cells_and_check_calls():
    original = read_cells("04")
    reversed_order = judge("04", ["answer_04_1 = 8", *original.values()][::-1])
    assert list_passed(reversed_order) == ["04.1"]
    passed_to_check = judge("04", [original["setup"], 'check("04.1", 8)', original["stub-04-1"]])
    assert list_passed(passed_to_check) == ["04.1"]
    changed_later = judge("04", ["answer_04_1 = 8", "answer_04_1 = 7", "check('04.1', answer_04_1)"])
    assert list_passed(changed_later) == []
    assert changed_later.verdicts["04.1"].tried


@forked
def test_modifying_an_answer_in_place_costs_no_point():
    correct, wrong = "{'block': 358440, 'layer': 314000}", "{'block': 358440, 'layer': 1}"
    experiment = [f"answer_05_1 = {correct}", "check('05.1', answer_05_1)", "trial = answer_05_1; trial['layer'] = 1"]
    assert list_passed(judge("05", experiment)) == ["05.1"]
    correction = [f"answer_05_1 = {wrong}", "check('05.1', answer_05_1)", "answer_05_1['layer'] = 314000"]
    assert list_passed(judge("05", correction)) == ["05.1"]


@forked
def test_partly_filled_answer_is_reported_but_never_replaces_a_complete_one():
    stub = read_cells("05")["stub-05-1"]
    partial = "{'block': 358440, 'layer': ...}"
    cells = [f"answer_05_1 = {partial}", stub, "check('05.3', {'offset': None, 'beta': 2})"]
    verdicts = judge("05", cells).verdicts
    assert verdicts["05.1"].yours == "no value for answer_05_1['layer']"
    assert verdicts["05.3"].yours == "no value for answer_05_3['offset']"
    assert anonymize_hint(verdicts["05.1"]) == verdicts["05.1"].hint
    assert not verdicts["05.2"].tried

    cells = [f"answer_05_1 = {partial}", "answer_05_1['layer'] = 314000", f"answer_05_1 = {partial}"]
    assert list_passed(judge("05", cells)) == ["05.1"]


@forked
@pytest.mark.parametrize("later", ["def scale(tensor, factor): pass", "del scale", "answer_10_2 = None"])
def test_passed_check_earns_the_point_whatever_follows(later):
    helper = "solution = answer_10_2\ndef scale(ms): return ms\nanswer_10_2 = lambda *args: scale(solution(*args))"
    assert "10.2" in list_passed(judge("10", [read_solutions("10"), helper, 'check("10.2", answer_10_2)', later]))


def test_neither_another_kernel_nor_a_submitted_module_replaces_the_graders(tmp_path, monkeypatch):
    spec = tmp_path / "jupyter" / "kernels" / "python3" / "kernel.json"
    spec.parent.mkdir(parents=True)
    spec.write_text(json.dumps({"argv": ["false"], "display_name": "Python 3", "language": "python"}))
    monkeypatch.setenv("JUPYTER_PATH", str(tmp_path / "jupyter"))
    (tmp_path / "ann").mkdir()
    (tmp_path / "ann" / "torch.py").write_text("raise ImportError")
    (tmp_path / "ann" / "others").symlink_to(tmp_path)
    cells = ["import os\nassert os.listdir() == ['torch.py']\nanswer_04_1 = 8"]
    assert list_passed(judge("04", cells, tmp_path / "ann")) == ["04.1"]


@forked
def test_graders_own_errors_are_not_skipped(monkeypatch):
    verdict = judge("04", ["import os\nos.mkdir('../04.1.failures.part')\nanswer_04_1 = 8"]).verdicts["04.1"]
    assert "IsADirectoryError" in verdict.yours
    monkeypatch.setattr("minilayup.course.grading.judge.pass_parameters", lambda *arguments: "import absent")
    with pytest.raises(SetupFailed, match="absent"):
        judge("04", ["answer_04_1 = 8"])


def test_failed_setup_raises_instead_of_scoring_zero(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['minilayup'] = None")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(SetupFailed, match="ModuleNotFoundError"):
        judge("04", ["answer_04_1 = 8"], limits=Limits(is_confined=False))


@forked
def test_assigned_parameters_override_those_in_notebook():
    # With η = 0.04 instead of 0.05, the correct answer to 04.1 is 10 workers.
    parameters = {"04.1": {"lr": 0.04}}
    setup = read_cells("04")["setup"].replace('course.open("04")', f'course.open("04", numbers={parameters})')
    result = judge("04", ["answer_04_1 = 10"], numbers=parameters)
    assert (list_passed(result), result.notes) == (["04.1"], [])
    result = judge("04", [setup, "answer_04_1 = 10"])
    assert list_passed(result) == []
    assert result.notes == [MISMATCH_NOTE.format(lesson="04")]


@forked
@pytest.mark.exhaustive
def test_names_from_deleted_cells_are_restored():
    # Students often delete cells after running them.
    original = read_cells("10")
    name = next(line.split(" = ")[0] for line in original["setup"].splitlines() if line.startswith("hardware = "))
    assert judge("10", [f"answer_10_1 = {{'mfu': {name} and 0.3155, 'most': 3.17}}"]).verdicts["10.1"].tried
    result = judge("05", ["missing_everywhere", "answer_05_1 = 1"])
    (note,) = result.notes
    assert "“missing_everywhere”" in note
    assert "NameError: name 'missing_everywhere' is not defined" in note


@forked
@pytest.mark.ci_cases("cell-*", "answer-deleted")
@pytest.mark.parametrize("hardware", ["skipped", "deleted"])
@pytest.mark.parametrize("place", ["cell", "answer"])
def test_name_from_a_cell_that_measures_the_hardware_costs_no_point(place, hardware):
    original = read_cells("04")
    answer = {
        "cell": "hardware.gpus\nanswer_04_1 = 8" if hardware == "skipped" else "answer_04_1 = hardware and 8",
        "answer": f"{read_solutions('04')}\nmine = answer_04_4\nanswer_04_4 = lambda *a, **k: runs and mine(*a, **k)",
    }[place]
    result = judge("04", [original["hardware"], answer] if hardware == "skipped" else [answer])
    assert (result.missing, result.notes) == ([], [])
    assert "04.1" in list_passed(result)


@pytest.mark.exhaustive
def test_crashing_and_hanging_cells_are_skipped():
    uninterruptible = (
        "while True:\n    try:\n        import time; time.sleep(1)\n    except BaseException:\n        pass"
    )
    student_cells = ["import os\nos._exit(3)", "while True: pass", uninterruptible, read_solutions("00")]
    result = judge("00", [*read_cells("00").values(), *student_cells], limits=Limits(seconds=2))
    assert {"00.1", "00.2"} <= set(list_passed(result))
    crashed, stuck, timed_out = result.notes
    assert "terminated the kernel" in crashed
    assert "did not stop" in stuck
    assert "more than 2 seconds" in timed_out


@forked
@pytest.mark.exhaustive
def test_hanging_answer_fails_only_its_exercise(monkeypatch):
    monkeypatch.setattr("minilayup.course.grading.judge.DEFAULT_LIMITS", Limits(seconds=1))
    forever = "def answer_00_2():\n    while True: pass"
    result = judge("00", [read_solutions("00"), forever], limits=Limits(seconds=20))
    assert "00.1" in list_passed(result)
    assert "more than 20 seconds" in result.verdicts["00.2"].yours


@pytest.mark.ci_cases("01", "04", "07", "10")
@pytest.mark.parametrize("lesson", LESSONS)
@forked
def test_untouched_notebook_is_unattempted_and_reference_solutions_pass(lesson):
    result = judge(lesson, [*read_cells(lesson).values(), ASSERT_UNATTEMPTED, read_solutions(lesson)])
    assert result.notes == []
    assert set(list_passed(result)) == set(result.verdicts)
