"""The START.md file of a handout, with installation and submission instructions for students."""

from ..origin import Origin
from .notebook import MAX_NOTEBOOK_BYTES
from .workspace import DEFAULT_LIMITS

CPU_TORCH_INDEX = "https://download.pytorch.org/whl/cpu"  # PyTorch builds without the 5 GB of CUDA libraries.

# The commands call the environment's Python by path: activation differs between shells, and PowerShell may block it.
TEMPLATE = """# Start here

## Install

To run the notebooks in a browser instead, skip to "A hosted JupyterLab".

You need [Python 3.15](https://www.python.org/downloads/). Open a terminal in this folder and run these commands, one
at a time.

On Windows:

```
py -3.15 -m venv env
env\\Scripts\\python -m pip install torch torchvision --index-url {index}
env\\Scripts\\python -m pip install "{requirement}"
```

On macOS and Linux:

```
python3.15 -m venv env
env/bin/python -m pip install torch torchvision --index-url {index}
env/bin/python -m pip install "{requirement}"
```

Installation takes a few minutes, and also serves for later handouts. If one of them needs a newer version of minilayup,
its setup cell says how to upgrade. You do not need a GPU.

On Windows, lesson 02 and the project cannot start their processes. Use [WSL](https://learn.microsoft.com/windows/wsl/install)
with the commands for Linux.

For the programming project, if this folder has it, run `source env/bin/activate` in each new terminal. Then continue
with `project/README.md`, which also says what to submit. **The rest of this page applies only to notebooks.**

## Open the notebooks

* Windows: `env\\Scripts\\python -m jupyterlab`
* macOS and Linux: `env/bin/python -m jupyterlab`

JupyterLab opens in your browser. Open a notebook on the left and run its cells from top to bottom with Shift+Enter.

## A hosted JupyterLab

Each notebook also runs by itself on a server, such as your university's JupyterHub, if its kernel has Python 3.15.
Upload the notebook and, if this folder has one, the `.whl` file. The notebook's first cell installs minilayup.
To submit your work, download the `.ipynb` file from the *File* menu.

## Grading

* Each exercise marked **graded** is worth one point. Optional exercises earn no points.
* Assign your answer to the `answer_…` variable, and do not rename it.
* The next cell checks your answer. "✔ Passed." means that it earns the point.
* Import only the standard library, numpy, scipy, matplotlib, torch and what the lesson itself imports, unless your
  instructor allows more. Servers and Anaconda have other packages, such as pandas, which the grader may lack.
* The grader runs your notebook without a network or a GPU, and with only the files that you submit.
* By default, it allows {limits.seconds:g} seconds per cell, {limits.memory:g} GB of memory and a notebook of {size} MB.
  Keep long experiments out of the cells with your answers. If a package or a limit may have cost you a point, your
  grade stays open until your instructor decides.
* You can try as often as you like.

## Submit a notebook

1. Choose *Kernel → Restart Kernel and Run All Cells…* and confirm that the checks still pass.
2. Save the notebook with Ctrl+S (Cmd+S on a Mac).
3. Submit the `.ipynb` file itself. A PDF, an HTML export or a screenshot cannot be graded.
"""


def format_instructions(origin: Origin) -> str:
    """Return the text of START.md for a handout that installs minilayup from ``origin``."""
    return TEMPLATE.format(
        index=CPU_TORCH_INDEX,
        requirement=origin.format_requirement("lab"),
        limits=DEFAULT_LIMITS,
        size=MAX_NOTEBOOK_BYTES // 10**6,
    )
