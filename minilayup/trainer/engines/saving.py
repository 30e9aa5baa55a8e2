"""The saving policy: whether a run's state becomes its checkpoint, goes to the side file, or is not written."""

import secrets
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from ...errors import DIVERGENCE_ADVICE, ArgumentError, DataError, Diverged, WorkerLost, warn
from ..checkpoint.file import FileVersion, check_writable, get_file_version
from ..checkpoint.group import Group
from ..checkpoint.overwrite import describe_split, get_attempts, is_continuation, read_existing, write_with_doubt
from ..checks.divergence import Health
from ..results.evaluate import Evaluator


class Saver:
    """The writer of one run's checkpoints. All ranks construct and call it together, and the leader writes.

    Args:
        path: The checkpoint file, or None.
        state: The checkpoint that the run resumes from, or None.
        group: The ranks of the run.

    Attributes:
        path: The absolute path, or None.
        is_active: Whether any rank has a path.
        attempts: The `get_attempts` of this run's states.
        has_reported_health: Whether the latest `save` has given a defect or a doubt in its `Health` as the reason.

    Raises:
        DataError: If the leader cannot write to ``path``.
    """

    def __init__(self, path: Path | None, state: dict[str, Any] | None, group: Group) -> None:
        error = ""
        if path is not None:
            try:
                path = check_writable(path)
            except DataError as caught:
                error = str(caught)
        errors, has_paths, identifiers = zip(*group.all_gather([error, path is not None, secrets.token_hex(8)]))
        if errors[0]:  # The folder need not exist on the other nodes.
            raise DataError(errors[0])

        self.path = path
        self.is_active = any(has_paths)
        self.attempts = [*(get_attempts(state) if state else []), identifiers[0]]
        self.has_reported_health = False
        self._group = group
        self._written: dict[Path, FileVersion | None] = {}

    def save(
        self, get_state: Callable[[], dict[str, Any]], evaluator: Evaluator, health: Health, has_failed: bool
    ) -> tuple[dict[str, Any], str]:
        """Save a paused or finished run.

        Args:
            get_state: Function that collects the run's state.
            evaluator: The run's evaluator.
            health: The result of `check_health`.
            has_failed: Whether a callback has raised an exception on this rank.

        Returns:
            The state, and why it is not the checkpoint now, or an empty string.
        """
        has_failed = any(self._group.all_gather(has_failed))
        self.has_reported_health = bool(health.defect)
        while True:
            state = get_state()
            if health.defect:
                reason = f"Training diverged: {health.defect}. Any earlier checkpoint is unchanged. {DIVERGENCE_ADVICE}"
                return state, _describe_failure(state, reason)

            message, is_in_side_file = self._write(state, has_failed) if evaluator.complete else (None, False)
            try:
                outcomes = self._group.all_gather([message, is_in_side_file])
            except WorkerLost:
                if message:
                    warn(message)
                raise
            for message, is_in_side_file in outcomes:
                if message is not None:  # This rank is the leader.
                    self.has_reported_health = is_in_side_file and bool(health.doubt)
                    return state, message
            if evaluator.run.synchronous:
                return state, _describe_failure(state, "The leader rank was lost.")
            self._group.gather_again()

    def _write(self, state: dict[str, Any], has_failed: bool) -> tuple[str, bool]:
        """Return why the state is not the complete checkpoint, if so, and whether it is in the side file."""
        if self.path is None:
            return _describe_failure(state, "The leader rank has no save= path."), False
        try:
            path, message = write_with_doubt(
                self.path, state, partial(self._find_doubt, state, has_failed), self._written
            )
        except (ArgumentError, DataError) as error:
            return _describe_failure(state, str(error)), False
        return message, path != self.path

    def _find_doubt(self, state: dict[str, Any], has_failed: bool, checkpoint: Path) -> str:
        if not state["samples"] and not state["stopped_early"]:
            return "Training had not started"
        if has_failed and not is_continuation(state, read_existing(checkpoint)):
            return "The existing checkpoint is from another run"
        if state["ranks"] and (state["lost"] or get_file_version(checkpoint) != self._written.get(checkpoint)):
            existing = read_existing(checkpoint)
            if self.attempts[-1] in get_attempts(existing)[:-1]:
                return "The job was restarted without this process"
            if doubt := describe_split(state, existing):
                return doubt
        return "This rank was evicted" if self._group.is_evicted else ""


def refuse_to_save(defect: str) -> NoReturn:
    """Raise the error of `Result.save` for a state from which training could not continue."""
    raise Diverged(
        f"Training could not continue from a checkpoint of this run: {defect}. "
        "To keep the weights anyway, use torch.save(result.model.state_dict(), path)."
    )


def _describe_failure(state: dict[str, Any], reason: str) -> str:
    return f"No checkpoint was written at {state['samples']:,} samples. {reason}"
