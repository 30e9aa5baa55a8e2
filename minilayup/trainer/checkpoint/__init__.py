"""Checkpoints: the file format, and what a run stores in it."""
