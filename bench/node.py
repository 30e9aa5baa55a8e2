"""Run a living figure's model in Node.js, without a browser: for `make figures` and for the tests."""

from __future__ import annotations

import json
import shutil
import subprocess
from typing import Any

from minilayup.course.figures import LIVING
from minilayup.course.figures.browser import bundle


def found() -> bool:
    """Whether there is a Node.js."""
    return shutil.which("node") is not None


def node(module: str, expression: str) -> Any:
    """The value of a JavaScript expression: ``figure`` is the figure of ``figures/<module>.js``, ``data`` its data.

    Raises: subprocess.CalledProcessError, with what Node.js said, if the expression fails.
    """
    data = next((figure().data for figure in LIVING.values() if figure.module == module), None)
    script = f"{bundle(module)}\nconst data = {json.dumps(data)};\nprocess.stdout.write(JSON.stringify({expression}));"
    done = subprocess.run(["node", "--input-type=module", "-"], input=script, capture_output=True, text=True)
    if done.returncode:
        raise subprocess.CalledProcessError(done.returncode, "node", done.stdout, done.stderr) from RuntimeError(
            done.stderr
        )
    return json.loads(done.stdout)
