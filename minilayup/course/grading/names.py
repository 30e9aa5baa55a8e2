"""Comparison of personal names across word orders, spellings and the learning platforms' conventions."""

import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable
from functools import lru_cache
from statistics import multimode

from .text import drop_repeats

MAX_WORDS = 16  # Only this many words of a name are compared.
MAX_SUGGESTIONS = 5
MAX_WORD_FREQUENCY = 50  # A word that more students share suggests none of them.

ACCENTS = re.compile("[\u0300-\u036f]")
APOSTROPHES = re.compile("['’ʼ`]")
# Letters that Unicode does not decompose into a base letter and an accent.
BASE_LETTERS = str.maketrans({"ł": "l", "ø": "o", "đ": "d", "ð": "d", "ı": "i", "æ": "ae", "œ": "oe", "þ": "th"})
DIGRAPHS = str.maketrans({"ä": "ae", "ö": "oe", "ü": "ue", "ø": "oe", "å": "aa"})

Words = tuple[str, ...]


@lru_cache(maxsize=1 << 16)
def split_words(text: str) -> Words:
    """Split a text into lowercase words in a normalized Unicode form."""
    text = APOSTROPHES.sub("", unicodedata.normalize("NFKC", text).casefold())
    # Unlike \w, this keeps the vowel signs of scripts such as Devanagari.
    kept = (character if unicodedata.category(character)[0] in "LNM" else " " for character in text)
    return tuple("".join(kept).split())


def strip_accents(text: str) -> str:
    """Replace the accented letters of a lowercase text with their base letters."""
    return text if text.isascii() else ACCENTS.sub("", unicodedata.normalize("NFKD", text.translate(BASE_LETTERS)))


def split_plain_words(text: str) -> Words:
    """Split a text into lowercase words without accents."""
    return tuple(map(strip_accents, split_words(text)))


def has_common_word(name: str, other: str) -> bool:
    """Return whether two names share a word, as they usually do before and after a change of name."""
    return not set(split_plain_words(name)).isdisjoint(split_plain_words(other))


class NameIndex[T]:
    """An index from names to students.

    Two names are equal if their words are in the same cyclic order, so "van der Meer, Jan" equals "Jan van der Meer",
    but "Ana García López" differs from "Ana López García". A single word also equals the concatenation of such an
    order, because Canvas writes "vandermeerjan".
    """

    def __init__(self) -> None:
        # The values are dicts rather than sets, which keeps the students in a reproducible order.
        self._exact: defaultdict[tuple[str, str], dict[T, None]] = defaultdict(dict)
        self._plain: defaultdict[tuple[str, str], dict[T, None]] = defaultdict(dict)
        self._by_word: defaultdict[str, dict[T, None]] = defaultdict(dict)

    def add(self, name: str, student: T) -> None:
        """Register one of a student's names."""
        words = split_words(name)[:MAX_WORDS]
        for key in _make_keys(words, is_query=False):
            self._exact[key][student] = None
        for spelling in _list_plain_spellings(words):
            for key in _make_keys(spelling, is_query=False):
                self._plain[key][student] = None
            for word in spelling:
                self._by_word[word][student] = None

    def find(self, name: str, is_exact: bool = True) -> list[T]:
        """Return all students who have or had this name.

        Args:
            name: The name to look up.
            is_exact: Whether the name's accents are reliable. If so, other spellings count only if none is identical.
        """
        words = split_words(name)[:MAX_WORDS]
        if is_exact and (students := _look_up(self._exact, [words])):
            return students
        return _look_up(self._plain, _list_plain_spellings(words))

    def find_partial(self, name: str) -> list[T]:
        """Return the students whose names contain every word of this one, disregarding initials."""
        groups = [self._by_word.get(word, {}) for word in split_plain_words(name) if len(word) > 1]
        return [student for student in min(groups, key=len, default={}) if all(student in group for group in groups)]

    def suggest(self, name: str, excluded: T | None = None) -> list[T]:
        """Return the students whose names share the most words with this one, except ``excluded``."""
        words = split_plain_words(name)[:MAX_WORDS]
        if len(words) == 1:  # Possibly a concatenation.
            cuts = range(3, len(words[0]) - 1)
            words += (*(words[0][:cut] for cut in cuts), *(words[0][-cut:] for cut in cuts))
        groups = [self._by_word.get(word, {}) for word in dict.fromkeys(words)]
        rare = [group for group in groups if len(group) <= MAX_WORD_FREQUENCY]
        return multimode(student for group in rare for student in group if student is not excluded)[:MAX_SUGGESTIONS]


def _list_plain_spellings(words: Words) -> list[Words]:
    """Return the spellings without accents, such as "muller" and "mueller" for "müller"."""
    spellings = (words, [word.translate(DIGRAPHS) for word in words])
    return drop_repeats(tuple(map(strip_accents, spelling)) for spelling in spellings)


def _make_keys(words: Words, is_query: bool) -> list[tuple[str, str]]:
    """Return the keys under which a name is stored or looked up."""
    if not words:
        return []
    orders = [words[start:] + words[:start] for start in range(len(words))]
    # The roles are swapped in a query, so that concatenations meet single words but never each other.
    single, joined = ("joined", "single") if is_query else ("single", "joined")
    if len(words) == 1:
        return [("words", words[0]), (single, words[0])]
    return [("words", " ".join(min(orders))), *((joined, "".join(order)) for order in orders)]


def _look_up[T](index: dict[tuple[str, str], dict[T, None]], spellings: Iterable[Words]) -> list[T]:
    keys = (key for words in spellings for key in _make_keys(words, is_query=True))
    return drop_repeats(student for key in keys for student in index.get(key, ()))
