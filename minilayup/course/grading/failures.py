"""The rule for statements that fail, inside the student's kernel.

A top-level statement that fails is skipped, whatever its error, and its cell continues. The variables that it may have
changed are marked with the failure, and so is whatever is computed from them. The marks tell the grader which answers
may depend on a failure.

``input()`` returns empty text, which is marked in the same way.
"""

import inspect
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from numbers import Number
from types import CodeType, EllipsisType, NoneType
from typing import Any
lazy from unittest.mock import MagicMock

from ..lesson import Lesson
from .conditions import NO_INPUT
from .statements import ImportSplitter, Names, defer_syntax_errors, find_names, quote_statement

MAX_PROMPTS = 100  # In one statement.


class _EndlessPrompts(BaseException):
    """An exception that ends a loop which asks until it gets a reply, even if the loop catches every `Exception`."""


class FailureTracker:
    """A replacement for the method with which an IPython shell runs each top-level statement of a cell.

    Args:
        shell: The shell.
        on_failure: A function that receives the first line and the error of each statement that fails, unless it
            only lacks a variable that an earlier one would have defined.
    """

    def __init__(self, shell: Any, on_failure: Callable[[str, str], None]) -> None:
        self._shell = shell
        self._on_failure = on_failure
        self._sources: defaultdict[str, set[str]] = defaultdict(set)  # For each variable, those that it came from.
        self._assigned_by: dict[str, set[str]] = {}  # For each function or class, the globals that a call may assign.
        self._marks: dict[str, list[str]] = {}  # For each variable, the failures that may have affected it.
        self._skipped: set[str] = set()  # The variables that a failed statement would have defined.
        self._cell = ""
        self._num_prompts = 0
        shell.input_transformers_post.append(defer_syntax_errors)
        shell.ast_transformers.append(ImportSplitter())
        shell.events.register("pre_run_cell", self._on_cell_started)
        shell.kernel.raw_input = self._on_prompt
        shell.kernel.getpass = self._on_prompt

    def start(self) -> None:
        """Run the statements from the next one on."""
        self._shell.run_code = self._run_statement

    def stop(self) -> None:
        """Leave the statements to the shell again, so that no error of the grader's own is skipped."""
        del self._shell.run_code

    def list_failures(self, *names: str) -> list[str]:
        """Return the failures that the values of these variables may depend on."""
        needed = self._add_sources(names)
        return list(dict.fromkeys(mark for name, marks in self._marks.items() if name in needed for mark in marks))

    def _on_cell_started(self, info: Any) -> None:
        self._cell = info.raw_cell

    def _on_prompt(self, prompt: object = "", stream: object = None) -> str:
        self._marks["input"] = [NO_INPUT]  # This covers the functions that call it.
        self._num_prompts += 1
        if self._num_prompts > MAX_PROMPTS:
            raise _EndlessPrompts
        return ""

    async def _run_statement(self, code: CodeType, result: object = None, *, async_: bool = False) -> bool:
        """Run a statement and return False, which tells the shell to continue."""
        namespace = self._shell.user_ns
        names = find_names(code)
        needed = self._add_sources(names.reads)
        before = {name: namespace.get(name, ...) for name in names.writes}
        failures = self.list_failures(*names.reads)
        self._num_prompts = 0

        error = await self._evaluate(code, async_)
        if self._num_prompts:
            failures.append(NO_INPUT)
        if error is not None:
            description = NO_INPUT if self._num_prompts else _describe(error)
            if not (isinstance(error, NameError) and error.name in self._skipped):  # Its cause has been reported.
                self._on_failure(quote_statement(code, self._cell), description)
            self._skipped |= names.writes - names.reads
            if isinstance(error, NameError) and error.name in self._marks:  # It only follows from an earlier failure.
                failures += self._marks[error.name]
            elif not self._is_unfinished(code, names, error):
                failures.append(description)
        if isinstance(error, ModuleNotFoundError) and error.name in ("google", "google.colab"):
            with _imitate_colab():  # The import may be inside a function, a module or a cell magic.
                error = await self._evaluate(code, async_)

        for name in names.writes:
            if namespace.get(name, ...) is not before[name]:
                self._marks.pop(name, None)
                self._sources[name] = set(needed) if name in needed else set()
                self._assigned_by[name] = names.globals
            elif error is not None:  # Its mark suffices. Linking all the words of pasted text would take gigabytes.
                continue
            self._sources[name] |= names.reads
        if failures or error is not None:  # A stub leaves an empty mark, which explains why the name is undefined.
            for name in names.writes | self._find_changeable(names.reads, NO_INPUT in failures):
                self._marks[name] = list(dict.fromkeys([*self._marks.get(name, []), *failures]))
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

    def _is_unfinished(self, code: CodeType, names: Names, error: BaseException) -> bool:
        """Return whether a statement has failed on a stub that the student has yet to fill in."""
        namespace = self._shell.user_ns
        if isinstance(error, NotImplementedError):  # PyTorch also raises it, for a device that lacks an operation.
            return "NotImplementedError" in self._add_sources(names.reads)
        values = [*code.co_consts, *(namespace.get(name) for name in names.reads - names.writes)]
        return isinstance(error, TypeError) and any(value is ... for value in values)

    def _find_changeable(self, reads: set[str], has_prompted: bool) -> set[str]:
        """Return the variables that a statement may change although it only reads them or calls a function."""
        namespace = self._shell.user_ns

        def is_object(name: str) -> bool:
            return not isinstance(namespace.get(name), (Number, str, NoneType, EllipsisType, Lesson))

        def may_change(value: object) -> bool:
            if inspect.ismodule(value):  # A reply can be a seed. Without os.chdir(), a later line fails by itself.
                return has_prompted
            return value.__module__ == "__main__" if inspect.isclass(value) else not inspect.isroutine(value)

        objects = self._add_sources(reads, is_object)
        changeable = {name for name in objects if may_change(namespace[name])}
        return changeable.union(*(self._assigned_by.get(name, ()) for name in objects))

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


def _describe(error: BaseException) -> str:
    # The text of a syntax error ends with a file name, which differs from the one that the student has seen.
    return f"{type(error).__name__}: {error.msg if isinstance(error, SyntaxError) else error}"
