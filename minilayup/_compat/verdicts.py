"""A legacy predicate on the strings of `Comparison.verdicts`. The package itself uses `Comparison.rank`."""


def is_good(verdict: str | None) -> bool:
    """Return whether a string from `Comparison.verdicts` marks the best method or one not significantly behind it."""
    return verdict is not None and verdict.startswith(("fastest", "best", "unclear"))
