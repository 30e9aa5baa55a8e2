"""The START.md file of a handout, with installation and submission instructions for students."""

from __future__ import annotations

from urllib.parse import urlsplit

CPU_TORCH_INDEX = "https://download.pytorch.org/whl/cpu"  # PyTorch builds without the 5 GB of CUDA libraries.
URL_PLACEHOLDER = "ADDRESS"  # Marks where the instructor must fill in the repository URL.

# The commands call the environment's Python by path: activation differs between shells, and PowerShell may block it.
TEMPLATE = """# Start here

## Install

You need Python 3.10 or newer. Open a terminal in this folder and run these commands, one at a time.

On Windows:

```
py -m venv env
env\\Scripts\\python -m pip install torch torchvision --index-url {index}
env\\Scripts\\python -m pip install "{requirement}"
```

On macOS and Linux:

```
python3 -m venv env
env/bin/python -m pip install torch torchvision --index-url {index}
env/bin/python -m pip install "{requirement}"
```

Installation takes a few minutes and is needed only once. You do not need a GPU.

## Open the notebooks

* Windows: `env\\Scripts\\python -m jupyterlab`
* macOS and Linux: `env/bin/python -m jupyterlab`

JupyterLab opens in your browser. Open a notebook on the left and run its cells from top to bottom with Shift+Enter.

## Grading

* Each exercise marked **graded** is worth one point. Optional exercises earn no points.
* Assign your answer to the `answer_…` variable, and do not rename it.
* The next cell checks your answer. "✔ Passed." means that it earns the point.
* You can try as often as you like.

## Submit

1. Choose *Kernel → Restart Kernel and Run All Cells…* and confirm that the checks still pass.
2. Save the notebook with Ctrl+S (Cmd+S on a Mac).
3. Submit the `.ipynb` file itself. A PDF, an HTML export or a screenshot cannot be graded.
"""


def format_instructions(home: str) -> str:
    """Return the text of START.md for the repository at the URL ``home``."""
    return TEMPLATE.format(index=CPU_TORCH_INDEX, requirement=format_requirement(home))


def format_requirement(home: str) -> str:
    """Return the pip requirement that installs minilayup from the repository at the URL ``home``."""
    url = home.rstrip("/").removesuffix(".git")
    if not home:
        source = URL_PLACEHOLDER
    elif urlsplit(home).hostname == "github.com":
        source = f"{url}/archive/HEAD.zip"  # An archive installs without Git.
    else:
        source = f"git+{url}"
    return f"minilayup[lab] @ {source}"
