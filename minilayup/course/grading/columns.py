"""Recognition of a roster's columns, by their headers in several languages and by their content."""

import re
from collections.abc import Callable, Sequence
from itertools import chain

from ...errors import ArgumentError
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
# What a worksheet has besides names: an empty cell, a login, an address, a long ID, a date or a grade.
NOT_A_NAME = re.compile(r"^[!-~]*$|@|\d{4}|\d[.,:]\d")


def normalize_header(header: str) -> str:
    """Reduce a header to the form used in `HEADERS`."""
    return "".join(split_plain_words(header))


def score_header(rows: Sequence[Row]) -> int:
    """Return the number of columns recognized in the first row, given the next one."""
    known = [header for header in map(normalize_header, rows[0].cells) if header in ROLES]
    score = 0 if known in (["first"], ["last"]) else len(known)  # "Last, Peter" is a name.
    pairs = zip(rows[0].cells, rows[1].cells) if len(rows) > 1 and len(rows[1].cells) > 1 else ()
    is_worksheet = any(top.strip() and not parse_participant(top) and parse_participant(cell) for top, cell in pairs)
    return score + is_worksheet


def parse_participant(cell: str) -> str:
    """Return the number in a Moodle identifier such as "Participant 71" or "Teilnehmer/in71", or "" for other text."""
    match = PARTICIPANT.fullmatch(cell.strip())
    return match["number"] if match and (PARTICIPANT_WORD.match(match["word"]) or not match["word"].isascii()) else ""


def find_participant_column(header: Sequence[str], rows: Sequence[Sequence[str]]) -> int | None:
    """Return the index of the column with Moodle's identifiers, or None if the table is not a Moodle worksheet."""
    headers = [normalize_header(cell) for cell in header]
    # A student number or a login can have the same form. So can a group's name, but students share that.
    counts = {
        index: len({parse_participant(row[index]) for row in rows} - {""})
        for index, name in enumerate(headers)
        if index == 0 or name in ("identifier", "id") or name not in ROLES
    }
    best = max(counts, key=lambda index: (counts[index], headers[index] in ROLES))
    return best if len(header) > 1 and 2 * counts[best] > len(set(map(tuple, rows))) else None


def find_columns(header: Sequence[str], rows: Sequence[Sequence[str]], participant: int | None) -> dict[str, list[int]]:
    """Map each role to the indices of the columns that have it, in order of precedence.

    In addition to the roles in `HEADERS`, "participant" is Moodle's ID, and "gradebook" is the ID in Canvas's export.

    Args:
        header: The table's header.
        rows: Its other rows, each as long as the header.
        participant: The result of `find_participant_column`.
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
    elif participant is not None:
        columns["participant"] = [participant]
        indices.pop(headers[participant])

    for name, role in ROLES.items():
        if name in indices:
            columns.setdefault(role, []).append(indices[name])

    if "participant" in columns:
        for index in list_unknown_columns(header, columns):  # Elsewhere, an address could be an advisor's.
            if _has_mostly(rows, index, EMAIL.fullmatch):
                columns.setdefault("email", [index])
        if not has_names(columns):
            unknown = [index for index in list_unknown_columns(header, columns) if headers[index] != "status"]
            columns |= _find_name_column(header, rows, unknown, columns["participant"][0])
    return columns


def _find_name_column(
    header: Sequence[str], rows: Sequence[Sequence[str]], indices: Sequence[int], participant: int
) -> dict[str, list[int]]:
    """Find a worksheet's names in any language, as the text that varies most. An anonymous worksheet has none.

    Raises:
        ArgumentError: If several columns qualify, and the worksheet is not in Moodle's own order.
    """
    counts = {index: len({row[index] for row in rows if not NOT_A_NAME.search(row[index])}) for index in indices}
    most = max(counts.values(), default=0)
    best = [index for index in indices if counts[index] == most and 2 * most >= len(rows)]
    if len(best) > 1 and (participant, best[0]) != (0, 1):
        raise ArgumentError(
            f"The worksheet's names may be in the column {header[best[0]]!r} or {header[best[1]]!r}. "
            "Change the header of the right one to 'Full name'."
        )
    return {"name": best[:1]} if best else {}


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

    Moodle translates the header. In any language, it is the largest number with two decimals that every row has. A
    spreadsheet may have dropped the decimals.
    """
    numbers = {}
    grades = []
    for header, text in rows[0].items():
        if normalize_header(header) in ROLES:
            continue
        if re.fullmatch(r"\d{1,4}([.,]\d+)?", text.strip()) and all(row[header] == text for row in rows):
            numbers[normalize_header(header)] = float(text.replace(",", "."))
            if re.search(r"[.,]\d\d", text):
                grades.append(numbers[normalize_header(header)])
    is_english = "grade" in map(normalize_header, rows[0])
    return numbers.get("maximumgrade") if is_english else max(grades or numbers.values(), default=None)
