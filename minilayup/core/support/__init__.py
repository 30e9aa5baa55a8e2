"""Checks of arguments, and support for unusual models. No method relies on this folder, so you can skip it."""
