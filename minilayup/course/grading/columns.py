"""Recognition of a roster's columns, by their headers in several languages and by their content."""

import re
from collections.abc import Callable, Sequence
from itertools import chain

from .names import split_plain_words
from .text import Row

# role: headers in order of precedence, in lowercase and without accents, spaces or punctuation.
HEADERS = {
    "name": """
        fullname studentname name student displayname sortablename vollstandigername nomcomplet nombrecompleto
        nomecompleto volledigenaam imieinazwisko nazwiskoiimie celejmeno fullstandigtnamn etudiant estudiante alumno
        studente aluno nom nombre nome naam namn navn nimi jmeno фио 姓名 氏名
    """,
    "last name": """
        lastname surname familyname nachname familienname nomdefamille apellidos apellido primerapellido cognome
        sobrenome apelido achternaam nazwisko prijmeni efternamn etternavn efternavn sukunimi last фамилия
    """,
    "second last name": "segundoapellido",
    "particle": "tussenvoegsel voorvoegsel namenszusatz",
    "first name": """
        firstname givenname givennames forename vorname prenom nombres voornaam imie krestnijmeno fornamn fornavn
        etunimi first имя
    """,
    "middle name": "middlename middlenames",
    "canvas": "canvasid canvasuserid canvasstudentid idcanvas",
    "number": """
        identifier id number studentnumber studentid idnumber matriculationnumber matrikelnummer sisuserid studentno
        matrikelnr matrnr idnummer nummer numero numeroetudiant numerodetudiant numerodidentification numerodeid
        matricule matricula matricola studentnummer nralbumu numeralbumu netudiant dni personnummer
        opiskelijanumero 学号 学籍番号
    """,
    "email": """
        email emailaddress studentemail emailadresse mail adressedecourriel courriel adresseemail direcciondecorreo
        correo correoelectronico emailadres epost epostadress sahkoposti
    """,
    "login": "sisloginid login loginid username userid netid anmeldename benutzername nomdutilisateur nombredeusuario",
}
ROLES = {header: role for role, headers in HEADERS.items() for header in headers.split()}
NAME_ROLES = ("name", "last name", "second last name", "particle", "first name", "middle name")

PARTICIPANT = re.compile(r"(?P<word>\D+)(?P<number>\d+)")
# Moodle's translations of "Participant" that could be mistaken for the start of a login.
PARTICIPANT_WORD = re.compile(r"partic|partec|teilnehm|deelnem|uczestn|delta[gk]|osallist", re.IGNORECASE)
EMAIL = re.compile(r"[^@\s]+@[^@\s]+")


def normalize_header(header: str) -> str:
    """Reduce a header to the form used in `HEADERS`."""
    return "".join(split_plain_words(header))


def score_header(rows: Sequence[Row]) -> int:
    """Return the number of columns recognized in the first row, given the next one."""
    known = [header for header in map(normalize_header, rows[0].cells) if header in ROLES]
    score = 0 if known in (["first"], ["last"]) else len(known)  # "Last, Peter" is a name.
    starts_worksheet = len(rows) > 1 and len(rows[1].cells) > 1 and parse_participant(rows[1].cells[0])
    return score + bool(starts_worksheet and not parse_participant(rows[0].cells[0]))


def parse_participant(cell: str) -> str:
    """Return the number in a Moodle identifier such as "Participant 71" or "Teilnehmer/in71", or "" for other text."""
    match = PARTICIPANT.fullmatch(cell.strip())
    return match["number"] if match and (PARTICIPANT_WORD.match(match["word"]) or not match["word"].isascii()) else ""


def find_columns(header: Sequence[str], rows: Sequence[Sequence[str]]) -> dict[str, list[int]]:
    """Map each role to the indices of the columns that have it, in order of precedence.

    In addition to the roles in `HEADERS`, "participant" is Moodle's ID, and "gradebook" is the ID in Canvas's export.

    Args:
        header: The table's header.
        rows: Its other rows, each as long as the header.
    """
    headers = [normalize_header(cell) for cell in header]
    indices = {name: headers.index(name) for name in headers}
    columns: dict[str, list[int]] = {}

    # Canvas never translates these headers. A table with only "Student", "ID" and "Section" may contain any kind of ID.
    has_sis_column = any(name.startswith("sis") and name in ROLES for name in headers)
    is_canvas = has_sis_column or any(row[0].strip() == "Points Possible" for row in rows[:3])
    if is_canvas and "id" in indices:
        columns["gradebook"] = [indices["id"]]
        columns["canvas"] = [indices.pop("id")]
    elif len(header) > 1 and _has_mostly(rows, 0, parse_participant):
        columns["participant"] = [0]
        indices.pop(headers[0])

    for name, role in ROLES.items():
        if name in indices:
            columns.setdefault(role, []).append(indices[name])

    if "participant" in columns:
        for index in list_unknown_columns(header, columns):  # Elsewhere, an address could be an advisor's.
            if _has_mostly(rows, index, EMAIL.fullmatch):
                columns.setdefault("email", [index])
        # In any language, a Moodle worksheet has the name next to the identifier, unless submissions are anonymous.
        if not has_names(columns) and 1 in list_unknown_columns(header, columns) and headers[1] != "status":
            columns["name"] = [1]
    return columns


def list_unknown_columns(header: Sequence[str], columns: dict[str, list[int]]) -> list[int]:
    """Return the indices of the columns that have no role in the result of `find_columns`."""
    return [index for index in range(len(header)) if index not in chain(*columns.values())]


def has_names(columns: dict[str, list[int]]) -> bool:
    """Return whether the result of `find_columns` has a column with the students' names or a part of them."""
    return any(role in columns for role in NAME_ROLES)


def _has_mostly(rows: Sequence[Sequence[str]], index: int, is_valid: Callable[[str], object]) -> bool:
    """Return whether more than half of a column's cells are valid."""
    return 2 * sum(bool(is_valid(row[index].strip())) for row in rows) > len(rows)


def find_maximum_grade(rows: Sequence[dict[str, str]]) -> float | None:
    """Return the maximum grade in the rows of a Moodle worksheet, or None if they do not state it.

    Moodle translates the header. In any language, it is the last column that has the same number in every row.
    """
    numbers = {}
    for header, text in rows[0].items():
        if re.fullmatch(r"\d{1,4}([.,]\d+)?", text.strip()) and all(row[header] == text for row in rows):
            numbers[normalize_header(header)] = float(text.replace(",", "."))
    is_english = "grade" in map(normalize_header, rows[0])
    return numbers.get("maximumgrade") if is_english else next(reversed(numbers.values()), None)
