"""The programming project's parts, tests and points, as its bundled handout defines them."""

import ast
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache

from ..bundled import shipped_notebooks

PROJECT = "project"  # Its folder in a handout, and what stands for it wherever a lesson has its number.
PACKAGE = "mylayup"  # The subfolder that students fill in and submit.


@dataclass(frozen=True)
class Part:
    """A part of the project.

    Attributes:
        title: Its title, such as "Part 2: overlap".
        file: The name of the file with its tests.
        tests: The name of each test's function by ID, such as "project 2.1". The grade book stores these IDs.
        points_per_test: The points that each of its tests earns.
    """

    title: str
    file: str
    tests: Mapping[str, str]
    points_per_test: int


@cache
def list_parts() -> list[Part]:
    """Return the parts. Their files are parsed, because importing them would change the grader's process."""

    def parse(file: str) -> list[ast.stmt]:
        return ast.parse((shipped_notebooks() / PROJECT / "tests" / file).read_bytes()).body

    assignments = (node for node in parse("conftest.py") if isinstance(node, ast.Assign))
    table = next(ast.literal_eval(node.value) for node in assignments if ast.unparse(node.targets[0]) == "PARTS")
    parts = []
    for number, (file, (title, points, num_tests)) in enumerate(table.items(), start=1):
        functions = [node.name for node in parse(file) if isinstance(node, ast.FunctionDef)]
        names = [name for name in functions if name.startswith("test_")]
        tests = {f"{PROJECT} {number}.{index}": name for index, name in enumerate(names, start=1)}
        parts.append(Part(title, file, tests, points // num_tests))
    return parts


@cache
def list_modules() -> frozenset[str]:
    """Return the names of the files that students fill in, such as "sync.py". They tell a copy of the package."""
    return frozenset(file.name for file in (shipped_notebooks() / PROJECT / PACKAGE).glob("[!_]*.py"))
