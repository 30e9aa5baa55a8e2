"""The version, which pyproject.toml reads too. pip upgrades from a Git URL only if it has changed."""

__version__ = "0.24.0"
