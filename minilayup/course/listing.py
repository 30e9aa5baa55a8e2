"""Listings of the installed source code, with which the lessons walk through `minilayup.core`."""

import inspect
import re
import textwrap
from typing import Any

from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import PythonLexer

DOCSTRING_DETAILS = re.compile(r'("""[^\n"]*)\n\n.*?"""', re.DOTALL)
# The style is inline, because untrusted notebooks lose style sheets. The website has a rule for <ins> instead.
NEW_LINE = '<ins style="background-color:rgba(0,158,115,0.22);text-decoration:none">+ {}</ins>'


class Listing:
    """The source code of functions or classes, with only the first line of each docstring.

    Args:
        *objects: The functions, methods or classes to show.
        since: A function to compare with. The lines of code that it lacks are highlighted and marked with "+".
    """

    def __init__(self, *objects: Any, since: Any = None) -> None:
        self._source = "\n".join(f"# {item.__module__}.{item.__qualname__}\n{_read(item)}" for item in objects)
        known = {"", *map(_extract_code, (_read(since) if since else self._source).splitlines())}
        self._is_new = [_extract_code(line) not in known for line in self._source.splitlines()]

    def __repr__(self) -> str:
        return "\n".join("+ "[not is_new] + " " + line for line, is_new in zip(self._source.splitlines(), self._is_new))

    def _repr_html_(self) -> str:
        lines = highlight(self._source, PythonLexer(), HtmlFormatter(nowrap=True)).splitlines()
        code = "\n".join((NEW_LINE if is_new else "  {}").format(line) for line, is_new in zip(lines, self._is_new))
        return f'<div class="highlight"><pre style="white-space:pre-wrap;word-break:normal">{code}</pre></div>'


def _read(item: Any) -> str:
    return DOCSTRING_DETAILS.sub(r'\1"""', textwrap.dedent(inspect.getsource(item)))


def _extract_code(line: str) -> str:
    """Return a line without its indentation, comment and docstring."""
    return re.split('#|"""', line)[0].strip()
