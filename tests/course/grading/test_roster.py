"""Tests for parsing class rosters and naming student folders."""

import re
from itertools import permutations

import pytest

from minilayup import ArgumentError
from minilayup.course.grading.columns import find_maximum_grade
from minilayup.course.grading.roster import Entry, load_roster, make_folder_names

SLOW = pytest.mark.slow


def read_roster(file):
    return load_roster(file).entries


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
def test_roster_delimiter_and_header_are_detected(tmp_path, encoding, delimiter):
    lines = [
        ["Asynchronous SGD, 2026", ""],
        ["", ""],
        ["Name", "Student number"],
        ["Müller, Jörg", "0042"],
        ["Berg", '="0043"'],
    ]
    text = "\r\n".join(delimiter.join(f'"{cell}"' if "," in cell else cell for cell in line) for line in lines)
    (tmp_path / "class.csv").write_bytes(f"{text}\r\n\r\n".encode(encoding))
    entries = read_roster(tmp_path / "class.csv")
    assert [(entry.name, entry.number) for entry in entries] == [("Müller, Jörg", "0042"), ("Berg", "0043")]
    assert entries[0].row == {"Name": "Müller, Jörg", "Student number": "0042"}


CANVAS = """Student,ID,SIS User ID,SIS Login ID,Section,Lesson 04 (11)
    Points Possible,,,,,2.00
"Müller, Jörg",4711,0042,joerg,A,
"Student, Test",99,,f00,A,
"""
MOODLE = """Identifier,Full name,ID number,Email address,Status,Grade
Participant 4711,Jörg Müller,0042,joerg@example.org,No submission,-
"""


@pytest.mark.parametrize(
    ("text", "students"),
    [
        (CANVAS, [("Müller, Jörg", "4711")]),
        ("Student,ID\nAnna Berg,\n", [("Anna Berg", "")]),
        (MOODLE, [("Jörg Müller", "4711")]),
        ("Last name,First name,Matriculation number\nMüller,Jörg,0042\n", [("Müller, Jörg", "0042")]),
        ("Müller, Jörg\n\nAnna Berg\n", [("Müller, Jörg", ""), ("Anna Berg", "")]),
        ("Name\nMüller, Jörg\n", [("Müller, Jörg", "")]),
        ("Name;Vorname;Matrikelnummer\nMüller;Jörg;0042\nSumme;;1\n", [("Müller, Jörg", "0042")]),
        ("Nom;Prénom;Numéro étudiant\nDupont;Zoé;7\n", [("Dupont, Zoé", "7")]),
        ("Nombre,Apellidos\nAna,García López\n", [("García López, Ana", "")]),
        ("Voornaam,Tussenvoegsel,Achternaam\nJan,van der,Meer\n", [("van der Meer, Jan", "")]),
        ("Name,First name\nAnna Berg,Anna\n", [("Anna Berg", "")]),
        (
            "LastName,FirstName,ID,SIS Login ID\n    Points Possible,,,\nBerg,Anna,1,a\nStudent,Test,2,t\n",
            [("Berg, Anna", "1")],
        ),
        ("Идентификатор,Полное имя,Статус\nУчастник 71,Иван Петров,Нет\n", [("Иван Петров", "71")]),
        ("name,number\nSum,7001\nSum Wei,7002\nTotal,2\n", [("Sum", "7001"), ("Sum Wei", "7002")]),
        (
            "name,number\nBerg,7001\nname,number\nLi,7002\n,2\nExported: 2026-10-01,\n",
            [("Berg", "7001"), ("Li", "7002")],
        ),
        ("Anna Berg\nTotal: 1 student\n", [("Anna Berg", "")]),
        (
            "Deep Learning WS 2026\nClass list\n1. Anna Berg\n2. Wei Li <wl@example.org>\n",
            [("Anna Berg", ""), ("Wei Li", "")],
        ),
        ("name,number\nGroup A,\nBerg,7001\n", [("Berg", "7001")]),
        ("Student,ID,SIS Login ID\n    Mögliche Punkte,,\nBerg,1,A\n", [("Berg", "1")]),
        ("学号,姓名\n7001,李小龙\n", [("李小龙", "7001")]),
        ("Student,Name\n7001,Anna Berg\n", [("Anna Berg", "")]),
        ("Berg, Anna\nLast, Peter\n", [("Berg, Anna", ""), ("Last, Peter", "")]),
        ("Last,First\nBerg,Anna\n", [("Berg, Anna", "")]),
        ("Student,ID,SIS Login ID\nBerg,101.0,aberg\n", [("Berg", "101")]),
        ("sep=;\nname;number\nBerg;-\nLi;-\n", [("Berg", ""), ("Li", "")]),
        ("Name,Number,Group\nBerg,1,a\nBerg,1,b\nBerg,2,a\n", [("Berg", "1"), ("Berg", "2")]),
    ],
)
def test_platform_exports_and_name_lists_are_parsed(tmp_path, text, students):
    (tmp_path / "class.csv").write_text(text, encoding="utf-8")
    assert [(entry.name, entry.number) for entry in read_roster(tmp_path / "class.csv")] == students


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"PK\x03\x04\0\0", "Save it as 'CSV UTF-8'"),
        (b"", "no student"),
        (b"Name,Number\n", "no student"),
        (b"Isim;Kod\nBerg;1\n", "no 'name' column"),
        (b"Berg,0042\n", "no 'name' column"),
        (b"name,number\nBerg, Anna,7001\n", "Line 2 .* has 3 cells"),
        (b"name,number,section\nLi,7002,A\nBerg, Anna,7001\n", "Line 3 .* number 'Anna'"),
        (b'name,number\n"Berg,7001\nLi,7002\n', "Line 2 .* spans several lines"),
        (b"name,number\nBerg,7001\nLi,7001\n", "Lines 2 and 3 .* same number"),
        (b"name,number\nBerg,1.23E+11\n", "rounded"),
        (b"Isim,ID\nAnna Berg,1\n", "If 'Isim' contains the names"),
        ("name\nSøren Berg\n".encode("cp1252"), "Save it as 'CSV UTF-8'"),
        ("name\nИван Петров\n".encode("cp1251"), "Save it as 'CSV UTF-8'"),
        *(("Anna Berg\n".encode(name), "Save it as 'CSV UTF-8'") for name in ("utf-16", "utf-16-le", "utf-32-be")),
        pytest.param(b"name\n" + b"A\n" * 20_001, "limit of 20,000", id="too many students"),
        (None, "cannot be read"),
    ],
)
def test_unusable_roster_is_rejected(tmp_path, content, message):
    if content is not None:
        (tmp_path / "class.csv").write_bytes(content)
    with pytest.raises(ArgumentError, match=message):
        read_roster(tmp_path / "class.csv")


