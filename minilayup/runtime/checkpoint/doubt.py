"""Doubtful states, which never replace an existing checkpoint. They are written to a side file next to it."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ...errors import DIVERGENCE_ADVICE, DataError
from .file import read, write


def write_with_doubt(path: str | Path, state: dict[str, Any], find_doubt: Callable[[Path], str]) -> tuple[Path, str]:
    """Write a checkpoint, or the side file if the state is doubtful and a checkpoint exists.

    Args:
        path: The checkpoint file.
        state: The state to write. Its "doubt" entry, if any, says why training may have diverged.
        find_doubt: Function from the existing file to any other reason for keeping it, or an empty string. It is
            called just before the rename, because another rank may replace the file during a slow write.

    Returns:
        The file that was written and, if that is the side file, a message that names both.
    """
    message = ""

    def choose_destination(checkpoint: Path) -> Path:
        nonlocal message
        doubt = ""
        checked = None
        while not doubt and (version := get_file_version(checkpoint)) not in (None, checked):
            checked = version  # Reading a large file takes long enough for it to be replaced again.
            doubt = state.get("doubt") or _describe_other_weights(state, checkpoint) or find_doubt(checkpoint)
        if not doubt:
            return checkpoint
        side = checkpoint.with_name(f"{checkpoint.stem}.doubtful{checkpoint.suffix}")
        message = f"{doubt}, so {checkpoint} is unchanged. The state after {state['samples']:,} samples is in {side}."
        if state.get("doubt"):
            message += f" {DIVERGENCE_ADVICE}"
        return side

    destination = write(path, state, choose_destination)
    return destination if message else Path(path).expanduser(), message


def _describe_other_weights(state: dict[str, Any], checkpoint: Path) -> str:
    """Return a doubt if a run with other frozen weights would replace a file that it has not written itself."""
    if state.get("has_other_frozen_weights") and get_attempts(state) != get_attempts(read_existing(checkpoint)):
        return "The run resumed with other frozen weights"
    return ""


def get_file_version(path: Path) -> tuple[int, int] | None:
    """Return a value that changes when a file is replaced, or None if the file is missing or empty."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return (status.st_ino, status.st_mtime_ns) if status.st_size else None


def read_existing(path: Path) -> dict[str, Any]:
    """Return the state in a file, which is empty if the file is missing or damaged."""
    try:
        state = read(path)
    except DataError:
        return {}
    return state if isinstance(state, dict) else {}


def get_attempts(state: dict[str, Any]) -> list[str]:
    """Return an identifier for each call of `train` or `resume` that has led to a state, oldest first."""
    return state.get("attempts") or [f"{state.get('samples')} {state.get('seconds')}"]  # Older files have none.


def is_continuation(state: dict[str, Any], earlier: dict[str, Any]) -> bool:
    """Return whether ``state`` belongs to the same run as ``earlier``, and has come at least as far."""
    attempts = get_attempts(earlier)
    return get_attempts(state)[: len(attempts)] == attempts and state["samples"] >= earlier["samples"]


def describe_split(state: dict[str, Any], existing: dict[str, Any]) -> str:
    """Return a doubt if other ranks wrote ``existing`` after losing a rank of ``state``, or an empty string."""
    if get_attempts(state) != get_attempts(existing):
        return ""
    ours = set(state["ranks"])
    theirs = set(existing["ranks"])
    lost = sorted(rank for rank in existing["lost"] if str(rank) in ours - theirs)
    is_larger_side = ours.isdisjoint(theirs) and len(ours) > len(theirs)  # Otherwise the state predates the split.
    return f"Other ranks have continued without ranks {lost}" if lost and not is_larger_side else ""
