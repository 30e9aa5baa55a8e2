"""What students hand in is found and read, whoever has saved, named or packed it; and told in words where it is not."""

from __future__ import annotations

import io
import json
import zipfile

import pytest

from minilayup.course.grading.notebook import Unreadable, read
from minilayup.course.grading.submissions import opened, students
from minilayup.errors import ArgumentError

CELLS = ["answer_04_1 = 8  # η·λ", 'check("04.1", answer_04_1)']


def notebook(cells=CELLS, **more):
    made = [
        {"cell_type": "code", "source": text, "metadata": {}, "outputs": [], "execution_count": 1} for text in cells
    ]
    return json.dumps(
        {"cells": made, "metadata": {}, "nbformat": 4, "nbformat_minor": 4, **more}, ensure_ascii=False, indent=1
    )


@pytest.mark.parametrize("coding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le-mark", "utf-32", "crlf"])
def test_a_notebook_is_read_however_its_text_was_saved(tmp_path, coding):
    text = notebook().replace("\n", "\r\n") if coding == "crlf" else notebook()
    raw = "\ufeff".encode("utf-16-le") + text.encode("utf-16-le") if coding == "utf-16-le-mark" else None
    (tmp_path / "x.ipynb").write_bytes(raw or text.encode("utf-8" if coding == "crlf" else coding))
    book = read(tmp_path / "x.ipynb")
    assert (book.lesson, book.code, book.notes) == ("04", CELLS, [])


def test_a_windows_code_page_costs_letters_and_is_told(tmp_path):
    (tmp_path / "x.ipynb").write_bytes(notebook(["answer_04_1 = 8  # größer"]).encode("cp1252"))
    book = read(tmp_path / "x.ipynb")
    assert book.code == ["answer_04_1 = 8  # größer"] and "Windows code page" in book.notes[0]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "empty"),
        (notebook()[:-40], "ends in the middle"),
        (notebook().replace(' "cells"', '<<<<<<< HEAD\n "cells"'), "line 2 is a mark of Git's"),
        (notebook().replace('"cells": [', '"cells": [,'), "damaged in line 2"),
        ("[1, 2]", "no notebook"),
        (notebook(["print('hello')"]), "no notebook of the course"),
    ],
)
def test_a_notebook_that_cannot_be_graded_says_why(tmp_path, text, why):
    (tmp_path / "x.ipynb").write_text(text, encoding="utf-8")
    with pytest.raises(Unreadable, match=why):
        read(tmp_path / "x.ipynb")


def test_an_answer_in_a_text_cell_or_in_two_cells_is_told(tmp_path):
    cells = ["answer_04_1 = 7", "answer_04_1 = 8", "answer_04_2 = ..."]
    text = json.loads(notebook(cells))
    text["cells"].append({"cell_type": "markdown", "source": ["answer_04_2 = {}"], "metadata": {}})
    (tmp_path / "x.ipynb").write_text(json.dumps(text), encoding="utf-8")
    twice, lost = read(tmp_path / "x.ipynb").notes
    assert twice == "answer_04_1 is set in 2 cells: the last one counts" and "answer_04_2 stands in a text cell" in lost


def hand_in(path, text=None):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text or notebook(), encoding="utf-8")


