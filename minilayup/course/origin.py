"""The repository or wheel from which students install minilayup, and the URLs that follow from it.

minilayup is not on PyPI, where anyone could register its name. Every pip requirement therefore names a URL or a file.
"""

import re
import zipfile
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

from ..errors import ArgumentError

GITHUB = "https://github.com/"
URL_PLACEHOLDER = "ADDRESS"  # Marks where the instructor must fill in the repository URL.
HOST = re.compile(r"([\w.-]+|\[[0-9a-fA-F:]+\])(:\d+)?")
REF = re.compile(r"\w[\w+-]*([./][\w+-]+)*")
WHEEL_NAME = re.compile(r"minilayup-\d[\w.+]*(-[\w.]+){3,4}\.whl", re.ASCII)


class Origin:
    """The place from which students get the course.

    URLs are stored percent-encoded, so they are plain text in Python strings, quoted shell arguments and Markdown.

    Args:
        home: The URL of the Git repository.
        ref: A branch, tag or commit of the repository. Defaults to its default branch.
        wheel: The path or URL of a wheel to install instead of the repository.

    Attributes:
        files: The files to distribute with the notebooks, by name. This is the wheel, if it was given as a path.
        location: The URL that pip installs, or the name of the wheel in ``files``, or "" if neither is known.

    Raises:
        ArgumentError: If an argument is malformed or may contain credentials.
    """

    def __init__(self, home: str = "", ref: str = "", wheel: str | Path = "") -> None:
        if ref and not home:
            raise ArgumentError(f"ref={ref!r} needs a repository. Pass its URL with --home.")
        if ref and not REF.fullmatch(ref):
            raise ArgumentError(f"ref={ref!r} is not a branch, tag or commit. Pass a name such as main or v1.0.")

        self.home = _parse_repository(home) if home else ""
        self.ref = quote(ref) or "HEAD"
        self.files: dict[str, bytes] = {}

        if "://" in str(wheel):
            self.location = _parse_wheel_url(str(wheel))
        elif wheel:
            self.location = Path(wheel).name
            self.files[self.location] = _read_wheel(Path(wheel))
        elif self.home.startswith(GITHUB):
            self.location = f"{self.home}/archive/{self.ref}.zip"  # An archive installs without Git.
        elif home:
            self.location = f"git+{self.home}@{ref}" if ref else f"git+{self.home}"
        else:
            self.location = ""

    @property
    def needs_upload(self) -> bool:
        """True if students install a wheel that has no URL."""
        return self.location in self.files

    @property
    def website(self) -> str:
        """The repository's web page, or "" if it has none."""
        return self.home.removesuffix(".git") if self.home.startswith("http") else ""

    def format_requirement(self, extra: str) -> str:
        """Return the pip requirement for minilayup with an extra such as "lab"."""
        if self.needs_upload:
            return f"./{self.location}[{extra}]"
        return f"minilayup[{extra}] @ {self.location or URL_PLACEHOLDER}"

    def find_page(self, path: str) -> str | None:
        """Return the web page for a path in the repository, or None if there is none."""
        if not self.website or path.startswith(("..", "/")):
            return None
        return f"{self.website}/blob/{self.ref}/{quote(path)}"


def to_origin(home: str | Origin) -> Origin:
    """Convert a repository URL to an `Origin`, unless it already is one."""
    return home if isinstance(home, Origin) else Origin(home)


def _parse_url(name: str, text: str, schemes: Sequence[str]) -> str:
    """Validate the URL in the argument ``name`` and return it with a percent-encoded path."""
    # This message omits the value, which would otherwise reach CI logs.
    if re.search(r"[@?#]", text):
        raise ArgumentError(
            f"The URL in --{name} contains '@', '?' or '#', so it may hold credentials, which would be published. "
            "Pass a plain https:// URL. Use --ref for a branch, and --wheel FILE for a private repository."
        )

    scheme, _, rest = text.strip().partition("://")
    host, slash, path = rest.partition("/")
    scheme = scheme.lower()
    is_complete = bool(path) and host in ("", "localhost") if scheme == "file" else HOST.fullmatch(host)
    if scheme not in schemes or not is_complete or not rest.isprintable():
        raise ArgumentError(
            f"{name}={text!r} is not a URL. Pass an address that starts with "
            f"{' or '.join(f'{allowed}://' for allowed in schemes)}."
        )

    is_github = host.lower() in ("github.com", "www.github.com")
    root = GITHUB if is_github else f"{scheme}://{host}{slash}"
    return root + quote(re.sub(r"%(?![0-9a-fA-F]{2})", "%25", path.rstrip("/")), safe="/%+:")


def _parse_repository(text: str) -> str:
    if text.endswith(".whl"):
        raise ArgumentError("--home takes a repository URL, but this is a wheel. Pass it with --wheel.")
    url = _parse_url("home", text.removeprefix("git+"), ["https", "http", "git", "file"])
    if not url.startswith(GITHUB):
        return url.rstrip("/")
    if url.removeprefix(GITHUB).count("/") != 1:
        raise ArgumentError(f"home={text!r} is not a repository. Pass {GITHUB}OWNER/NAME, and a branch with --ref.")
    return url.removesuffix(".git")


def _parse_wheel_url(text: str) -> str:
    address = re.sub(r"#sha256=[0-9a-f]{64}\Z", "", text)  # pip verifies this checksum.
    url = _parse_url("wheel", address, ["https", "http", "file"])
    _check_wheel_name(unquote(urlsplit(url).path.rpartition("/")[2]))
    if url.startswith(GITHUB):
        url = url.replace("/blob/", "/raw/", 1)  # The file instead of its web page.
    return url + text.removeprefix(address)


def _read_wheel(path: Path) -> bytes:
    _check_wheel_name(path.name)
    try:
        with zipfile.ZipFile(path) as archive:
            archive.getinfo("minilayup/__init__.py")
        return path.read_bytes()
    except (OSError, zipfile.BadZipFile, KeyError) as error:
        raise ArgumentError(
            f"wheel={str(path)!r} is not a readable minilayup wheel ({error}). Build one with: pip wheel --no-deps ."
        ) from None


def _check_wheel_name(name: str) -> None:
    if not WHEEL_NAME.fullmatch(name):
        raise ArgumentError(
            f"{name!r} is not the name of a minilayup wheel. pip needs a name like minilayup-0.1.0-py3-none-any.whl."
        )
