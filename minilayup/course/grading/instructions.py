"""START.md, which tells students how to begin and how to hand in."""

from __future__ import annotations

from urllib.parse import urlsplit

SMALL_TORCH = "https://download.pytorch.org/whl/cpu"  # where pip finds PyTorch without CUDA's 5 GB

# The environment's own Python is called by its path: activating it differs in each shell, and PowerShell may refuse it.
START = """# Start here

## Install, once

You need Python 3.10 or newer. Open a terminal in this folder.

On Windows type, line by line:

```
py -m venv env
env\\Scripts\\python -m pip install torch torchvision --index-url TORCH
env\\Scripts\\python -m pip install "PACKAGE"
```

On macOS and Linux:

```
python3 -m venv env
env/bin/python -m pip install torch torchvision --index-url TORCH
env/bin/python -m pip install "PACKAGE"
```

This takes some minutes. You need no GPU.

## Open the notebooks

* Windows: `env\\Scripts\\python -m jupyterlab`
* macOS and Linux: `env/bin/python -m jupyterlab`

A page opens in your browser. Click a notebook on the left. Run its cells from top to bottom with Shift+Enter.

## What counts

* Exercises that say **graded** count: one point each. The optional ones do not.
* Put your answer where `answer_…` stands, and keep that name. The cell below checks it: "✔ Passed." is a point.
* You may try as often as you like.

## Hand in

1. Choose *Kernel → Restart Kernel and Run All Cells…* Look at the checks once more.
2. Save: Ctrl+S, on a Mac Cmd+S.
3. Hand in the notebook itself, the file that ends with `.ipynb`. A PDF, a web page or a picture of it cannot be graded.
"""
MISSING = "ADDRESS"  # stands where the instructor has to write one


def start_text(home: str) -> str:
    """The text of START.md.  home: web address of the repository."""
    return START.replace("TORCH", SMALL_TORCH).replace("PACKAGE", package(home))


def package(home: str) -> str:
    """What pip installs; from GitHub as an archive, for which nobody needs Git."""
    address = home.rstrip("/").removesuffix(".git")
    if not home:
        source = MISSING
    elif urlsplit(home).hostname == "github.com":
        source = f"{address}/archive/HEAD.zip"
    else:
        source = f"git+{address}"
    return f"minilayup[lab] @ {source}"
