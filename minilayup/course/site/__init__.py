"""The generator of the static course website."""

from .builder import build

__all__ = ["build"]
