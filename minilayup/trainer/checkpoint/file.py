"""Checkpoint files: atomic writes, and verified reads that never execute code.

A checkpoint is the output of `torch.save` for the state and a format version. This is a zip archive, which has a
checksum for each record. In format 1, a 60-byte header precedes the archive.
"""

import errno
import io
import os
import random
import re
import secrets
import shutil
import time
import zipfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Literal

import numpy as np
import torch
from torch import Tensor, nn

from ...errors import ArgumentError, DataError

FORMAT = 3
FORMAT_1_MAGIC = b"minilayup-run\r\n\x1a"
FORMAT_1_HEADER_BYTES = 60
ZIP_MAGIC = b"PK"
MAX_DEPTH = 100  # Limit on the nesting of a state, which catches reference cycles.
DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
ABANDONED_AFTER_SECONDS = 3600

FileVersion = tuple[int, int]


def check_writable(path: str | Path) -> Path:
    """Check that `write` can create its files, without changing an existing checkpoint, and return the absolute path.

    Raises:
        DataError: If it cannot.
    """
    destination = _resolve_destination(path)
    _remove_abandoned_files(destination)
    temporary = _name_temporary_file(destination)
    try:
        temporary.touch(exist_ok=False)
        temporary.unlink(missing_ok=True)
    except OSError as error:
        raise DataError(
            f"Cannot write the checkpoint {destination}: {error.strerror or error}. Save to another path."
        ) from error
    return _to_path(path).absolute()


def write(path: str | Path, state: Any, rename: Callable[[Path, Path], None] | None = None) -> None:
    """Write a checkpoint atomically, with the permissions of the file that it replaces.

    If the write fails or is interrupted, either the old or the new file is on disk, complete. Concurrent writes to
    one path are safe, and the last one to finish wins. The whole file is first serialized in memory.

    Args:
        path: The destination. If it is a symbolic link, its target is replaced.
        state: Nested dicts (with string or integer keys), lists and tuples of tensors, numbers, strings, booleans
            and None. Tensors are stored detached and on the CPU. A view is stored without the rest of its base
            tensor, unless that comes earlier in the state.
        rename: Function to use instead of `os.replace`, which receives the finished temporary file and the resolved
            path. Other writers of that path wait for it, if the file system has locks.

    Raises:
        ArgumentError: If the state contains any other type. The message gives its location.
        DataError: If the file cannot be written. The message gives the reason and, if the disk is full, the size.
    """
    path = _resolve_destination(path)
    buffer = io.BytesIO()
    try:
        torch.save({"format": FORMAT, "state": sanitize(state, "state", set())}, buffer)
        with create_temporary(path, template=path) as file:
            file.write(buffer.getvalue())
            temporary = finish_temporary(file)
            with _open_locked(path.with_name(f".{path.name}.lock"), "ab"):
                (rename or os.replace)(temporary, path)
    except (OSError, RuntimeError, MemoryError) as error:  # PyTorch reports failed writes as RuntimeError.
        reason = getattr(error, "strerror", None) or repr(error)
        if isinstance(error, OSError) and error.errno in DISK_FULL_ERRNOS:
            reason += f" ({buffer.tell():,} bytes needed)"
        outcome = "The existing file is unchanged." if os.path.exists(path) else "No file was created."
        raise DataError(
            f"Cannot write the checkpoint {path}: {reason}. {outcome} Save to another path, or try again."
        ) from error
    _sync_directory(path.parent)


def read(path: str | Path) -> Any:
    """Read the state that `write` stored in a checkpoint, without executing any code from the file.

    Raises:
        DataError: If the file is missing, truncated, corrupt, in a newer format, or not a minilayup checkpoint.
    """
    path = _to_path(path)
    _check_regular_file(path)
    try:
        content = path.read_bytes()
    except OSError as error:
        raise DataError(f"The checkpoint {path} cannot be read ({error.strerror or error}). Check the path.") from error

    fix = "Copy the file again from its source, or resume from another checkpoint."
    if not content:
        raise DataError(f"The checkpoint {path} is empty. {fix}")

    is_format_1 = content.startswith(FORMAT_1_MAGIC)
    archive = content[FORMAT_1_HEADER_BYTES:] if is_format_1 else content
    if not archive.startswith(ZIP_MAGIC):
        raise DataError(f"{path} is not a minilayup checkpoint, or its header is corrupt. {fix}")
    if not has_valid_checksums(io.BytesIO(archive)):
        raise DataError(f"The checkpoint {path} is truncated or corrupt: checksum verification failed. {fix}")

    try:
        loaded = dict(torch.load(io.BytesIO(archive), map_location="cpu", weights_only=True))
        if is_format_1:
            loaded = {"format": 1, "state": loaded}
        if loaded["format"] <= FORMAT:
            return sanitize(loaded["state"], "state", set())
    except Exception as error:  # The archive is intact but foreign. The exception type depends on its contents.
        reason = str(error).partition("\n")[0]
        raise DataError(
            f"{path} has contents that are not valid in a minilayup checkpoint ({reason}). "
            "Pass a file written by train(save=...) or Result.save."
        ) from error

    raise DataError(
        f"The checkpoint {path} has format {loaded['format']}, but this version of minilayup reads formats up to "
        f"{FORMAT}. Upgrade to the version that wrote it, or a newer one."
    )


