"""The figure of lesson 03, and the simulation of two threads that the lesson's exercises are checked against."""

from typing import NamedTuple

from .browser import Living

START = 64.0  # Initial value of the shared weight w. The loss is w²/2, so the gradient is w.
ETA = 0.25  # Learning rate.
OPERATIONS = ("read", "compute", "write")
WRITES = ("add in place", "store a copy")


class Interleaving(Living):
    """The browser figure of lesson 03: how two threads interleave their reads and writes."""

    placeholder = "Lesson 03: a timeline of two threads that read and write one shared weight."
    module = "interleaving"


class ThreadStep(NamedTuple):
    """One operation of a thread and the shared state after it.

    Attributes:
        kind: ``"read"``, ``"compute"`` or ``"write"``.
        update: Name of the update that the operation belongs to, such as ``"A1"``.
        w: The shared weight.
        staleness: Staleness of a write, or -1 for other operations.
        kept: Names of the updates that ``w`` contains.
        lost: Number of updates that have been written, but that ``w`` does not contain.
    """

    kind: str
    update: str
    w: float
    staleness: int
    kept: frozenset[str]
    lost: int


def interleave(moves: str, write: str) -> list[ThreadStep]:
    """Simulate threads A and B updating one shared weight in a given order.

    Args:
        moves: The thread that executes each operation, such as ``"ABABAB"``.
        write: ``"add in place"`` subtracts ``ETA * gradient`` from the current weight. ``"store a copy"`` subtracts it
            from the value that the thread read, and overwrites the weight with the result.
    """
    w = START
    version = 0
    kept = frozenset[str]()
    counts = {"A": 0, "B": 0}
    snapshots = {}  # The weight, version and contained updates that each thread last read.

    steps = []
    for thread in moves:
        kind = OPERATIONS[counts[thread] % 3]
        update = f"{thread}{counts[thread] // 3 + 1}"
        counts[thread] += 1

        staleness = -1
        if kind == "read":
            snapshots[thread] = w, version, kept
        read_w, read_version, read_kept = snapshots[thread]
        if kind == "write":
            staleness = version - read_version
            if write == "store a copy":
                w = read_w
                kept = read_kept
            w -= ETA * read_w
            version += 1
            kept |= {update}
        steps.append(ThreadStep(kind, update, w, staleness, kept, lost=version - len(kept)))
    return steps
