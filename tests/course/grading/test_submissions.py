"""Tests for finding, unpacking and reading submitted notebooks."""

import io
import json
import zipfile

import pytest

from minilayup.course.grading.contents import open_submission
from minilayup.course.grading.notebook import Unreadable, read_notebook
from minilayup.course.grading.submissions import open_download
from minilayup.errors import ArgumentError

CELLS = ["answer_04_1 = 8  # η·λ", 'check("04.1", answer_04_1)']


def find_submissions(folder):
    with open_download(folder, is_known=lambda name: False, excluded=()) as submissions:
        return submissions


def make_notebook(cells=CELLS, **fields):
    code_cells = [
        {"cell_type": "code", "source": text, "metadata": {}, "outputs": [], "execution_count": 1} for text in cells
    ]
    return json.dumps(
        {"cells": code_cells, "metadata": {}, "nbformat": 4, "nbformat_minor": 4, **fields},
        ensure_ascii=False,
        indent=1,
    )


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le-bom", "utf-32", "crlf"])
def test_notebook_in_any_encoding_of_json_is_read(tmp_path, encoding):
    if encoding == "crlf":
        raw = make_notebook().replace("\n", "\r\n").encode("utf-8")
    elif encoding == "utf-16-le-bom":
        raw = ("\ufeff" + make_notebook()).encode("utf-16-le")
    else:
        raw = make_notebook().encode(encoding)
    (tmp_path / "x.ipynb").write_bytes(raw)
    notebook = read_notebook(tmp_path / "x.ipynb")
    assert (notebook.lesson, notebook.code, notebook.notes) == ("04", CELLS, [])


def test_notebook_without_metadata_is_read(tmp_path):
    (tmp_path / "x.ipynb").write_text(json.dumps({"cells": [{"cell_type": "code", "source": CELLS[0]}]}))
    assert read_notebook(tmp_path / "x.ipynb").code == CELLS[:1]


def test_notebook_in_a_code_page_says_how_to_save_it(tmp_path):
    (tmp_path / "x.ipynb").write_bytes(make_notebook(["answer_04_1 = 8  # größer"]).encode("cp1252"))
    with pytest.raises(Unreadable, match="with the encoding UTF-8"):
        read_notebook(tmp_path / "x.ipynb")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "empty"),
        (make_notebook()[:-40], "truncated"),
        (make_notebook().replace(' "cells"', '<<<<<<< HEAD\n "cells"'), "line 2 has a Git conflict marker"),
        (make_notebook().replace('"cells": [', '"cells": [,'), "corrupt at line 2"),
        ("[1, 2]", "not a notebook"),
        ('{"nbformat": 3, "worksheets": []}', "not a notebook of Jupyter 4"),
        pytest.param("[" * 100_000, "not a notebook", id="nested"),
        (make_notebook(["print('hello')"]), "not part of this course"),
    ],
)
def test_unreadable_notebook_reports_reason(tmp_path, text, reason):
    (tmp_path / "x.ipynb").write_text(text, encoding="utf-8")
    with pytest.raises(Unreadable, match=reason):
        read_notebook(tmp_path / "x.ipynb")


def test_duplicate_answers_and_answers_in_text_cells_add_notes(tmp_path):
    cells = ["answer_04_1 = 7", "answer_04_1 = 8", "answer_04_2 = ..."]
    text = json.loads(make_notebook(cells))
    text["cells"].append({"cell_type": "markdown", "source": ["answer_04_2 = {}"], "metadata": {}})
    (tmp_path / "x.ipynb").write_text(json.dumps(text), encoding="utf-8")
    duplicate_note, text_cell_note = read_notebook(tmp_path / "x.ipynb").notes
    assert "answer_04_1 is assigned in 2 cells" in duplicate_note
    assert "last one counts" in duplicate_note
    assert "answer_04_2 is in a text cell" in text_cell_note


def write_file(path, text=None):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text or make_notebook(), encoding="utf-8")


def test_submissions_are_found_regardless_of_file_names(tmp_path):
    for name in (
        "ann/x.ipynb",
        "ben.ipynb",
        "cem/a/b/04_HOGWILD.IPYNB",
        "dan/04_hogwild.ipynb.txt",
        "eva/04.json",
        "fay/.ipynb_checkpoints/x-checkpoint.ipynb",
    ):
        write_file(tmp_path / name)
    (tmp_path / "gus").mkdir()
    write_file(tmp_path / "hal" / "04_hogwild.pdf", "%PDF")
    write_file(tmp_path / "ann" / ".ipynb_checkpoints" / "x-checkpoint.ipynb")
    write_file(tmp_path / "ann" / "__MACOSX" / "._x.ipynb", "\0")
    write_file(tmp_path / "ann" / "data.json", '{"workers": 8}')
    (tmp_path / "ida").mkdir()
    with zipfile.ZipFile(tmp_path / "ida" / "all.zip", "w") as archive:
        archive.writestr("deep/x.ipynb", make_notebook())
        archive.writestr("../../outside.ipynb", make_notebook())
    before = {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()}
    counts = {}
    notes_by_student = {}
    for submission in find_submissions(tmp_path):
        with open_submission(submission) as contents:
            counts[submission.student] = len(contents.notebooks)
            notes_by_student[submission.student] = contents.notes
    assert counts == {"ann": 1, "ben": 1, "cem": 1, "dan": 1, "eva": 1, "fay": 1, "gus": 0, "hal": 0, "ida": 2}
    assert notes_by_student["gus"] == ["nothing was handed in"]
    assert "04_hogwild.pdf" in notes_by_student["hal"][0]
    assert not notes_by_student["ann"]  # A JSON data file is not reported as a corrupt notebook.
    assert {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()} == before


