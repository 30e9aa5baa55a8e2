"""The file a run is saved in: written whole or not at all, checked when read, and never executed.

A file is what ``torch.save`` makes of the state and the number of its format: a zip, which has a checksum for each
record.  In format 1 a head of 60 bytes stands before it.
"""

from __future__ import annotations

import errno
import io
import os
import random
import re
import secrets
import zipfile
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import torch
from torch import Tensor, nn

from ...errors import ArgumentError, DataError

__all__ = ["FORMAT", "random_state", "read", "set_random_state", "write"]

FORMAT = 2
FIRST, HEAD = b"minilayup-run\r\n\x1a", 60  # how a file of format 1 begins, and where its zip does
DEPTH = 100  # levels of a state; one that holds itself is refused here
FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


def write(path: str | Path, state: Any) -> None:
    """Write a state to a file, in the place of what is there.

    Whatever happens on the way, there is either the old file or the new one, whole and on the disk.  Several writers of
    one path do not disturb each other: the last one to end wins.  Takes memory of the file's size.

    Args:
        state: nested dicts (keys: strings and whole numbers), lists and tuples of tensors, numbers, strings, bools and
            None.  Tensors come back on the CPU, contiguous, each with a storage of its own and without a gradient.

    Raises:
        ArgumentError: for anything else in the state, with its place there.
        DataError: if the file cannot be written, with the reason and, on a full disk, the bytes that were needed.
    """
    path = Path(os.path.realpath(_path(path)))  # the file behind a link is replaced, not the link
    _refuse_special(path)
    if not os.path.isdir(path.parent):
        raise DataError(f"{path} could not be written: the folder {path.parent} is missing. Make it first.")
    payload = io.BytesIO()
    torch.save({"format": FORMAT, "state": _plain(state, "state")}, payload)
    body = payload.getbuffer()
    part = path.with_name(f".{path.name}.{secrets.token_hex(8)}.part")
    try:
        _remove_left_over(path)  # now: a disk may be full of them
        with _locked(part) as file:
            file.write(body)
            file.flush()
            os.fsync(file.fileno())
            if not _lock(file, wait=True):  # on Windows, which has no such locks, and renames no file that is open
                file.close()
            os.replace(part, path)
    except OSError as error:
        before = "What was there before is untouched." if os.path.exists(path) else "Nothing was left there."
        room = f": there is no room for the {len(body):,} bytes it needs" if error.errno in FULL else ""
        raise DataError(
            f"{path} could not be written{room} ({error.strerror or error}). {before} Save elsewhere, or try again."
        ) from error
    finally:
        with suppress(OSError):
            part.unlink(missing_ok=True)
    with suppress(OSError):  # some file systems cannot; the file is whole in any case
        folder = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)


def read(path: str | Path) -> Any:
    """The state that `write` put into a file.  Nothing in the file is executed.

    Raises: `DataError` for a file that is missing, cut off, damaged, of a newer format, or not one of ours.
    """
    path = _path(path)
    _refuse_special(path)
    again = "Copy it again from where it was made, or resume from another save."
    try:
        with open(path, "rb") as file:
            content = memoryview(file.read())
    except OSError as error:
        raise DataError(f"{path} cannot be read ({error.strerror or error}). Check the path.") from error
    if not content:
        raise DataError(f"{path} is empty. {again}")
    first = bytes(content[: len(FIRST)]) == FIRST
    body = content[HEAD:] if first else content
    if bytes(body[:2]) != b"PK":  # as every zip begins
        raise DataError(f"{path} is not a saved run, or its beginning is damaged. {again}")
    try:
        with zipfile.ZipFile(io.BytesIO(body)) as records:
            whole = records.testzip() is None
    except Exception:  # zipfile and zlib each have their own ways to stumble over bad bytes
        whole = False
    if not whole:
        raise DataError(f"{path} is cut off or damaged: its bytes do not add up to their checksums. {again}")
    try:
        loaded = torch.load(io.BytesIO(body), map_location="cpu", weights_only=True)
        version, state = (1, loaded) if first else (loaded["format"], loaded["state"])
        if version <= FORMAT:
            return _plain(state, "state")
    except Exception as error:  # the checksums are right, so somebody made it like this; what torch raises then varies
        reason = str(error).split("\n")[0]
        raise DataError(f"{path} holds what no saved run does, and is not read ({reason}).") from error
    raise DataError(
        f"{path} was made by a newer version of minilayup: its format is {version}, this version reads up to {FORMAT}. "
        "Resume with the version that made it, or a newer one."
    )


