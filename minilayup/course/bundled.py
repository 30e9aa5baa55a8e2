"""Access to the notebooks that come with a checkout or an installed package, and to a student's copy of them."""

import json
import os
import posixpath
import re
import subprocess
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

lazy from markdown_it import MarkdownIt  # Every lesson imports this module, but none needs the parser.

from ..errors import ArgumentError
from .lesson import LESSONS
from .notebook import serialize, source
from .writing import explain_write_errors, write_file

PACKAGE = Path(__file__).resolve().parents[1]
DEFAULT_FOLDER = Path("minilayup-lessons")  # Where students work. Git ignores it.
REFERENCE = "reference"  # The subfolder of a student's folder with the manual pages and source files that are linked.
# The target of a Markdown link, with its label, or that of an HTML attribute.
RELATIVE_LINK = re.compile(
    r'(?:\[(?P<label>[^\[\]]*)\]\(|\b(?:href|src|srcset)=")(?P<target>[\w./-]+)(?:#[^)"\s]*)?(?(label)\)|")'
)
COPIED_SUFFIXES = (".ipynb", ".md", ".svg", ".png", ".py", ".ini")
SKIPPED_FOLDERS = {"solutions", ".ipynb_checkpoints", "site-packages", DEFAULT_FOLDER.name}
RECORD = ".versions.json"  # In a student's folder: which version of each file was copied.
EXECUTED = re.compile(rb'"execution_count": *\d')  # No lesson is shipped with one, so a student has run the notebook.

# For each name, the hash of the latest version that was offered. Its `_fingerprint` follows if the copy was written
# without any of the student's work.
Record = dict[str, list[str]]


def locate(path: str) -> Path:
    """Return where a file of the repository, such as "docs/glossary.md", is in this checkout or installed package."""
    bundled = PACKAGE / f"_{path}"
    return bundled if os.path.exists(bundled) else PACKAGE.parent / path


def shipped_notebooks() -> Path:
    """Return the notebook folder: inside an installed package, or next to the package in a checkout.

    Raises:
        ArgumentError: If the notebooks are missing.
    """
    folder = locate("notebooks")
    if not any(folder.glob("*.ipynb")):
        raise ArgumentError(f"The course notebooks are missing from {folder}. Reinstall minilayup.")
    return folder


def notebook(lesson: str) -> Path:
    """Return the path of the bundled notebook for a lesson number such as "04"."""
    return shipped_notebooks() / f"{lesson}_{LESSONS[lesson]}.ipynb"


def list_project_files() -> list[str]:
    """Return the files of the programming project, relative to the notebook folder."""
    folder = shipped_notebooks()
    patterns = ("project/*.md", "project/*.ini", "project/*.py", "project/mylayup/*.py", "project/tests/*.py")
    return sorted(file.relative_to(folder).as_posix() for pattern in patterns for file in folder.glob(pattern))


def lesson_folder(chosen: Path | None = None, on_note: Callable[[str], object] = print) -> Path:
    """Create or update the folder in which a student works on the notebooks, and return it.

    It gets the lessons, the project and the files that they link to, but no solutions. A file that the student has
    changed is never overwritten.

    Args:
        chosen: The folder to use. Defaults to the nearest existing one, or else to a new `DEFAULT_FOLDER`. For
            authors, the checkout's ``notebooks/`` is returned as it is.
        on_note: Receiver of each message about kept work.

    Raises:
        ArgumentError: If the folder is not writable.
    """
    shipped = shipped_notebooks()
    folder = (chosen or _find_folder()).resolve()
    if folder == shipped.resolve():
        return shipped

    files = [file for file in shipped.rglob("*") if file.suffix in COPIED_SUFFIXES]
    found = (f"notebooks/{file.relative_to(shipped).as_posix()}" for file in files)
    paths = sorted(path for path in found if SKIPPED_FOLDERS.isdisjoint(path.split("/")))
    record: Record = {}
    # Without a valid record, every file that differs counts as the student's work.
    with suppress(OSError, ValueError, AttributeError):
        entries = json.loads((folder / RECORD).read_bytes()).items()
        record = {name: hashes for name, hashes in entries if isinstance(hashes, list)}

    edited = _select_uncommitted(paths)
    with explain_write_errors(folder):
        _protect_from_git_clean(folder)
        for path in paths:  # The list grows by the files that these link to.
            if locate(path).is_file():
                content = _redirect_links(path, locate(path).read_bytes(), paths)
                _update_copy(folder, _place(path), content, record, on_note)
                if path in edited:  # After `git restore`, the copy is all that remains of this work.
                    del record[_place(path)][1:]
        write_file(folder / RECORD, json.dumps(record).encode())
    return folder


def _find_folder() -> Path:
    """Return the student's folder that contains the working directory, or else the nearest default folder."""
    places = [Path.cwd(), *Path.cwd().parents]
    for place in places:
        if (place / RECORD).is_file():
            return place
    for place in places:
        if place == PACKAGE.parent or (place / DEFAULT_FOLDER).is_dir():
            return place / DEFAULT_FOLDER
    return DEFAULT_FOLDER


def _protect_from_git_clean(folder: Path) -> None:
    """Make a folder inside a clone of minilayup an empty Git repository, which ``git clean -xdf`` skips.

    Elsewhere, that would keep students from adding the folder to a repository of their own.
    """
    repository = folder / ".git"
    is_in_clone = any((place / ".git").exists() and (place / "minilayup").is_dir() for place in folder.parents)
    if is_in_clone and not repository.exists():
        # This is all that gitrepository-layout(5) requires. `git init` may be missing in a container whose host has it.
        for name in ("objects", "refs"):
            (repository / name).mkdir(parents=True)
        write_file(repository / "HEAD", b"ref: refs/heads/main\n")


