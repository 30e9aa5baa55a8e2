"""Write a small run cache and a results.json with an earlier release, for ``test_release_fixtures.py``.

Usage: ``PYTHONPATH=<checkout of the release> python make_release_fixtures.py releases/<commit>``
"""

import sys
from pathlib import Path

import minilayup as lu


def run_sweep(cache: Path) -> lu.Sweep:
    """Train one run that converges and one that diverges, using only calls that every release supports."""
    return lu.sweep(
        lu.tasks.quadratic(eigenvalues=(1.0,)),
        {"stable": lu.LayUp(2), "unstable": lu.SGD()},
        {"straggler": {"slow": {1: 2.0}}},
        rule={"stable": lu.rules.SGD(0.5), "unstable": lu.rules.SGD(1e30)},
        target=0.01,
        samples=32,
        batch_size=4,
        evaluate_every=16,
        seeds=1,
        engine="virtual",
        cache=cache,
        progress=False,
    )


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    run_sweep(folder / "cache").to_json(folder / "results.json")