def random_state(source: random.Random | torch.Generator) -> Any:
    """Where a random stream stands, as a state that `write` takes."""
    if isinstance(source, torch.Generator):
        return source.get_state()
    version, words, gauss = source.getstate()
    return {"version": version, "words": torch.tensor(words, dtype=torch.int64), "gauss": gauss}


def set_random_state(source: random.Random | torch.Generator, saved: Any) -> None:
    """Let a random stream go on from where `random_state` found it.

    Raises: `DataError` for what is no such state, or one of another kind of stream.
    """
    try:
        if isinstance(source, torch.Generator):
            source.set_state(saved)
        else:
            source.setstate((saved["version"], tuple(saved["words"].tolist()), saved["gauss"]))
    except Exception as error:  # which one depends on what is there instead
        raise DataError(f"the saved state of a random stream does not fit a {type(source).__name__}") from error


def _path(path: str | Path) -> Path:
    if not isinstance(path, (str, Path)) or "\0" in str(path):
        raise ArgumentError(f"path={path!r} is not allowed: give the path of a file, such as 'run.save'")
    return Path(path).expanduser()


def _refuse_special(path: Path) -> None:
    """Refuse folders, and pipes and devices, which a read may wait for and a write would replace."""
    if os.path.exists(path) and not os.path.isfile(path):
        what = "a folder" if os.path.isdir(path) else "a device or a pipe"
        raise DataError(f"{path} is {what}, not a file. Give the path of a file, such as 'run.save'.")


def _plain(value: Any, place: str, depth: int = 0) -> Any:
    """A copy of a state in which each tensor has a storage of just its size (large ones are not copied for nothing).

    Raises: `ArgumentError` with the place of what does not belong into a state.
    """
    kind = type(value)  # subclasses (a Counter, a named tuple, np.float64) would not come back as what they were
    if value is None or kind in (bool, int, float, str):
        return value
    if depth == DEPTH:
        raise ArgumentError(f"{place} is more than {DEPTH} levels deep: does it hold itself?")
    if kind in (list, tuple):
        return kind([_plain(item, f"{place}[{k}]", depth + 1) for k, item in enumerate(value)])
    if kind is dict:
        for key in value:
            if type(key) not in (str, int):
                raise ArgumentError(f"{place} has the key {key!r}: only strings and whole numbers can be saved")
        return {key: _plain(item, f"{place}[{key!r}]", depth + 1) for key, item in value.items()}
    if kind not in (Tensor, nn.Parameter):
        raise ArgumentError(f"{place} is a {kind.__name__}, which cannot be saved: use plain values and tensors")
    if value.layout != torch.strided or value.is_meta or value.is_quantized:
        raise ArgumentError(f"{place} is a sparse, quantized or meta tensor, which cannot be saved: use a plain one")
    tensor = value.detach().cpu().resolve_conj().resolve_neg().contiguous()
    return tensor if tensor.nbytes == tensor.untyped_storage().nbytes() else tensor.clone()


def _locked(part: Path) -> BinaryIO:
    """A new file, locked for as long as it is open: a sign that its writer lives."""
    while True:
        file = open(part, "xb")
        _lock(file, wait=True)
        if part.exists():
            return file
        file.close()  # another writer took it for a left-over before it was locked


def _lock(file: BinaryIO, wait: bool) -> bool:
    """Whether the file is locked now; False where there are no locks."""
    try:
        import fcntl  # Linux and macOS have it

        fcntl.flock(file, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (ImportError, OSError):
        return False
    return True


def _remove_left_over(path: Path) -> None:
    """Remove what killed writers of this path have left; without locks it could be a living one's, and stays."""
    pattern = re.compile(rf"\.{re.escape(path.name)}\.[0-9a-f]{{16}}\.part")
    with suppress(OSError):
        for name in filter(pattern.fullmatch, os.listdir(path.parent)):
            with suppress(OSError), open(path.with_name(name), "r+b") as file:
                if _lock(file, wait=False):
                    path.with_name(name).unlink(missing_ok=True)