def test_summary_names_columns_and_skipped_lines(tmp_path):
    (tmp_path / "class.csv").write_bytes("Name;Vorname;E-Mail\nDvořák;Jan;jd@example.org\nGesamt\n".encode())
    columns, skipped = load_roster(tmp_path / "class.csv").summary
    assert "1 student " in columns
    assert "name from 'Name' and 'Vorname', email address from 'E-Mail'" in columns
    assert "line 3" in skipped


def test_folder_names_are_portable_and_unique():
    names = [
        "Anna Berg",
        "ANNA BERG",
        "../../etc",
        "CON",
        "a/b: c?",
        "...",
        "  ",
        "x" * 300,
        "x" * 300,
        "Nul.txt",
        "李小龙.",
    ]
    folders = make_folder_names([Entry(name, "", {}) for name in names])
    assert folders[:5] == ["Anna Berg", "ANNA BERG (2)", "_.._etc", "_CON", "a_b_ c_"]
    assert len({folder.casefold() for folder in folders}) == len(names)
    for folder in folders:
        assert folder == folder.strip(" .")
        assert len(folder.encode()) < 255
        assert not re.search(r'[<>:"/\\|?*]', folder)


@pytest.mark.parametrize("header", ["Canvas ID", "canvas_user_id"])
def test_canvas_id_column_keeps_the_seeds_of_earlier_handouts(tmp_path, header):
    rows = "Anna Berg,101,7001,\nEva Novak,102,,eva@example.org\nJohn Smith,103,,\n"
    (tmp_path / "class.csv").write_text(f"name,{header},number,email\n{rows}")
    entries = read_roster(tmp_path / "class.csv")
    assert [entry.seed for entry in entries] == ["7001", "eva@example.org", "John Smith"]
    assert [entry.ids["canvas"] for entry in entries] == ["101", "102", "103"]


@pytest.mark.parametrize("has_addresses", [True, pytest.param(False, marks=SLOW)])
@pytest.mark.parametrize(
    ("header", "word", "group"),
    [
        ("Identifier;Full name;Email address;Group;Maximum Grade", "Participant ", "Group 1"),
        pytest.param("ID;Vollständiger Name;E-Mail-Adresse;Gruppe;Bestwertung", "Teilnehmer/in", "7", marks=SLOW),
        pytest.param("Identifiant;Nom complet;Courriel;Groupe;Note maximale", "Participant ", "Équipe 1", marks=SLOW),
        ("Идентификатор;Полное имя;Адрес;Группа;Максимальная оценка", "Участник ", "Группа 1"),
    ],
)
def test_order_of_a_worksheets_columns_does_not_matter(tmp_path, header, word, group, has_addresses):
    names = ["Anna Berg", "Иван Петров", "李小龙"]
    addresses = [f"s{k}@example.org" * has_addresses for k in range(3)]
    table = [header.split(";"), *([f"{word}7{k}", names[k], addresses[k], group, "3,00"] for k in range(3))]
    for order in permutations(range(5)):
        (tmp_path / "class.csv").write_text("\n".join(";".join(row[k] for k in order) for row in table), "utf-8")
        entries = read_roster(tmp_path / "class.csv")
        expected = [(names[k], f"7{k}", addresses[k] or names[k]) for k in range(3)]
        assert [(entry.name, entry.participant, entry.seed) for entry in entries] == expected
        assert find_maximum_grade([entry.row for entry in entries]) == 3


def test_reordered_worksheet_whose_names_are_ambiguous_is_rejected(tmp_path):
    table = [["Идентификатор", "Полное имя", "Ответ"], ["Участник 71", "Иван Петров", "См. файл"]]
    (tmp_path / "class.csv").write_text("\n".join(map(";".join, table)), "utf-8")
    assert [entry.seed for entry in read_roster(tmp_path / "class.csv")] == ["Иван Петров"]
    (tmp_path / "class.csv").write_text("\n".join(";".join(reversed(row)) for row in table), "utf-8")
    with pytest.raises(ArgumentError, match="'Ответ' or 'Полное имя'"):
        read_roster(tmp_path / "class.csv")


@pytest.mark.parametrize("text", ["name,number\nAnna,СТ1\nEva,СТ2\n", "name,team\nAnna,Équipe 1\nEva,Équipe 1\n"])
def test_student_numbers_and_groups_are_not_participant_numbers(tmp_path, text):
    (tmp_path / "class.csv").write_text(text, "utf-8")
    assert [entry.participant for entry in read_roster(tmp_path / "class.csv")] == ["", ""]
