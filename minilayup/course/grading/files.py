"""Listing, hashing and unpacking of submitted files."""

import errno
import hashlib
import lzma
import os
import struct
import tempfile
import zipfile
import zlib
from collections.abc import Iterable
from contextlib import suppress
from itertools import filterfalse
from pathlib import Path
from shutil import copyfileobj

from .notebook import TooLarge, Unreadable

# These limits apply to each zip archive and to each student's submission.
MAX_BYTES = 10**9  # Of a submission.
MAX_DOWNLOAD_BYTES = 5 * 10**9
MAX_FILES = 100_000
MAX_PATH_BYTES = 700  # Of a path inside an archive. macOS allows 1,024, including the temporary folder.
MAX_NAME_BYTES = 240  # File systems allow 255, which leaves space for a suffix that makes the name unique.

SYSTEM_FILES = ("__MACOSX", ".DS_Store", "Thumbs.db", "desktop.ini", ".git", "__pycache__")
VENV_FOLDERS = ("bin", "etc", "include", "lib", "lib64", "share", "Include", "Lib", "Scripts")
ENCRYPTED_FLAG = 0x1
UTF8_FLAG = 0x800  # Of a zip member whose name is declared to be UTF-8.
ARCHIVE_ERRORS = (zipfile.BadZipFile, zlib.error, lzma.LZMAError, struct.error, EOFError, RuntimeError, ValueError)


def is_system_file(path: Path) -> bool:
    """Return whether a tool created a file or folder: operating system metadata, a cache or installed packages."""
    is_installed = path.name in VENV_FOLDERS and os.path.isfile(path.parent / "pyvenv.cfg")
    return is_installed or path.name in SYSTEM_FILES or path.name.startswith("._")


def list_files(path: Path, skipped: list[Path] | None = None) -> list[Path]:
    """List the regular files at or below a path in sorted order, without following links or entering system folders.

    Args:
        path: A file or folder, or a link to one.
        skipped: A list that receives the links and special files below it.
    """
    files = []
    stack = [path]
    while stack:
        current = stack.pop()
        is_link = current is not path and current.is_symlink()
        if current.is_dir() and not is_link:
            stack += sorted(filterfalse(is_system_file, current.iterdir()), reverse=True)
        elif current.is_file() and not is_link:
            files.append(current)
        elif skipped is not None:
            skipped.append(current)
    return files


def hash_files(prefix: str, files: Iterable[tuple[str, Path]]) -> str:
    """Return the SHA-256 hash of a text followed by the name and content of each ``(name, path)``."""
    digest = hashlib.sha256(prefix.encode("utf-8", "surrogateescape"))
    for name, file in files:
        digest.update(f"{name}\0".encode("utf-8", "surrogateescape"))
        with open(file, "rb") as stream:
            while chunk := stream.read(1 << 20):
                digest.update(chunk)
    return digest.hexdigest()


def check_size(num_bytes: int, num_files: int, is_download: bool = False) -> None:
    """Raise `TooLarge` if a submission or an archive exceeds the size limits."""
    max_bytes = MAX_DOWNLOAD_BYTES if is_download else MAX_BYTES
    if num_bytes > max_bytes:
        raise TooLarge(f"the files exceed the limit of {max_bytes // 10**9} GB")
    if num_files > MAX_FILES:
        raise TooLarge(f"there are more than {MAX_FILES:,} files")


def unpack(archive: Path, scratch: Path, used_bytes: int = 0, used_files: int = 0, is_download: bool = False) -> Path:
    """Unpack a zip archive into a new folder below ``scratch`` that is named after it, and return that folder.

    Args:
        archive: The zip archive.
        scratch: A temporary folder.
        used_bytes: The size of other files that count toward the same limit.
        used_files: The number of those files.
        is_download: Whether it may hold the work of a whole class, which has a higher limit.

    Raises:
        Unreadable: If the archive is corrupt, password-protected or too large.
        OSError: If this machine cannot read or write a file, for example because the disk is full.
    """
    destination = Path(tempfile.mkdtemp(dir=scratch)) / (archive.stem.strip(".") or "archive")
    destination.mkdir()
    try:
        with zipfile.ZipFile(archive) as zip_file:
            members = zip_file.infolist()
            num_bytes = used_bytes + sum(member.file_size for member in members)
            check_size(num_bytes, used_files + len(members), is_download)
            if any(member.flag_bits & ENCRYPTED_FLAG for member in members):
                raise Unreadable("the archive is protected by a password")
            for index, member in enumerate(members):
                _extract(zip_file, member, destination, index)
    except ARCHIVE_ERRORS as error:
        raise Unreadable(str(error) or "the archive is truncated") from None
    except OSError as error:
        if error.errno not in (None, errno.EINVAL):  # Corrupt bzip2 data and corrupt offsets raise these two.
            raise
        raise Unreadable(str(error)) from None
    return destination


def _extract(zip_file: zipfile.ZipFile, member: zipfile.ZipInfo, destination: Path, index: int) -> None:
    """Write one member below ``destination``. Unlike `ZipFile.extract`, accept any name and overwrite nothing."""
    name = member.filename
    if not member.flag_bits & UTF8_FLAG:  # macOS and some servers write UTF-8 without declaring it.
        with suppress(UnicodeError):
            name = name.encode("cp437").decode("utf-8")
    name = name.replace("\\", "/")  # Windows PowerShell 5 writes backslashes.

    parts = [_shorten(part) for part in name.split("/") if part not in ("", ".", "..")]
    if len("/".join(parts).encode()) > MAX_PATH_BYTES:
        parts = [parts[0], parts[-1]]
    file_name = "" if name.endswith("/") or not parts else parts.pop()

    folder = destination
    for part in parts:
        folder /= part
        while folder.is_file():
            folder = folder.with_name(f"{folder.name}_")
        folder.mkdir(exist_ok=True)
    if file_name:
        file = folder / file_name
        while file.exists():
            file = file.with_name(f"{file.stem} ({index}){file.suffix}")
        with zip_file.open(member) as source, open(file, "wb") as target:
            copyfileobj(source, target)


def _shorten(name: str) -> str:
    """Cut the middle out of a name that is too long for the file system. The start tells whose file it is."""
    raw = name.encode()
    if len(raw) <= MAX_NAME_BYTES:
        return name
    return (raw[: MAX_NAME_BYTES - 30] + raw[-30:]).decode(errors="ignore")