def random_state(source: random.Random) -> dict[str, Any]:
    """Return the state of a Python RNG, in a form that a checkpoint can store."""
    version, words, gauss = source.getstate()
    return {"version": version, "words": torch.tensor(words, dtype=torch.int64), "gauss": gauss}


def set_random_state(source: random.Random, saved: Any) -> None:
    """Restore a Python RNG to a state that `random_state` returned.

    Raises:
        DataError: If ``saved`` is not such a state.
    """
    try:
        source.setstate((saved["version"], tuple(saved["words"].tolist()), saved["gauss"]))
    except Exception as error:  # The exception type depends on the invalid value.
        raise DataError("An RNG state in the checkpoint is not valid for a generator of type Random.") from error


def _to_path(path: str | Path) -> Path:
    """Validate a path argument and expand "~" in it."""
    if not isinstance(path, (str, Path)) or "\0" in str(path):
        raise ArgumentError(f"path={path!r} is not a valid path. Pass a checkpoint file name, such as 'run.pt'.")
    return Path(os.path.expanduser(path))  # Unlike Path.expanduser, this does not raise for an unknown user.


def _resolve_destination(path: str | Path) -> Path:
    """Follow symbolic links, and check that the result names a file in an existing folder."""
    path = Path(os.path.realpath(_to_path(path)))
    _check_regular_file(path)
    if not os.path.isdir(path.parent):
        raise DataError(f"Cannot write the checkpoint {path}: the folder {path.parent} is missing. Create it first.")
    return path


def _name_temporary_file(path: Path) -> Path:
    return path.with_name(f".{path.name}.{secrets.token_hex(8)}.part")


def _check_regular_file(path: Path) -> None:
    """Reject a folder, pipe or device. Reading a pipe or device could block, and writing would replace it."""
    if os.path.exists(path) and not os.path.isfile(path):
        file_type = "a folder" if os.path.isdir(path) else "a device or a pipe"
        raise DataError(f"{path} is {file_type}, not a file. Pass a checkpoint file name, such as 'run.pt'.")


def has_valid_checksums(archive: Path | BinaryIO) -> bool:
    """Return whether a zip archive is readable and every record matches its checksum."""
    try:
        with zipfile.ZipFile(archive) as records:
            # In a truncated file, zipfile may find an archive inside a record.
            return records.infolist()[0].header_offset == 0 and records.testzip() is None
    except Exception:  # zipfile and zlib raise many exception types for corrupt input.
        return False


def sanitize(value: Any, location: str, storages: set[object], depth: int = 0) -> Any:
    """Check the types in a nested state and return it with compact CPU tensors, copying tensors only if necessary.

    Args:
        value: The state, or a part of it.
        location: Expression for ``value`` in error messages, such as "state['memory'][0]".
        storages: The storages that the state holds in full so far, which this adds to. Their views take no space.
        depth: Nesting level of ``value``.

    Raises:
        ArgumentError: If the state contains a value that a checkpoint cannot store.
    """
    if isinstance(value, np.generic):
        value = value.item()
    # Compare exact types: subclasses such as Counter and named tuples would not survive a round trip.
    cls = type(value)
    if value is None or cls in (bool, int, float, str, torch.dtype):
        return value
    if depth == MAX_DEPTH:
        raise ArgumentError(f"Cannot save {location}: it is nested over {MAX_DEPTH} levels deep. Check for a cycle.")

    if cls in (list, tuple):
        return cls([sanitize(item, f"{location}[{k}]", storages, depth + 1) for k, item in enumerate(value)])
    if cls is dict:
        for key in value:
            if type(key) not in (str, int):
                raise ArgumentError(f"Cannot save the key {key!r} of {location}. Use string or integer keys.")
        return {key: sanitize(item, f"{location}[{key!r}]", storages, depth + 1) for key, item in value.items()}

    if cls not in (Tensor, nn.Parameter):
        raise ArgumentError(f"Cannot save {location} of type {cls.__name__}. Use tensors and plain Python values.")
    if value.layout != torch.strided or value.is_meta:
        raise ArgumentError(f"Cannot save {location}: it is a sparse or meta tensor. Use a dense tensor.")

    tensor = value.detach().cpu().resolve_conj().resolve_neg()
    if tensor.untyped_storage() not in storages:
        tensor = tensor.contiguous()
        if tensor.nbytes != tensor.untyped_storage().nbytes():  # torch.save would write the whole storage.
            tensor = tensor.clone()
        storages.add(tensor.untyped_storage())
    return tensor