def test_everybody_is_in_the_list_whatever_the_files_are_called(tmp_path):
    for name in ("ann/x.ipynb", "ben.ipynb", "cem/a/b/04_HOGWILD.IPYNB", "dan/04_hogwild.ipynb.txt", "eva/04.json",
                 "fay/.ipynb_checkpoints/x-checkpoint.ipynb"):  # fmt: skip
        hand_in(tmp_path / name)
    (tmp_path / "gus").mkdir()
    hand_in(tmp_path / "hal" / "04_hogwild.pdf", "%PDF")
    hand_in(tmp_path / "ann" / ".ipynb_checkpoints" / "x-checkpoint.ipynb")
    hand_in(tmp_path / "ann" / "__MACOSX" / "._x.ipynb", "\0")
    hand_in(tmp_path / "ann" / "data.json", '{"workers": 8}')
    (tmp_path / "ida").mkdir()
    with zipfile.ZipFile(tmp_path / "ida" / "all.zip", "w") as archive:
        archive.writestr("deep/x.ipynb", notebook())
        archive.writestr("../../outside.ipynb", notebook())
    before = {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()}
    found = {}
    for student in students(tmp_path):
        with opened(student) as (books, notes):
            found[student.student] = len(books), notes
    assert {name: count for name, (count, _) in found.items()} == {
        "ann": 1, "ben": 1, "cem": 1, "dan": 1, "eva": 1, "fay": 1, "gus": 0, "hal": 0, "ida": 2,
    }  # fmt: skip
    assert found["gus"][1] == ["nothing was handed in"] and "04_hogwild.pdf" in found["hal"][1][0]
    assert not found["ann"][1]  # a file of data is no damaged notebook
    assert {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()} == before


def test_canvas_and_moodle_name_students_in_their_own_ways(tmp_path):
    canvas, moodle = tmp_path / "canvas", tmp_path / "moodle"
    for name in ("muellerjoerg_12345_67890_04_hogwild.ipynb", "muellerjoerg_12345_67891_05_layerwise-1.ipynb",
                 "muellerjoerg_777_67892_04_hogwild.ipynb", "smith_LATE_12346_67892_04_hogwild.ipynb"):  # fmt: skip
        hand_in(canvas / name)
    for name in ("Jörg Müller_4711_assignsubmission_file_/x.ipynb",
                 "Jörg Müller_4711_assignsubmission_onlinetext_/o.html",
                 "Ann_Lee_4712_assignsubmission_file_x.ipynb"):  # fmt: skip
        hand_in(moodle / name)
    assert [(one.name, one.number, one.platform, len(one.paths)) for one in students(canvas)] == [
        ("muellerjoerg", "12345", "canvas", 2), ("muellerjoerg", "777", "canvas", 1), ("smith", "12346", "canvas", 1),
    ]  # fmt: skip
    assert [(one.name, one.number, one.platform, len(one.paths)) for one in students(moodle)] == [
        ("Ann_Lee", "4712", "moodle", 1), ("Jörg Müller", "4711", "moodle", 2),
    ]  # fmt: skip
    assert len({one.student for one in students(canvas)}) == 3, "two of one name would share their feedback"
    assert students(moodle)[0].student == "Ann_Lee_4712_assignsubmission_file_", "Moodle finds her feedback by it"


def test_a_lessons_own_name_names_no_student(tmp_path):
    folder = tmp_path / "Smith, John"
    hand_in(folder / "04_hogwild.ipynb")
    hand_in(folder / "04_hogwild (1).ipynb")
    (one,) = students(folder)
    assert one.student == "Smith, John" and len(one.paths) == 2


def test_an_empty_folder_is_refused(tmp_path):
    with pytest.raises(ArgumentError, match="there is nothing in"):
        students(tmp_path)


def test_archives_that_cannot_be_unpacked_are_told(tmp_path):
    hand_in(tmp_path / "ann" / "x.zip", "PK, but no archive")
    with opened(students(tmp_path)[0]) as (books, notes):
        assert books == [] and "x.zip cannot be unpacked" in notes[0]


def test_archives_in_archives_end(tmp_path):
    inside = notebook().encode()
    for name in ("x.ipynb", "one.zip", "two.zip", "three.zip"):
        packed = io.BytesIO()
        with zipfile.ZipFile(packed, "w") as archive:
            archive.writestr(name, inside)
        inside = packed.getvalue()
    (tmp_path / "ann").mkdir()
    (tmp_path / "ann" / "four.zip").write_bytes(inside)
    with opened(students(tmp_path)[0]) as (books, notes):
        assert books == [] and "an archive in an archive" in notes[0]
