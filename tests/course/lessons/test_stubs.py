"""Tests that only the notebook's own function counts as not tried, and that a leftover ``raise`` is located."""

import re

import pytest

from minilayup import course
from tests.course.lessons.lessons import read_cells

IDS = ["02.4", "04.4", "07.5", "09.4", "09.5", "13.2"]
RAISE = "raise NotImplementedError"

pytestmark = pytest.mark.usefixtures("no_leaked_threads")


def read_stub(id):
    return read_cells(id[:2])[f"stub-{id.replace('.', '-')}"]


def define(id, source):
    """Run code without a file after the lesson's setup cell, and return its first function."""
    namespace = {"__name__": "__main__"}
    exec(read_cells(id[:2])["setup"], namespace)
    exec(source, namespace)
    return namespace[re.search(r"def (\w+)", source)[1]]


def test_every_stub_that_raises_is_listed():
    ids = [id for number in course.lesson.LESSONS for id in course.open(number).exercises]
    assert {id for id in ids if RAISE in read_stub(id)} == set(IDS) - {"09.4"}


@pytest.mark.parametrize("id", IDS)
def test_untouched_function_is_not_tried(id):
    source = re.sub("#.*", "# Another comment.", read_stub(id))
    assert not course.open(id[:2]).grade(id, define(id, source)).tried


@pytest.mark.sampled
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("id", [pytest.param("02.4", marks=pytest.mark.slow), *IDS[1:]])
def test_leftover_raise_is_located_and_reveals_the_solution(id, is_first, capsys):
    lesson = course.open(id[:2])
    lines = lesson.solution(id).splitlines()
    start = next(k for k, line in enumerate(lines) if line.startswith("def "))
    end = max(k for k, line in enumerate(lines) if line.startswith("    "))
    position = start + 1 if is_first else end + (not lines[end].startswith("    return"))
    lines.insert(position, f"    {RAISE}")

    answer = define(id, "\n".join(lines))
    lesson.check(id, answer)
    lesson.reveal(id)
    output = capsys.readouterr().out
    assert "NotImplementedError\n" in output
    assert f"line {position + 1} of {answer.__name__}" in output
    assert lesson.solution(id) in output


@pytest.mark.parametrize(
    ("id", "comment", "code"),
    [
        ("04.4", "# 2.", "for batch in shard: view(batch)  #"),
        ("09.4", "...", "print(layer)"),
        ("09.5", "# Register", "model = replicas[i]  #"),
    ],
)
def test_one_written_line_is_an_attempt(id, comment, code):
    assert course.open(id[:2]).grade(id, define(id, read_stub(id).replace(comment, code, 1))).tried


@pytest.mark.slow
@pytest.mark.usefixtures("forked_kernels")
def test_kernel_recognizes_the_stub_and_quotes_a_leftover_raise():
    nbformat = pytest.importorskip("nbformat")
    nbclient = pytest.importorskip("nbclient")
    check = "check('04.4', hogwild)"
    written = read_stub("04.4").replace("# 3.", "shards = []  #")
    sources = [read_cells("04")["setup"], read_stub("04.4"), check, written, check]
    book = nbformat.v4.new_notebook(cells=list(map(nbformat.v4.new_code_cell, sources)))
    nbclient.NotebookClient(book).execute()
    assert "not tried yet" in book.cells[2].outputs[0].text
    assert f"line 10 of hogwild: {RAISE}" in book.cells[4].outputs[0].text
