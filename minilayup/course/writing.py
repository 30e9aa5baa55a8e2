"""Writing of notebooks, handouts and web pages into a folder that the user chose."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ..errors import ArgumentError


@contextmanager
def explain_write_errors(folder: Path) -> Iterator[None]:
    """Turn an `OSError` in the block into an `ArgumentError` that asks for another folder."""
    try:
        yield
    except OSError as error:
        raise ArgumentError(
            f"folder={str(folder)!r} cannot be written to ({error.strerror}). Choose another folder."
        ) from None


def write_file(path: Path, content: bytes) -> None:
    """Write a file, creating its parent folders if necessary."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
