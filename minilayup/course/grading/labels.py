"""Interpretation of a submitted file's or folder's name: who wrote it, and which learning platform named it."""

import re
from dataclasses import dataclass

from ..lesson import LESSONS
from .names import split_plain_words, split_words

CANVAS = "canvas"
MOODLE = "moodle"

LESSON_PATTERN = "|".join(f"{number}_{name}".replace("_", "[_ -]") for number, name in LESSONS.items())
LESSON_NAME = re.compile(rf"(?<!\d)(?:{LESSON_PATTERN})(?![^\W\d_])", re.IGNORECASE)

# From lib/content_zipper.rb in Canvas: NAME_[LATE_]USER_ATTACHMENT_FILE, or NAME_[LATE_]USER_link.html for a URL and
# _text.html for a text entry. The lookaheads exclude "anna_2026_10_12.ipynb" and "anna_7001_10_gpu_lab.ipynb".
CANVAS_NAME = re.compile(
    rf"(?P<name>[^\s.,]*?)_(?:late_)?(?!20\d\d_1?\d_(?!{LESSON_PATTERN})\d\d?(?!\d))(?P<id>[1-9]\d{{0,19}})_"
    rf"(?:(?!{LESSON_PATTERN})(?P<version>[1-9]\d{{0,19}})_(?P<file>.+)|(?P<page>(?:link|text)\.html))",
    re.IGNORECASE | re.DOTALL,
)
# From mod/assign/classes/downloader.php in Moodle: NAME_PARTICIPANT_assignsubmission_PLUGIN[_FILE].
MOODLE_NAME = re.compile(r"(?P<name>.*?)_(?P<id>\d{1,20})_assignsubmission_[a-z]+_?(?P<file>.*)", re.DOTALL)
# For a group assignment, Moodle writes the group's name and ID instead.
GROUP_NAME = re.compile(r"(group|gruppe|groupe|grupo|gruppo|groep|team)\b", re.IGNORECASE)

EXTENSIONS = re.compile(r"(\.ipynb|\.tar)?\.\w{1,5}$", re.IGNORECASE)
COPY_PREFIX = re.compile(r"^(copy of|kopie von|copi[ae] d[ei]) ", re.IGNORECASE)  # Added by Colab.
GENERIC_WORD = re.compile(
    r"(submissions?|downloads?|uploads?|received|attachments?|archive|abgaben?|late|e?mail|inbox|week|woche|lesson"
    r"|assignment|homework|hw|exercises?|lab|section|tutorial|handout|notebooks?|solutions?|answers?|minilayup"
    r"|project|mylayup|final|draft|copy|of|old|new|backup|version|v|untitled|checkpoint|ipynb|checkpoints)\d*"
)
NUMBERED_SUBMISSION = re.compile(r"submission[_ -]?\d+", re.IGNORECASE)  # Another platform's ID for one student's work.


@dataclass(frozen=True)
class Label:
    """The author information parsed from a file or folder name.

    Attributes:
        name: The author's name, login or number as written, or "" if there is none.
        platform: "canvas", "moodle" or "".
        number: The platform's ID for the author, or "".
        file: The file's name before the platform added its prefix.
        version: Canvas's ID for the file, which increases with each upload.
    """

    name: str
    platform: str = ""
    number: str = ""
    file: str = ""
    version: int = 0


def parse_label(name: str, is_folder: bool, is_in_canvas_download: bool = False) -> Label:
    """Interpret the name of a file or folder.

    Args:
        name: The name, without its parent folders.
        is_folder: Whether it names a folder.
        is_in_canvas_download: Whether to accept Canvas names that contain underscores. Elsewhere, such a file name is
            more likely to end in a date.
    """
    if match := MOODLE_NAME.fullmatch(name):
        if GROUP_NAME.match(match["name"]):
            return Label(f"{match['name']} {match['id']}", file=match["file"] or name)
        return Label(match["name"], MOODLE, match["id"], match["file"] or name)

    if not is_folder and (match := CANVAS_NAME.fullmatch(name)):
        author = match["name"]
        is_plausible = not LESSON_NAME.search(author) and not GENERIC_WORD.fullmatch(author.lower())
        if is_plausible and ("_" not in author or is_in_canvas_download):
            return Label(author, CANVAS, match["id"], match["file"] or match["page"], int(match["version"] or 0))

    return parse_plain_label(name, is_folder)


def parse_plain_label(name: str, is_folder: bool) -> Label:
    """Interpret a name that a person chose."""
    stem = name if is_folder else COPY_PREFIX.sub("", EXTENSIONS.sub("", name))
    if LESSON_NAME.search(stem):
        stem = LESSON_NAME.sub(" ", stem).strip(" _-.")
        stem = "" if re.fullmatch(r"\d\d?", stem) else stem  # The number of a repeated download.
    return Label(stem, file=name)


def format_label(name: str, platform: str, number: str) -> str:
    """Return the text that stands for an author. For Moodle, it is the folder name that a feedback upload needs."""
    return {CANVAS: f"{name}_{number}", MOODLE: f"{name}_{number}_assignsubmission_file_"}.get(platform, name)


def is_generic(name: str) -> bool:
    """Return whether a name, such as "week 4" or "final (1)", says nothing about its author."""
    words = split_plain_words(name)
    if NUMBERED_SUBMISSION.fullmatch(name):
        return False
    rest = [word for word in words if word.isdigit() or not _is_generic_word(word)]
    if len(rest) < len(words):  # As in "section B" or "submissions 2026".
        return all(word.isdigit() or (len(word) == 1 and word.isascii()) for word in rest)
    return not name.strip() or bool(re.fullmatch(r"\(\d+\)", name.strip()))


def strip_generic_words(name: str, is_file: bool) -> str:
    """Reduce a name such as "hw4_anna_berg_final" to the words that may identify its author."""
    if is_file:  # A browser numbers repeated downloads, whereas a numbered folder may belong to a namesake.
        name = re.sub(r"\s*(\(\d\)|-\d)$", "", name)
    words = split_words(name)
    kept = [word for word in words if not _is_generic_word(word)]
    if NUMBERED_SUBMISSION.fullmatch(name) or len(kept) == len(words):
        return name
    return " ".join(word for word in kept if not re.fullmatch(r"\d\d?", word))  # As in "week 4".


def is_full_name(name: str) -> bool:
    """Return whether a name has the form of a person's first and last name."""
    return sum(word.isalpha() and len(word) > 1 and not _is_generic_word(word) for word in split_words(name)) > 1


def _is_generic_word(word: str) -> bool:
    return bool(GENERIC_WORD.fullmatch(word)) or word in LESSONS or word in LESSONS.values()
