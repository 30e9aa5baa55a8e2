"""The CUDA stream helpers do nothing on the CPU. tests/gpu covers them on real or simulated GPUs."""

import torch

from minilayup.runtime.gpu.streams import PooledSideStreams, TensorHandoff, is_gpu, synchronize

CPU = torch.device("cpu")


def test_cpu_and_mps_are_not_gpus():
    assert not is_gpu(CPU)
    assert not is_gpu(torch.device("mps"))


def test_side_streams_and_synchronize_do_nothing_on_the_cpu():
    with PooledSideStreams()(0, CPU, CPU) as context:
        assert context is None
    synchronize([CPU, CPU])


def test_handoff_returns_cpu_tensors_without_copying():
    tensor = torch.zeros(2)
    assert TensorHandoff([tensor, None]).take(CPU) == [tensor, None]
    assert TensorHandoff([tensor]).take(None)[0] is tensor
