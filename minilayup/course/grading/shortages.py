"""The handling of statements that need something that only the student's machine has, inside the student's kernel.

Such a shortage is a package, a file, a GPU, Colab or a keyboard. It must not cost the point of an answer that does not
depend on it. A statement that fails for a shortage is therefore skipped, and its cell continues. ``input()`` returns
empty text. The variables that such a statement may have changed are marked, and so is whatever is computed from them.
"""

import ast
import builtins
import dis
import inspect
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from numbers import Number
from types import CodeType
from typing import Any
lazy from unittest.mock import MagicMock

from ..lesson import Lesson
from .conditions import LIBRARY_NAME, NO_COLAB, NO_HOST, NO_INPUT, SHORTAGES, find_condition

MAX_PROMPTS = 100  # In one statement.
EVALUATORS = {"get_ipython", "eval", "exec"}  # They run code that is a string. Magic commands call the first.
READS = ("LOAD_NAME", "LOAD_GLOBAL", "LOAD_FROM_DICT_OR_GLOBALS")


class _EndlessPrompts(BaseException):
    """An exception that ends a loop which asks until it gets a reply, even if the loop catches every `Exception`."""


class _ImportSplitter(ast.NodeTransformer):
    """A transformer of ``import a, b`` into two statements, so that a missing module does not affect the other."""

    def visit_Import(self, node: ast.Import) -> list[ast.Import]:
        return [ast.copy_location(ast.Import([alias]), node) for alias in node.names]


class ShortageTracker:
    """A replacement for the method with which an IPython shell runs each top-level statement of a cell."""

    def __init__(self, shell: Any) -> None:
        self._shell = shell
        self._sources: defaultdict[str, set[str]] = defaultdict(set)  # For each variable, those that it came from.
        self._marks: dict[str, str] = {}  # For each marked variable, its shortage.
        self._unnamed: list[str] = []  # The shortages that may have left any name undefined, such as that of %run.
        self._with_effects: dict[str, None] = {}  # The shortages of statements that would have done more than assign.
        self._num_prompts = 0
        shell.ast_transformers.append(_ImportSplitter())
        shell.kernel.raw_input = self._on_prompt
        shell.kernel.getpass = self._on_prompt

    def start(self) -> None:
        """Run the statements from the next one on."""
        self._shell.run_code = self._run_statement

    def stop(self) -> None:
        """Leave the statements to the shell again, so that no error of the grader's own is skipped."""
        del self._shell.run_code

    def list_shortages(self, name: str) -> list[str]:
        """Return the shortages that a variable's value may depend on."""
        needed = self._add_sources({name})
        shortages = [shortage for marked, shortage in self._marks.items() if marked in needed]
        namespace = vars(builtins) | self._shell.user_ns
        if any(namespace.get(each, ...) is ... for each in needed):
            shortages += self._unnamed
        return list(dict.fromkeys(shortages))

    def _on_prompt(self, prompt: object = "", stream: object = None) -> str:
        self._marks["input"] = NO_INPUT  # This covers the functions that call it.
        self._num_prompts += 1
        if self._num_prompts > MAX_PROMPTS:
            raise _EndlessPrompts
        return ""

    async def _run_statement(self, code: CodeType, result: object = None, *, async_: bool = False) -> bool:
        """Run a statement and return False, unless it raises an error that is not due to a shortage."""
        namespace = self._shell.user_ns
        reads, writes = _find_names(code)
        needed = self._add_sources(reads)
        before = {name: namespace.get(name, ...) for name in writes}
        inherited = next((shortage for name, shortage in self._marks.items() if name in needed), "")
        self._num_prompts = 0

        error = await self._evaluate(code, async_)
        own = NO_INPUT if self._num_prompts else _find_shortage(code, error)
        if re.search(NO_COLAB, own):  # The import may be inside a function, a module or a cell magic.
            with _imitate_colab():
                await self._evaluate(code, async_)

        for name in writes:
            if namespace.get(name, ...) is not before[name]:
                self._marks.pop(name, None)
                self._sources[name] = set(needed) if name in needed else set()
            self._sources[name] |= reads

        if shortage := inherited or own:
            self._marks |= dict.fromkeys(writes | self._find_changeable(reads, shortage), shortage)
            if own and (reads & EVALUATORS or ("*",) in code.co_consts):
                self._unnamed.append(own)
            if reads and shortage != NO_INPUT:  # It would have prepared files or settings, unlike an import.
                self._with_effects[shortage] = None
        elif error is not None:
            if not isinstance(error, NameError):  # They may be why the rest of this cell defines nothing.
                self._unnamed += [f"{_describe(error)}\n  after {each}" for each in self._with_effects]
            raise error
        return False

    async def _evaluate(self, code: CodeType, is_async: bool) -> BaseException | None:
        """Run a statement and return its error. The interrupt at the time limit is raised."""
        try:
            outcome = eval(code, self._shell.user_global_ns, self._shell.user_ns)
            if is_async:
                await outcome
        except (Exception, SystemExit, _EndlessPrompts) as error:
            return error
        return None

    def _find_changeable(self, reads: set[str], shortage: str) -> set[str]:
        """Return the variables whose objects a statement may change although it only reads them, such as lists."""
        namespace = self._shell.user_ns

        def is_object(name: str) -> bool:
            return name in namespace and not isinstance(namespace[name], (Number, str, Lesson))

        def may_change(value: object) -> bool:
            if inspect.ismodule(value):  # A reply can be a seed. Without os.chdir(), a later line fails by itself.
                return shortage == NO_INPUT
            return value.__module__ == "__main__" if inspect.isclass(value) else not inspect.isroutine(value)

        return {name for name in self._add_sources(reads, is_object) if may_change(namespace[name])}

    def _add_sources(self, names: Iterable[str], is_included: Callable[[str], bool] = bool) -> set[str]:
        """Return the included names together with all included ones that their values came from."""
        found = set(filter(is_included, names))
        pending = list(found)
        while pending:
            new = set(filter(is_included, self._sources.get(pending.pop(), set()) - found))
            found |= new
            pending += new
        return found


