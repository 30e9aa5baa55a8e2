"""`lu.launch` sets up its processes as torchrun does."""

import loops
import pytest

import minilayup as lu


def test_launch_returns_the_value_of_each_rank():
    assert lu.launch(loops.get_rank_and_thread_count, 2) == [[0, 1], [1, 1]]


def test_ranks_have_independent_rngs_and_can_start_data_loader_workers():
    first, second = lu.launch(loops.use_rngs_and_data_loader, 2)
    assert first["sum"] == second["sum"] == 56
    assert set(first["draws"]).isdisjoint(second["draws"])


def test_invalid_arguments_are_rejected():
    with pytest.raises(lu.ArgumentError, match=r"(?i)the function.*%%writefile"):
        lu.launch(lambda: None)
    with pytest.raises(lu.ArgumentError, match="ranks=0"):
        lu.launch(loops.get_rank_and_thread_count, 0)
