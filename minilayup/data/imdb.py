"""The loader for IMDb, the Large Movie Review Dataset (Maas et al. 2011, aclanthology.org/P11-1015)."""

import re
import tarfile
import zlib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import torch
from torch import Tensor
lazy from torchvision.datasets.utils import download_url

from ..errors import DataError
from .datasets import data_folder

# The address and checksum are those that torchtext uses.
URL = "https://ai.stanford.edu/~amaas/data/sentiment/aclImdb_v1.tar.gz"
MD5 = "7c2ac02c03563afcf9b574c7e56c153a"
ARCHIVE = "aclImdb_v1.tar.gz"
FOLDER = "aclImdb"

VOCABULARY = 20_000  # Including PADDING and UNKNOWN.
LENGTH = 256  # Tokens per review.
PADDING = 0
UNKNOWN = 1

LABELS = ("neg", "pos")
REVIEW = re.compile(rf"(?:^|/){FOLDER}/(train|test)/(neg|pos)/(\d+_\d+)\.txt$")
WORD = re.compile(r"\w+(?:'\w+)*")

Reviews = tuple[Tensor, Tensor]


def load_imdb(folder: str | Path | None = None, download: bool = False) -> tuple[Reviews, Reviews]:
    """Load the 25,000 training and 25,000 test reviews from ``aclImdb_v1.tar.gz`` or its extracted folder ``aclImdb``.

    A review is cut to its first `LENGTH` words, in lower case, and padded at the end. The vocabulary has the most
    frequent words of the training set.

    Args:
        folder: Dataset folder. See `data_folder` for the default.
        download: Whether to download the archive (84 MB) if it is missing.

    Returns:
        The training and test sets, each as tokens (int32 [N, LENGTH]) and labels (int64 [N], 1 for positive).

    Raises:
        DataError: If the dataset is unavailable, incomplete or corrupt.
    """
    root = data_folder(folder)
    source = root / FOLDER if (root / FOLDER).is_dir() else root / ARCHIVE
    if not source.exists():
        if not download:
            raise DataError(f"IMDb is not in {root}. Pass download=True, or copy {ARCHIVE} there from {URL}.")
        _download(root)

    words: dict[str, dict[tuple[int, str], list[str]]] = {"train": {}, "test": {}}
    for (split, label, name), text in _read_reviews(source):
        words[split][LABELS.index(label), name] = WORD.findall(text.replace("<br />", " ").lower())[:LENGTH]
    for split, reviews in words.items():
        if missing := set(LABELS) - {LABELS[label] for label, _ in reviews}:
            raise DataError(f"{source} has no reviews in {split}/{min(missing)}. Delete it and download it again.")

    counts = Counter(word for review in words["train"].values() for word in review)
    frequent = sorted(counts, key=lambda word: (-counts[word], word))[: VOCABULARY - 2]
    tokens = {word: index for index, word in enumerate(frequent, start=2)}
    return _encode(words["train"], tokens), _encode(words["test"], tokens)


def _download(root: Path) -> None:
    partial = root / f"{ARCHIVE}.part"  # An interrupted download must not pass for the archive.
    try:
        download_url(URL, root, partial.name, MD5)
        partial.replace(root / ARCHIVE)
    except (OSError, RuntimeError) as error:
        raise DataError(
            f"Cannot download {URL}. Check the network connection and try again, or copy the file to {root}. "
            f"({type(error).__name__}: {error})"
        ) from error


def _read_reviews(source: Path) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield ``(split, label, name)`` and the text of each labeled review. An archive is read without extracting it."""
    name = source.name
    try:
        if source.is_dir():
            for path in source.glob("*/*/*.txt"):
                if match := REVIEW.search(name := path.as_posix()):
                    yield match.groups(), path.read_text(encoding="utf-8-sig")
            return
        with tarfile.open(source) as archive:
            for member in archive:
                if member.isfile() and (match := REVIEW.search(name := member.name)):
                    file = archive.extractfile(member)
                    assert file is not None
                    yield match.groups(), file.read().decode("utf-8-sig")
    except (OSError, EOFError, UnicodeDecodeError, tarfile.TarError, zlib.error) as error:
        raise DataError(
            f"{source} cannot be read at {name} ({type(error).__name__}: {error}). Delete it and download it again."
        ) from error


def _encode(reviews: dict[tuple[int, str], list[str]], tokens: dict[str, int]) -> Reviews:
    """Convert reviews to tensors, in an order that does not depend on the file system."""
    keys = sorted(reviews)
    rows = [[tokens.get(word, UNKNOWN) for word in reviews[key]] for key in keys]
    padded = [row + [PADDING] * (LENGTH - len(row)) for row in rows]
    return torch.tensor(padded, dtype=torch.int32), torch.tensor([label for label, _ in keys])
