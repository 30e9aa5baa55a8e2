"""The division of a cell into statements that can fail separately, and the names that each one uses."""

import ast
import copy
import dis
import inspect
import re
from bisect import bisect
from codeop import PyCF_ALLOW_INCOMPLETE_INPUT  # type: ignore[attr-defined]
from collections.abc import Iterator
from types import CodeType
from typing import NamedTuple

EVALUATORS = {"get_ipython", "eval", "exec"}  # They run code that is a string. Magic commands call the first.
INCOMPLETE = "incomplete input"
READS = ("LOAD_NAME", "LOAD_GLOBAL", "LOAD_FROM_DICT_OR_GLOBALS")
STATEMENT_START = re.compile(r"(?!(?:else|elif|except|finally)\b)[^\s#)\]}]")


class Names(NamedTuple):
    """The global variables of a statement and of the functions that it defines.

    Attributes:
        reads: Those that it may read.
        writes: Those that it may bind in any way.
        globals: Those of ``writes`` that its functions declare as ``global``.
    """

    reads: set[str]
    writes: set[str]
    globals: set[str]


class ImportSplitter(ast.NodeTransformer):
    """A transformer of ``import a, b`` into two statements, so that a missing name does not affect the other."""

    def visit_Import(self, node: ast.Import | ast.ImportFrom) -> list[ast.stmt]:
        return [copy.replace(node, names=[alias]) for alias in node.names]

    visit_ImportFrom = visit_Import


def defer_syntax_errors(lines: list[str]) -> list[str]:
    """Wrap each top-level statement that does not compile in ``exec``, so that it fails alone instead of its cell."""
    if not _find_syntax_error(lines):
        return lines

    result: list[str] = []
    ends = [index for index, line in enumerate(lines) if STATEMENT_START.match(line)] + [len(lines)]
    while (start := len(result)) < len(lines):
        # A statement can have several unindented lines, such as a decorator or those of a string.
        first = bisect(ends, start)
        for index in range(first, len(ends)):
            if (error := _find_syntax_error(lines[start : ends[index]])) != INCOMPLETE:
                break
        if not error:
            result += lines[start : ends[index]]
        else:
            invalid = lines[start : ends[first]]
            result += [f"exec({''.join(invalid)!r})\n"] + ["\n"] * (len(invalid) - 1)  # The line numbers stay.
    return result


def quote_statement(code: CodeType, cell: str) -> str:
    """Return the first line of a statement as the student has written it in a cell."""
    number = min((line for _, _, line in code.co_lines() if line), default=1)
    return "".join(cell.lstrip().splitlines()[number - 1 : number]).strip()  # IPython drops leading blank lines.


def find_names(code: CodeType) -> Names:
    """Return the global variables of a compiled statement."""
    names = Names(set(), set(), set())
    texts: list[str] = []
    for block in _iter_blocks(code):
        for instruction in dis.get_instructions(block):
            name = instruction.argval
            if instruction.opname in READS and name not in names.writes:
                names.reads.add(name)
            elif instruction.opname in ("STORE_NAME", "STORE_GLOBAL") and block is code:
                names.writes.add(name)
            elif instruction.opname == "STORE_GLOBAL":
                names.writes.add(name)
                names.globals.add(name)
        texts += [constant for constant in block.co_consts if isinstance(constant, str)]

    if names.reads & EVALUATORS:
        words = re.findall(r"[^\W\d]\w*", " ".join(texts))
        names.reads.update(words)
        names.writes.update(words)
    # An answer can also be passed to check() without a variable.
    names.writes.update(f"answer_{text.replace('.', '_')}" for text in texts if re.fullmatch(r"\d\d\.\d", text))
    return names


def _find_syntax_error(lines: list[str]) -> str:
    """Return the message of the syntax error, which is `INCOMPLETE` if more lines may remove it, or ""."""
    try:
        compile("".join(lines), "<cell>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT | PyCF_ALLOW_INCOMPLETE_INPUT)
    except SyntaxError as error:
        return error.msg
    return ""


def _iter_blocks(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in filter(inspect.iscode, code.co_consts):
        yield from _iter_blocks(constant)
