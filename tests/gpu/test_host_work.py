"""What the host does for the GPUs: stream switches, events, and the programs that measure or avoid that work."""

from unittest import mock

import pytest
import torch
from gpus import ONE_GPU, TWO_GPUS, gpu, small_task, two_gpus

import minilayup as lu
from minilayup.core.gpu import create_stream, use_stream
from minilayup.experiments.benchmarks import host_cost, suite
from minilayup.experiments.race import report, runner
from minilayup.experiments.sweep import Sweep
from minilayup.runtime.gpu.streams import Streams
from tests.experiments.benchmarks.tiny import shrink_benchmarks


def get_selection():
    return gpu.current_device(), [gpu.current_stream(device) for device in TWO_GPUS]


@two_gpus
@pytest.mark.parametrize("order", [1, -1])
def test_use_stream_restores_the_streams_and_the_device_after_an_error(order):
    streams = [create_stream(torch.device(device)) for device in TWO_GPUS]
    before = get_selection()
    with pytest.raises(KeyError), use_stream(*streams[::order]):
        assert get_selection()[1] == streams
        raise KeyError
    assert get_selection() == before


@two_gpus
def test_runs_reuse_the_streams_of_a_gpu_whatever_the_order_of_their_threads():
    devices = list(map(torch.device, TWO_GPUS)) * 2
    assert set(map(Streams().new, devices)) == set(map(Streams().new, reversed(devices)))
    assert len(set(map(Streams().new, devices))) == 4


def test_pacing_creates_no_event_per_layer():
    def count_events(layers):
        with mock.patch.object(gpu, "Event", wraps=gpu.Event) as create:
            lu.train(small_task(), lu.SGD("layer"), samples=256, devices=ONE_GPU, layers=layers, progress=False)
        return create.call_count

    assert count_events("parameter") == count_events("module") > 0


@two_gpus
@pytest.mark.parametrize("library", ["train", "core"])
def test_host_cost_benchmark_uses_the_gpus(library, monkeypatch):
    devices = set()

    def loss(model, batch):
        devices.add(str(batch[0].device))
        return lu.tasks.classification_loss(model, batch)

    monkeypatch.setattr(host_cost, "classification_loss", loss)
    shrink_benchmarks(monkeypatch)
    result = host_cost.measure_host_cost(library, workers=2, pairs=1)
    assert devices == set(TWO_GPUS)
    assert gpu.get_device_name(0) in result.what
    assert " none " in suite.main_table({library: result})  # It has no bound.


@pytest.mark.ci_cases("GPU")
@pytest.mark.filterwarnings("ignore:The schedule keeps")  # This short race ends early in its warm-up.
@pytest.mark.parametrize("devices", [["cpu"], ONE_GPU], ids=["CPU", "GPU"])
def test_race_uses_the_fast_configuration_only_on_gpus_and_says_so(devices):
    race = Sweep("race")
    runner.run_race(race, model="mlp", samples=128, seeds=1, devices=devices)
    is_fast = devices == ONE_GPU
    runs = [run for comparison in race.comparisons.values() for (run,) in comparison.results.values()]
    assert {(run.settings["layers"] == "block", not run.trace.on) for run in runs} == {(is_fast, is_fast)}
    page = report.render_page(race)
    assert ("trace=False" in page) == ("Thread activity" not in page) == is_fast
