"""What was right by the text of a notebook that was handed out before stays right."""

from minilayup import course
from tests.course.lessons.lessons import load


def test_two_standard_errors_were_the_rule_of_07_2():
    right = load("07").RIGHT
    verdict = course.open("07").grade("07.2", right | {"d": "does not hold"})
    assert verdict.passed and "not shown" in verdict.yours
    assert "two standard errors" not in course.open("07").grade("07.2", right).yours
