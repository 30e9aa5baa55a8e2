"""The GPU columns of the support matrix in docs/methods.md are true."""

import pytest
from gpus import ONE_GPU, TWO_GPUS, skip_unsupported_ddp, two_gpus

from tests.project.support_matrix import can_train, read_matrix

MATRIX = read_matrix()


@pytest.mark.ci_cases("*-devices1")
@pytest.mark.parametrize(
    ("column", "devices"), [("One GPU", ONE_GPU), pytest.param("Several GPUs", TWO_GPUS, marks=two_gpus)]
)
@pytest.mark.parametrize("name", MATRIX)
def test_gpu_support_matches_matrix(name, column, devices):
    skip_unsupported_ddp(name, devices)
    engine = "threads" if MATRIX[name]["threads"] else "processes"
    assert can_train(name, engine, devices) == MATRIX[name][column]
