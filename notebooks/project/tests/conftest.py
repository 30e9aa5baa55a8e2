"""The points per part, which pytest prints after the tests. Each test earns an equal share of its part's points."""

import pytest
import torch
from reference import check_gossips

# file: (title, points, number of tests)
PARTS = {
    "test_1_sync.py": ("Part 1: one all-reduce per step", 12, 3),
    "test_2_overlap.py": ("Part 2: overlap", 12, 3),
    "test_3_layerwise.py": ("Part 3: layer-wise updates", 12, 3),
    "test_4_gossip.py": ("Part 4: gossip", 36, 9),
    "test_5_race.py": ("Part 5: the race", 8, 1),
}

torch.set_num_threads(1)  # The ranks share few cores, and a pool of threads would not survive their fork.


@pytest.fixture(scope="session")
def requires_gossip():
    """Fail a test unless the ranks gossip at all. Independent replicas also learn, never wait and lose no update."""
    check_gossips()


def pytest_terminal_summary(terminalreporter):
    passed = [report.location[0] for report in terminalreporter.stats.get("passed", [])]
    failed = [report.location[0] for kind in ("failed", "error") for report in terminalreporter.stats.get(kind, [])]
    terminalreporter.section("points")
    total = 0
    for file, (title, points, num_tests) in PARTS.items():
        num_passed = sum(path.endswith(file) for path in passed)
        num_run = num_passed + sum(path.endswith(file) for path in failed)
        earned = points * num_passed // num_tests
        total += earned
        note = "" if num_run == num_tests else f"  ({num_tests - num_run} of {num_tests} tests not run)"
        if num_run:
            terminalreporter.line(f"{title:<32}{earned:>3} of {points}{note}")
    terminalreporter.line(f"Total: {total} of {sum(points for _, points, _ in PARTS.values())}")
