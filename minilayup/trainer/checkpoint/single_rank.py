"""Checkpoints that hold the state of a single rank, which is all that ranks other than the leader have."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from ...errors import DataError, warn
from .file import check_writable, write
from .frozen import omit_frozen_weights, write_frozen_weights
from .overwrite import read_existing, write_with_doubt


def write_single_rank(path: str | Path, state: dict[str, Any]) -> Path:
    """Write one rank's checkpoint, unless the file holds other ranks' state. The leader may be writing it right now."""
    checkpoint = Path(os.path.realpath(check_writable(path)))
    path = Path(path).expanduser()
    if not path.exists() and _create(checkpoint, state):
        message = write_frozen_weights(checkpoint, state, {})
    elif _read_ranks(path) <= set(state["ranks"]):
        path, message = write_with_doubt(path, state, lambda _: "")
    else:
        message = (
            f"This rank did not replace {path}, because only the leader has the state of all ranks. "
            "Call save() where result.settings['rank'] == result.settings['leader']."
        )
    if message:
        warn(message)
    return path


def _create(path: Path, state: dict[str, Any]) -> bool:
    """Try to write a checkpoint without replacing a file, and return whether that succeeded."""
    with suppress(DataError):  # Any cause but an existing file or a lack of hard links recurs in the next attempt.
        write(path, omit_frozen_weights(state), os.link)  # Unlike a rename, this fails if the leader was faster.
        return True
    return False


def _read_ranks(path: Path) -> set[str]:
    """Return the ranks whose state a file holds. A missing or damaged file holds none."""
    state = read_existing(path)
    return set(state.get("ranks") or ["0"]) if state else set()
