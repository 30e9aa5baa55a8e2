"""The rules that protect an existing file from a new checkpoint.

A doubtful state never replaces a checkpoint, and is written to a side file next to it. A file that a state does not
continue is renamed instead of being replaced.

That includes another run's checkpoint or side file, a later checkpoint of the same run, a damaged file and another
program's file. Runs that save to the same path at the same time keep each other's checkpoints, provided that the file
system has locks. If the path is a symbolic link, its target is replaced, and the other files go to the target's folder.

A new checkpoint gets the permissions and the group of the file that it replaces. Each save also withdraws any wider
access to the side files that it uses, including shared frozen weights, if the user owns them.

A lost rank may still be running and try to save. Its state is doubtful if it knows that it was declared lost, if the
checkpoint lists it as lost, or if the job has resumed and saved without it. After a network split, the side with more
ranks keeps the checkpoint. In a tie, the side that saves first keeps it.
"""

import itertools
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from ...data.batches import tensors
from ...errors import DIVERGENCE_ADVICE, DataError, warn
from ...weights.copying import hash_tensors
from .file import FileVersion, get_file_version, limit_permissions, read, write
from .frozen import hash_text, omit_frozen_weights, write_frozen_weights


def write_with_doubt(
    path: str | Path,
    state: dict[str, Any],
    find_doubt: Callable[[Path], str],
    written: dict[Path, FileVersion | None] | None = None,
) -> tuple[Path, str]:
    """Write a checkpoint, or the side file if the state is doubtful and a checkpoint exists, and the frozen weights.

    Args:
        path: The checkpoint file.
        state: The state to write. Its "doubt" entry, if any, says why training may have diverged.
        find_doubt: Function from the existing file to any other reason for keeping it, or an empty string. It is
            called just before the rename, because another rank may replace the file during a slow write.
        written: The version of each file that the same run has written, which this updates. They are not read again.

    Returns:
        The file that was written, and a message if that is the side file or its frozen weights could not be written.
    """
    versions = {} if written is None else written
    destination = Path()
    doubt = ""
    kept = None

    def rename(temporary: Path, checkpoint: Path) -> None:
        nonlocal destination, doubt, kept
        checked = None
        while not doubt and (version := get_file_version(checkpoint)) not in (None, checked):
            checked = version  # Without locks, the file may be replaced again while it is read.
            doubt = state.get("doubt") or find_doubt(checkpoint)
        destination = checkpoint.with_stem(f"{checkpoint.stem}.doubtful") if doubt else checkpoint
        limit_permissions(temporary, destination)

        is_known = get_file_version(destination) in (None, versions.get(destination))
        versions[destination] = get_file_version(temporary)
        if is_known or is_continuation(state, read_existing(destination)):
            os.replace(temporary, destination)
        else:
            kept = _replace_and_keep(temporary, destination)

    write(path, omit_frozen_weights(state), rename)
    # The trained weights come first, because the disk or the time before SIGKILL may not suffice for a base model.
    message = write_frozen_weights(destination, state, versions)
    if kept:
        warn(f"This run does not continue the file that was at {destination}. That file is now {kept}.")
    if not doubt:
        return Path(path).expanduser(), message

    outcome = f"{doubt}, so {path} is unchanged. The state after {state['samples']:,} samples is in {destination}."
    return destination, " ".join(filter(None, [outcome, state.get("doubt") and DIVERGENCE_ADVICE, message]))


def _replace_and_keep(temporary: Path, path: Path) -> Path:
    """Rename ``run.pt`` to the first free name of ``run.1.pt``, ``run.2.pt`` and so on, and put a file in its place."""
    for number in itertools.count(1):
        kept = path.with_stem(f"{path.stem}.{number}")
        with suppress(FileExistsError):
            kept.touch(exist_ok=False)  # This reserves the name.
            break
    try:
        os.replace(path, kept)
    except OSError:
        kept.unlink()
        raise
    try:
        os.replace(temporary, path)
    except OSError:
        os.replace(kept, path)
        raise
    return kept


def read_existing(path: Path) -> dict[str, Any]:
    """Return the state in a file, possibly without reading its tensors. It is empty if the file cannot be loaded."""
    try:
        state = dict(torch.load(path, map_location="cpu", weights_only=True, mmap=True))["state"]
    except Exception:  # The type depends on the file. It may have format 1, or be on a file system without mmap.
        try:
            state = read(path)
        except DataError:
            return {}
    return state if isinstance(state, dict) else {}


def get_attempts(state: dict[str, Any]) -> list[str]:
    """Return an identifier for each call of `train` or `resume` that has led to a state, oldest first."""
    return state.get("attempts") or [hash_text(hash_tensors(tensors(state.get("memory"))))]  # Older files have none.


def is_continuation(state: dict[str, Any], earlier: dict[str, Any]) -> bool:
    """Return whether ``earlier`` is the checkpoint that a state's attempt resumed from, or one that it has passed."""
    if "samples" not in earlier:
        return False
    attempts = get_attempts(state)
    earlier_attempts = get_attempts(earlier)
    if attempts != earlier_attempts:
        return attempts[:-1] == earlier_attempts and state.get("resumed_at") == earlier["samples"]
    # After a network split, each side counts the ranks of the other as lost.
    return state["samples"] >= earlier["samples"] and not any(str(rank) in state["ranks"] for rank in earlier["lost"])


def describe_split(state: dict[str, Any], existing: dict[str, Any]) -> str:
    """Return a doubt if other ranks wrote ``existing`` after losing a rank of ``state``, or an empty string."""
    if get_attempts(state) != get_attempts(existing):
        return ""
    ours = set(state["ranks"])
    theirs = set(existing["ranks"])
    lost = sorted(rank for rank in existing["lost"] if str(rank) in ours - theirs)
    is_larger_side = ours.isdisjoint(theirs) and len(ours) > len(theirs)  # Otherwise the state predates the split.
    return f"Other ranks have continued without ranks {lost}" if lost and not is_larger_side else ""
