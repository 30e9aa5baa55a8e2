"""Tests for the warning about machines that cannot time a race reliably."""

import pytest

from minilayup.experiments.race import cpu_headroom


def test_small_or_busy_machine_gets_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cpu_headroom, "machine_info", lambda: {"cores": 2})
    assert cpu_headroom.check_cpu_headroom(4).startswith("This machine has 2 cores for 4 workers")
    monkeypatch.setattr(cpu_headroom, "measure_core_share", lambda threads: 0.5)
    assert "each worker gets 50% of a core" in cpu_headroom.check_cpu_headroom(2)
    monkeypatch.setattr(cpu_headroom, "measure_core_share", lambda threads: 0.99)
    assert cpu_headroom.check_cpu_headroom(2) == ""


def test_measured_share_is_at_most_one_core() -> None:
    assert 0 < cpu_headroom.measure_core_share(2, seconds=0.05) <= 1.01
