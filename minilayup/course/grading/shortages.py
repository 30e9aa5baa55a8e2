"""The handling of statements that need something that only the student's machine has, inside the student's kernel.

Such a shortage is a package, a file, a GPU, Colab or a keyboard. It must not cost the point of an answer that does not
depend on it. A statement that fails for a shortage is therefore skipped, and its cell continues. ``input()`` returns
empty text. The variables that such a statement may have changed are marked, and so is whatever is computed from them.
"""

import builtins
import dis
import inspect
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from numbers import Number
from types import CodeType
from typing import Any

from .conditions import LIBRARY_NAME, NO_INPUT, SHORTAGES

MAX_PROMPTS = 100  # In one statement. A loop may ask until it gets an answer.
EVALUATORS = {"get_ipython", "eval", "exec"}  # They run code that is a string. Magic commands call the first.
READS = ("LOAD_NAME", "LOAD_GLOBAL", "LOAD_FROM_DICT_OR_GLOBALS")


class ShortageTracker:
    """A replacement for the method with which an IPython shell runs each top-level statement of a cell."""

    def __init__(self, shell: Any) -> None:
        self._shell = shell
        self._sources: defaultdict[str, set[str]] = defaultdict(set)  # For each variable, those that it came from.
        self._marks: dict[str, str] = {}  # For each marked variable, its shortage.
        self._unnamed: list[str] = []  # The shortages of statements that can define any name, such as %run.
        self._num_prompts = 0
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
            raise EOFError(NO_INPUT)
        return ""

    async def _run_statement(self, code: CodeType, result: object = None, *, async_: bool = False) -> bool:
        """Run a statement and return False, unless it raises an error that is not due to a shortage."""
        namespace = self._shell.user_ns
        reads, writes = _find_names(code)
        needed = self._add_sources(reads)
        before = {name: namespace.get(name, ...) for name in writes}
        shortage = next((shortage for name, shortage in self._marks.items() if name in needed), "")
        self._num_prompts = 0
        try:
            outcome = eval(code, self._shell.user_global_ns, namespace)
            if async_:
                await outcome
        except Exception as error:
            text = f"{type(error).__name__}: {error}"
            if not shortage and _is_shortage(text):
                shortage = text
                if reads & EVALUATORS or ("*",) in code.co_consts:
                    self._unnamed.append(text)
            elif not shortage and not self._num_prompts:
                raise
        finally:
            for name in writes:
                if namespace.get(name, ...) is not before[name]:
                    self._marks.pop(name, None)
                    self._sources[name] = self._add_sources(reads) if name in needed else set()
                self._sources[name] |= reads

        if shortage := shortage or (NO_INPUT if self._num_prompts else ""):
            mutable = {name for name in needed if name in namespace and _may_change(namespace[name], shortage)}
            self._marks |= dict.fromkeys(writes | mutable, shortage)
        return False

    def _add_sources(self, names: Iterable[str]) -> set[str]:
        """Return the names together with all those that their values came from."""
        found = set(names)
        pending = list(found)
        while pending:
            new = self._sources.get(pending.pop(), set()) - found
            found |= new
            pending += new
        return found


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


def _is_shortage(error: str) -> bool:
    if re.search(LIBRARY_NAME, error):  # The notebook may be from another release, in which any exercise can differ.
        return False
    return any(re.search(pattern, error) for pattern in SHORTAGES)


def _may_change(value: object, shortage: str) -> bool:
    """Return whether a statement with this shortage would have changed an object that it only reads, such as a list."""
    if inspect.ismodule(value):  # A reply can be a seed. Without os.chdir(), a later line fails by itself.
        return shortage == NO_INPUT
    return not (isinstance(value, (Number, str)) or inspect.isroutine(value) or inspect.isclass(value))
