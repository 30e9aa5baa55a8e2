"""A fixture that runs the real grading command, with the kernel replaced by a fast stand-in."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from tests.course.grading.harness import Course, judge_without_kernel


@pytest.fixture
def course(tmp_path, monkeypatch):
    monkeypatch.delenv("MINILAYUP_KEY", raising=False)
    monkeypatch.setattr("minilayup.course.grading.runner.judge", judge_without_kernel)
    monkeypatch.setattr("minilayup.course.grading.runner.check_confinement", lambda *arguments: None)
    # The runner needs a workspace only for that check, and creating one starts an interpreter.
    workspace = nullcontext(SimpleNamespace(prefix=[], environment={}))
    monkeypatch.setattr("minilayup.course.grading.runner.create_workspace", lambda is_confined: workspace)
    monkeypatch.setattr("minilayup.course.grading.runner.Checker", nullcontext)
    # Drawing the charts would take most of a test's time. test_reports.py covers them.
    monkeypatch.setattr("minilayup.course.grading.report.render_page", lambda records, lessons: "")
    return Course(tmp_path)
