"""The tuned hyperparameters of `minilayup race`, which ``bench/tune_race.py`` writes."""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from ...errors import DataError
from ...methods import Method
from ...rules import SGD, Rule
from ..tuning import describe_values

Tuned = dict[str, tuple[Method, Rule]]


def read_tuned(path: Path, methods: Mapping[str, Method], workers: int | None, condition: str) -> tuple[Tuned, str]:
    """Apply the stored hyperparameters to the methods of a race.

    Args:
        path: The file of tuned values.
        methods: The methods by name, in the order in which they were tuned.
        workers: Number of workers, or None for the preview. The nearest tuned number is used.
        condition: "equal" (no straggler) or "slowed" (one straggler).

    Returns:
        Each method with its optimizer, and a table note that explains the tuning.
    """
    try:
        tuning = json.loads(path.read_text(encoding="utf-8"))
        nearest = workers and min(map(int, tuning["workers"]), key=lambda count: (abs(count - workers), count))
        stored = (tuning["workers"][str(nearest)] if workers else tuning["preview"])[condition]
        tuned: Tuned = {}
        descriptions = []
        for name, values in zip(methods, stored.values(), strict=True):
            edges = values.pop("edges")
            descriptions.append(f"{name}: {describe_values(values, edges)}")
            rule = SGD(lr=values.pop("lr"), momentum=values.pop("momentum"))
            tuned[name] = replace(methods[name], **values), rule  # type: ignore[type-var]
        note = (
            f"Learning rates, momentum and main parameters were tuned with {tuning['configurations']} configurations "
            f"per method, with {'one' if condition == 'slowed' else 'no'} straggler, on the virtual clock with model "
            f"{'cnn' if workers else 'small-mlp'} (seeds: {tuning['seeds']}); '(edge)' marks the edge of a grid. "
            f"{'; '.join(descriptions)}."
        )
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise DataError(
            f"The tuned learning rates cannot be read from {path} ({error}). Recreate them with bench/tune_race.py."
        ) from None

    if nearest != workers:
        note += f" They were tuned for {nearest} workers, not for {workers}."
    return tuned, note