@contextmanager
def create_temporary(path: Path, template: Path) -> Iterator[BinaryIO]:
    """Yield a new file that may be renamed to ``path``. It has the permissions of ``template``, if that exists."""
    _remove_abandoned_files(path)  # Do this first, because they may be what fills the disk.
    has_template = os.name == "posix" and template.exists()
    with _open_locked(_name_temporary_file(path), "xb", 0o600 if has_template else 0o666) as file:
        if has_template:
            with suppress(OSError):  # The file stays private if it cannot have the same group.
                status = template.stat()
                os.chown(file.name, -1, status.st_gid)
                shutil.copystat(template, file.name)  # This includes an access control list.
                os.chown(file.name, status.st_uid, -1)  # Only root may give a file away.
        yield file


def finish_temporary(file: BinaryIO) -> Path:
    """Flush the result of `create_temporary` to disk, and return its path for the rename."""
    file.flush()
    os.fsync(file.fileno())
    if not _lock(file, wait=True):  # Windows has no flock and cannot rename an open file.
        file.close()
    return Path(file.name)


def limit_permissions(path: Path, template: Path) -> None:
    """Withdraw the access to a file that ``template`` does not grant, if both exist and the file is ours."""
    with suppress(OSError):
        status = path.stat()
        limit = template.stat()
        allowed = limit.st_mode | 0o700
        if status.st_gid != limit.st_gid:  # To the template, the members of this file's group are other users.
            allowed = allowed & ~0o070 | (allowed & 0o007) << 3
        path.chmod(status.st_mode & allowed & 0o777)


def get_file_version(path: Path) -> FileVersion | None:
    """Return a value that changes when a file is replaced, or None if the file is missing or empty."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return (status.st_ino, status.st_mtime_ns) if status.st_size else None


def _sync_directory(directory: Path) -> None:
    """Flush a directory to disk to make a rename durable, if the file system supports it."""
    with suppress(OSError):
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


@contextmanager
def _open_locked(path: Path, mode: Literal["xb", "ab"], permissions: int = 0o666) -> Iterator[BinaryIO]:
    """Yield a locked file, which other writers do not delete as abandoned, and delete it afterward."""
    while True:
        file = open(path, mode, opener=partial(os.open, mode=permissions))
        is_locked = _lock(file, wait=True)
        with suppress(FileNotFoundError):
            if not is_locked or os.path.samestat(os.fstat(file.fileno()), path.stat()):
                break
        file.close()  # Another writer deleted the file before it was locked.
    try:
        yield file
    finally:
        with suppress(OSError), closing(file):
            if os.name == "nt":  # Windows cannot delete an open file.
                file.close()
            path.unlink(missing_ok=True)


def _lock(file: BinaryIO, wait: bool) -> bool:
    """Try to lock a file exclusively and return whether that succeeded. Always fails on systems without flock."""
    try:
        import fcntl  # Available on Linux and macOS.

        fcntl.flock(file, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except ImportError, OSError:
        return False
    return True


def _remove_abandoned_files(path: Path) -> None:
    """Delete the temporary files of processes that were killed while writing ``path``.

    On systems without file locks only old files are deleted, because the writer of a recent one might be running.
    """
    pattern = re.compile(rf"\.{re.escape(path.name)}\.[0-9a-f]{{16}}\.part")
    with suppress(OSError):
        for name in filter(pattern.fullmatch, os.listdir(path.parent)):
            temporary = path.with_name(name)
            with suppress(OSError), open(temporary, "r+b") as file:
                if _lock(file, wait=False):
                    temporary.unlink(missing_ok=True)
                elif time.time() - temporary.stat().st_mtime > ABANDONED_AFTER_SECONDS:
                    file.close()  # Windows cannot delete an open file.
                    temporary.unlink(missing_ok=True)
