"""The script that runs the project's tests in a workspace: ``python -P in_pytest.py DESCRIPTOR ARGUMENTS...``.

It writes an empty line to the file descriptor once the tests are about to start, and then a line of JSON per test, so
that a limit costs no finished test its result. It must not import minilayup, which the tests keep from the student.
"""

import json
import os
import sys

import pytest


class ResultPlugin:
    """A pytest plugin that writes each test's name and its error, which is "" if the test has passed."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def pytest_runtestloop(self, session: pytest.Session) -> None:
        """Discard all further output. The student's code has not run yet, and could print without end."""
        if session.items:
            os.write(self._descriptor, b"\n")
            with open(os.devnull, "wb") as null:
                os.dup2(null.fileno(), sys.stdout.fileno())
                os.dup2(null.fileno(), sys.stderr.fileno())

    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo[None]) -> None:
        """Record a test once it has run, or once one of its fixtures has failed."""
        if call.when == "call" or (call.when == "setup" and call.excinfo):
            error = call.excinfo.exconly() if call.excinfo else ""
            os.write(self._descriptor, json.dumps([item.name, error]).encode() + b"\n")


if __name__ == "__main__":
    sys.exit(pytest.main(["--capture=no", *sys.argv[2:]], plugins=[ResultPlugin(int(sys.argv[1]))]))
