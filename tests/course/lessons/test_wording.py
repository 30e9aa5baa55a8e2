"""Tests that figures and verdicts use only terms that their lesson or the glossary introduces."""

import re

import pytest

import minilayup as lu
from minilayup import course
from tests.course.lessons.lessons import ROOT, exercise_text

ABBREVIATION = re.compile(r"(?<![\w#-])(?:[A-Z]+-)?[A-Z]{3,}(?![\w-])")
NO_TERMS = {"CPU", "AAABBB", "PDASGD"}  # Common knowledge, an interleaving and the key of a stored result.

# Answers of the right form whose entries the checks pass on to the library, which has its own names for them.
FORMS = {
    "00.3": lambda entry: (20, entry),
    "05.3": lambda entry: {"offset": 30, "beta": entry},
    "07.3": lambda entry: (lu.Hogwild(4), entry),
    "09.2": lambda entry: (lu.LayUp(4), entry),
    "12.3": lambda entry: (lu.Hogwild(4), entry),
}


def test_glossary_has_every_abbreviation_in_the_figures():
    glossary = (ROOT / "docs" / "glossary.md").read_text("utf-8")
    scripts = [path.read_text("utf-8") for path in (ROOT / "minilayup" / "course" / "figures").glob("*.js")]
    code = re.sub(r"(?m)^\s*(//|/?\*).*", "", "\n".join(scripts))
    texts = " ".join(re.findall(r'"[^"\n]*"', code))
    used = set(ABBREVIATION.findall(texts)) - NO_TERMS
    assert "PD-ASGD" in used
    assert used <= set(ABBREVIATION.findall(glossary))


@pytest.mark.parametrize("entry", [-1, "fast"])
@pytest.mark.parametrize("id", FORMS)
def test_invalid_entry_is_described_in_the_words_of_its_exercise(id, entry):
    verdict = course.open(id[:2]).grade(id, FORMS[id](entry))
    assert not verdict.passed
    assert repr(entry) in verdict.yours
    for name in re.findall(r"(\w+)=", verdict.yours):
        assert f"`{name}`" in exercise_text(id)
