"""Every CPU cell of the support matrix is true. tests/gpu/test_device_matrix.py checks the GPU columns."""

import pytest

import minilayup as lu
from tests.project.support_matrix import can_train, read_matrix

MATRIX = read_matrix()


def test_matrix_lists_every_method():
    assert set(MATRIX) == {method.__name__ for method in lu.methods.BY_NAME.values()}


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["virtual", "threads", pytest.param("processes", marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", MATRIX)
def test_single_node_engines_match_matrix(name, engine):
    assert can_train(name, engine) == MATRIX[name][engine]


@pytest.mark.slow
@pytest.mark.parametrize("name", MATRIX)
def test_torchrun_engine_matches_matrix(name):
    assert lu.launch(can_train, 2, name, "torchrun") == [MATRIX[name]["torchrun"]] * 2
