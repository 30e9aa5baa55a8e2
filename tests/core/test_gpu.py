"""Which stream work is launched on, shown with mock streams, and that the CPU needs none.

``test_stream_rules.py`` and ``test_core.py`` in ``tests/gpu`` check the four rules on real or simulated GPUs. Run them
with ``make test-gpu``.
"""

from unittest import mock

import pytest
import torch

from minilayup.core import gpu

CPU = torch.device("cpu")
GPU_0 = torch.device("cuda:0")
GPU_1 = torch.device("cuda:1")


@pytest.fixture
def current(monkeypatch):
    """The current stream of two GPUs by index. The streams are mocks, which only record their calls."""
    streams = {0: mock.Mock(device_index=0), 1: mock.Mock(device_index=1)}
    accelerator = mock.MagicMock()
    accelerator.current_stream = streams.get
    accelerator.set_stream = lambda stream: streams.update({stream.device_index: stream})
    monkeypatch.setattr(gpu, "accelerator", accelerator)
    monkeypatch.setattr(gpu, "create_stream", lambda device: mock.Mock(device_index=device.index))
    return streams


def test_each_gpu_is_selected_once():
    assert list(gpu.select_gpus([GPU_1, CPU, GPU_0, torch.device("mps"), GPU_1])) == [GPU_1, GPU_0]


def test_stream_waits_for_the_previous_one_which_is_restored_afterward(current):
    previous = current[0]
    stream = gpu.create_stream(GPU_0)
    with gpu.use_stream(stream):
        assert current[0] is stream
        stream.wait_stream.assert_called_once_with(previous)
    assert current[0] is previous


def test_bound_function_runs_on_its_stream(current):
    stream = gpu.create_stream(GPU_0)
    function = gpu.bind_to_stream(lambda: current[0], stream)
    assert current[0] is not stream
    assert function() is stream


def test_each_sender_keeps_one_side_stream_per_gpu(current):
    side_streams = gpu.SideStreams()

    def get_gossip_streams(worker):
        with side_streams.use(worker, GPU_0, GPU_1):
            return set(current.values())

    streams = get_gossip_streams(worker=0)
    assert streams == get_gossip_streams(worker=0)
    assert streams.isdisjoint(get_gossip_streams(worker=1))
    assert streams.isdisjoint(current.values())


def test_gossip_on_the_cpu_creates_no_stream():
    side_streams = gpu.SideStreams()
    with side_streams.use(0, CPU, CPU):
        assert side_streams.get(0) == {}


def test_handoff_on_the_cpu_copies_nothing():
    tensor = torch.ones(2)
    taken, missing = gpu.TensorHandoff([tensor, None]).take(CPU)
    assert taken is tensor
    assert missing is None
