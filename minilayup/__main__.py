"""Entry point for ``python -m minilayup``, which is equivalent to the ``minilayup`` command."""

from .cli import app

app(prog_name="minilayup")
