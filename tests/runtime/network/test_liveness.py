"""Between two contexts, ranks wait for a late rank as long as PyTorch does, but not for a dead one."""

import pytest
from ranks import outcome

from minilayup.loops.peer_group import START_TIMEOUT


def test_late_rank_is_awaited(tmp_path):
    assert START_TIMEOUT == 30 * 60
    reports = outcome(2, "late", "1", str(tmp_path / "store"), script="between_contexts")
    assert [report["error"] for report in reports] == ["", ""]


@pytest.mark.sampled
@pytest.mark.parametrize(("event", "rank"), [("exits", 1), ("killed", 0)])  # Rank 0 also hosts the rendezvous store.
def test_dead_rank_is_noticed(event, rank, tmp_path):
    survivor = outcome(2, event, str(rank), str(tmp_path / "store"), script="between_contexts")[1 - rank]
    assert f"Rank {rank} has exited" in survivor["error"]
    assert survivor["code"] == 0