def test_canvas_and_moodle_names_are_parsed(tmp_path):
    canvas = tmp_path / "canvas"
    moodle = tmp_path / "moodle"
    for name in (
        "muellerjoerg_12345_67890_04_hogwild.ipynb",
        "muellerjoerg_12345_67891_05_layerwise-1.ipynb",
        "muellerjoerg_777_67892_04_hogwild.ipynb",
        "smith_LATE_12346_67892_04_hogwild.ipynb",
    ):
        write_file(canvas / name)
    for name in (
        "Jörg Müller_4711_assignsubmission_file_/x.ipynb",
        "Jörg Müller_4711_assignsubmission_onlinetext_/o.html",
        "Ann_Lee_4712_assignsubmission_file_x.ipynb",
    ):
        write_file(moodle / name)
    assert [(item.name, item.number, item.platform, len(item.paths)) for item in find_submissions(canvas)] == [
        ("muellerjoerg", "12345", "canvas", 2),
        ("muellerjoerg", "777", "canvas", 1),
        ("smith", "12346", "canvas", 1),
    ]
    assert [(item.name, item.number, item.platform, len(item.paths)) for item in find_submissions(moodle)] == [
        ("Ann_Lee", "4712", "moodle", 1),
        ("Jörg Müller", "4711", "moodle", 2),
    ]
    assert len({item.student for item in find_submissions(canvas)}) == 3, "Namesakes need separate feedback folders."
    # Moodle assigns feedback files by this folder name.
    assert find_submissions(moodle)[0].student == "Ann_Lee_4712_assignsubmission_file_"


def test_notebook_named_after_lesson_belongs_to_enclosing_folder(tmp_path):
    folder = tmp_path / "Smith, John"
    write_file(folder / "04_hogwild.ipynb")
    write_file(folder / "04_hogwild (1).ipynb")
    (item,) = find_submissions(folder)
    assert item.student == "Smith, John"
    assert len(item.paths) == 2


def test_empty_folder_is_rejected(tmp_path):
    with pytest.raises(ArgumentError, match="no submissions"):
        find_submissions(tmp_path)


def test_corrupt_archive_adds_note(tmp_path):
    write_file(tmp_path / "ann" / "x.zip", "PK, but no archive")
    with open_submission(find_submissions(tmp_path)[0]) as contents:
        assert contents.notebooks == []
        assert "x.zip cannot be unpacked" in contents.notes[0]


@pytest.mark.parametrize("suffix", ["tar.gz", "TGZ", "tar", "7z", "rar", "gz", "xz", "bz2", "tar.zst", "ipynb.gz"])
def test_archive_of_another_format_is_reported_beside_a_notebook(tmp_path, suffix):
    write_file(tmp_path / "ann" / "x.ipynb")
    write_file(tmp_path / "ann" / "plot.png", "an image")
    write_file(tmp_path / "ann" / "report.docx", "PK")
    write_file(tmp_path / "ann" / f"final.{suffix}", "compressed")
    with open_submission(find_submissions(tmp_path)[0]) as contents:
        assert len(contents.notebooks) == 1
        (note,) = contents.notes
        assert note.startswith(f"ann/final.{suffix} cannot be unpacked: the grader opens only zip archives")


@pytest.mark.parametrize("is_project", [False, True])
def test_note_on_a_submission_without_work_also_holds_for_an_unknown_archive(tmp_path, is_project):
    write_file(tmp_path / "ann" / "work.lzh", "compressed")
    with open_submission(find_submissions(tmp_path)[0], is_project) as contents:
        assert "that can be opened, and the grader opens only zip archives" in contents.notes[0]


@pytest.mark.parametrize("name", ["data.csv.gz", "data/images.tar.gz"])
def test_compressed_data_beside_a_loose_notebook_is_no_submission_of_its_own(tmp_path, name):
    write_file(tmp_path / "04_hogwild.ipynb")
    write_file(tmp_path / name, "compressed")
    (submission,) = find_submissions(tmp_path)
    assert len(submission.paths) == 2


def test_unopened_archive_counts_toward_the_size_limit(tmp_path):
    write_file(tmp_path / "ann" / "x.ipynb")
    with open(tmp_path / "ann" / "data.tar", "wb") as sparse:
        sparse.truncate(2 * 10**9)
    with open_submission(find_submissions(tmp_path)[0]) as contents:
        assert contents.is_oversized


def test_archive_nesting_is_limited(tmp_path):
    content = make_notebook().encode()
    for name in ("x.ipynb", "one.zip", "two.zip", "three.zip"):
        packed = io.BytesIO()
        with zipfile.ZipFile(packed, "w") as archive:
            archive.writestr(name, content)
        content = packed.getvalue()
    (tmp_path / "ann").mkdir()
    (tmp_path / "ann" / "four.zip").write_bytes(content)
    with open_submission(find_submissions(tmp_path)[0]) as contents:
        assert contents.notebooks == []
        assert "nested more than 2 levels" in contents.notes[0]
        assert contents.is_oversized