def _select_uncommitted(paths: list[str]) -> set[str]:
    """Return those of a Git checkout's files that have uncommitted changes, or all of them if Git cannot tell."""
    if not (PACKAGE.parent / ".git").exists():
        return set()
    try:
        output = subprocess.check_output(["git", "diff", "--name-only", "-z", "HEAD", "--", *paths], cwd=PACKAGE.parent)
    except OSError, subprocess.CalledProcessError:  # A container may lack Git, or not own the checkout.
        return set(paths)
    return set(os.fsdecode(output).split("\0"))


def _update_copy(folder: Path, name: str, content: bytes, record: Record, on_note: Callable[[str], object]) -> None:
    """Write a file's current version into a student's folder and its record, unless the student has changed it."""
    copy = folder / name
    version = sha256(content).hexdigest()
    fingerprint = _fingerprint(content)
    known = record.get(name, [])
    is_reference = name.startswith(f"{REFERENCE}/")
    if copy.exists() and version in known[:1] and not is_reference:
        return

    if copy.exists() and (edited := _fingerprint(copy.read_bytes())) not in [*known[1:], fingerprint]:
        if not is_reference:
            on_note(f"Kept your edited {name}. If you want its current version too, rename it and run this again.")
            record[name] = [version]  # Say so once per version.
            return
        if known:
            moved = copy.replace(copy.with_stem(f"{copy.stem}_{edited[:6]}"))
            on_note(f"{name} is only a copy for reading, so it was reset. Your edited version is now {moved.name}.")

    write_file(copy, content)
    record[name] = [version] if EXECUTED.search(content) else [version, fingerprint]


def _fingerprint(content: bytes) -> str:
    """Hash what a student changes by editing or running a file. JupyterLab changes a notebook's metadata on opening."""
    with suppress(ValueError, LookupError, TypeError):  # Other files, and damaged notebooks, are hashed whole.
        cells = json.loads(content)["cells"]
        content = json.dumps([("".join(cell["source"]), cell.get("execution_count")) for cell in cells]).encode()
    return sha256(content).hexdigest()


def find_original(link: str) -> str:
    """Return the path in the repository that a lesson's link leads to, also from a student's folder."""
    copied = link.removeprefix(f"{REFERENCE}/")
    return copied if copied != link and locate(copied).is_file() else posixpath.normpath(f"notebooks/{link}")


def _place(path: str) -> str:
    """Return the path in a student's folder of a file of the repository."""
    return path.removeprefix("notebooks/") if path.startswith("notebooks/") else f"{REFERENCE}/{path}"


def _redirect_links(path: str, content: bytes, paths: list[str]) -> bytes:
    """Apply `_redirect_markdown` to a Markdown file or a notebook's Markdown cells. Nothing else changes."""
    if path.endswith(".md"):
        text = _redirect_markdown(path, content.decode(errors="surrogateescape"), paths)
        return text.encode(errors="surrogateescape")
    if path.endswith(".ipynb"):
        with suppress(ValueError, LookupError, TypeError):  # A damaged notebook is copied unchanged.
            document = json.loads(content)
            for cell in document["cells"]:
                if cell["cell_type"] == "markdown":
                    if (text := _redirect_markdown(path, source(cell), paths)) != source(cell):
                        cell["source"] = text.splitlines(keepends=True)
            if document != json.loads(content):
                return serialize(document)
    return content


def _redirect_markdown(path: str, text: str, paths: list[str]) -> str:
    """Point the links in the file ``path`` at the copies of their targets, which are added to ``paths``."""
    # Code can look like a link. The parser reports no positions, so each candidate gets its position as its target.
    html = MarkdownIt().render(RELATIVE_LINK.sub(lambda link: _retarget(link, f"position:{link.start()}"), text))
    positions = set(re.findall(r'="position:(\d+)', html))
    is_reference = not path.startswith("notebooks/")

    def redirect(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(posixpath.dirname(path), link["target"]))
        if str(link.start()) not in positions:
            return link[0]
        if target.startswith(("..", "/")) or "solutions/" in target or not os.path.isfile(locate(target)):
            # Only the reference pages cannot have a student's text.
            return (link["label"] or "") if is_reference else link[0]
        if target not in paths:
            paths.append(target)
        relative = posixpath.relpath(_place(target), posixpath.dirname(_place(path)) or ".")
        return _retarget(link, relative)

    redirected = RELATIVE_LINK.sub(redirect, text)
    return _add_anchors(redirected) if is_reference else redirected


def _retarget(link: re.Match[str], target: str) -> str:
    """Return a match of `RELATIVE_LINK` with another target."""
    return link.string[link.start() : link.start("target")] + target + link.string[link.end("target") : link.end()]


def _add_anchors(page: str) -> str:
    """Give each heading the anchor that it has on GitHub, which the links use. JupyterLab derives another one."""
    lines = page.split("\n")
    for token in MarkdownIt().parse(page):
        if token.type == "heading_open" and token.map:
            heading = lines[token.map[0]]
            anchor = re.sub(r"[^\w -]", "", heading).strip().lower().replace(" ", "-")
            lines[token.map[0]] = f'<a id="{anchor}"></a>\n\n{heading}'
    return "\n".join(lines)
