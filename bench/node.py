"""Evaluation of browser figures in Node.js, without a browser, for ``make figures`` and the tests."""

import json
import subprocess
from typing import Any

from minilayup.course.figures import LIVING
from minilayup.course.figures.browser import bundle


def node(module: str, expression: str) -> Any:
    """Evaluate a JavaScript expression in which ``figure`` and ``data`` are those of ``<module>.js``.

    Raises:
        subprocess.CalledProcessError: If the expression fails. Its cause holds the error output of Node.js.
    """
    data = next((figure().data for figure in LIVING.values() if figure.module == module), None)
    script = f"{bundle(module)}\nconst data = {json.dumps(data)};\nprocess.stdout.write(JSON.stringify({expression}));"
    process = subprocess.run(["node", "--input-type=module", "-"], input=script, capture_output=True, text=True)
    if process.returncode:
        error = subprocess.CalledProcessError(process.returncode, "node", process.stdout, process.stderr)
        raise error from RuntimeError(process.stderr)
    return json.loads(process.stdout)