@contextmanager
def _imitate_colab() -> Iterator[None]:
    """Make ``google.colab`` a module that does nothing. A notebook that tests for Colab must not find it otherwise."""
    google = MagicMock()
    modules = {"google": google, "google.colab": google.colab}
    earlier = {name: sys.modules[name] for name in modules if name in sys.modules}
    sys.modules |= modules
    try:
        yield
    finally:
        for name in modules:
            sys.modules.pop(name, None)
        sys.modules |= earlier


def _describe(error: BaseException | None) -> str:
    return f"{type(error).__name__}: {error}"


def _find_shortage(code: CodeType, error: BaseException | None) -> str:
    """Return the shortage that explains a statement's error, or ""."""
    text = _describe(error)
    if error is None or re.search(LIBRARY_NAME, text):  # In another release's notebook, any exercise can differ.
        return ""
    if find_condition(text, SHORTAGES):
        return text
    is_on_colab = any(isinstance(constant, str) and constant.startswith("/content") for constant in code.co_consts)
    return NO_HOST if is_on_colab or "cuda" in code.co_names else ""


def _find_names(code: CodeType) -> tuple[set[str], set[str]]:
    """Return the global variables that a statement and the functions in it may read, and those that they may assign."""
    reads: set[str] = set()
    writes: set[str] = set()
    texts: list[str] = []
    for block in _iter_blocks(code):
        for instruction in dis.get_instructions(block):
            name = instruction.argval
            if instruction.opname in READS and name not in writes:
                reads.add(name)
            elif instruction.opname == "STORE_GLOBAL" or (instruction.opname == "STORE_NAME" and block is code):
                writes.add(name)
        texts += [constant for constant in block.co_consts if isinstance(constant, str)]

    if reads & EVALUATORS:
        words = set(re.findall(r"[^\W\d]\w*", " ".join(texts)))
        reads |= words
        writes |= words
    # An answer can also be passed to check() without a variable.
    writes |= {f"answer_{text.replace('.', '_')}" for text in texts if re.fullmatch(r"\d\d\.\d", text)}
    return reads, writes


def _iter_blocks(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in filter(inspect.iscode, code.co_consts):
        yield from _iter_blocks(constant)
