"""`minilayup.core` on GPUs, alone and through `minilayup.train`."""

import re
from pathlib import Path

import pytest
import torch
from both_drivers import RUNTIME_METHODS, local_sgd, train_with_both_drivers
from core_cases import (
    METHODS,
    OPTIONS,
    SEQUENCES,
    Recurrent,
    encode,
    loss,
    make_data,
    make_model,
    sequence_loss,
)
from gpus import ONE_GPU, TWO_GPUS, gpu, placements, simulated_only, two_gpus

import minilayup as lu
from minilayup import core
from minilayup.core import gossip


@placements
@pytest.mark.parametrize("name", [*METHODS, "local_sgd"])
def test_both_drivers_give_the_same_weights(name, devices, monkeypatch):
    if name.startswith("layup"):  # A peer does not wait for gossip, so the next turn would race with it.
        for run_class in (core.Run, lu.Run):
            put = run_class.put
            monkeypatch.setattr(run_class, "put", lambda *args, put=put: (put(*args), *map(gpu.synchronize, devices)))
    alone, runtime = train_with_both_drivers(name, devices)
    assert alone[0].weight.device == torch.device(devices[0])
    torch.testing.assert_close(alone.cpu().state_dict(), runtime.cpu().state_dict())


def shuffle_on(device):
    """Yield batches that kernels compute from state on a GPU, on the stream of whichever thread asks."""
    x, y = (tensor.to(device) for tensor in make_data())
    for _ in range(10):
        for indices in torch.randperm(len(x)).to(device).split(16):
            yield x[indices], y[indices]


@pytest.mark.ci_cases("*-cpu-two GPUs", "layup-*")
@simulated_only
@placements
@pytest.mark.parametrize("source", ["cpu", ONE_GPU[0]])
@pytest.mark.parametrize("name", [*METHODS, "local_sgd"])
def test_methods_learn_and_race_only_on_weights(name, source, devices, races):
    function, workers = METHODS.get(name, (local_sgd, 2))
    method = RUNTIME_METHODS.get(name, lu.LocalSGD(2))

    def tagged(run):
        functions = function(run)
        for replica in run.replicas:
            for layer in replica.layers:
                for tensor in (layer.flat, layer.gossip_scale, run._momentum_buffers[layer][0]):
                    gpu.tag(tensor, "weights")
        return functions

    def on_batch(index, run):
        if index % 50 == 0 and not method.synchronous:
            run.average()

    devices = devices[: method.replicas]
    options = {**OPTIONS, "lr": 0.05, "workers": workers, "devices": devices, "on_batch": on_batch}
    trained = core.train(make_model(), loss, shuffle_on(source), tagged, **options)
    assert loss(trained.cpu(), make_data()) < 0.6 * loss(make_model(), make_data())
    found = races()
    assert [label for label in found if not label.startswith("weights")] == []
    assert bool(found) is not method.synchronous


@two_gpus
def test_gossip_runs_on_side_streams_of_both_gpus(monkeypatch):
    pass_streams = set()
    gossip_streams = set()

    def recording_loss(model, batch):
        pass_streams.add(gpu.current_stream())
        return loss(model, batch)

    def average(mine, theirs, scale):
        assert {str(mine.device), str(theirs.device)} == set(TWO_GPUS)
        gossip_streams.update(map(gpu.current_stream, TWO_GPUS))

    monkeypatch.setattr(gossip, "average", average)
    core.train(make_model(), recording_loss, shuffle_on("cpu"), core.layup, workers=2, devices=TWO_GPUS)
    assert len(gossip_streams) == 2 * len(pass_streams) > 0
    assert not gossip_streams & {*pass_streams, *map(gpu.default_stream, TWO_GPUS)}


@two_gpus
def test_unused_device_is_rejected():
    with pytest.raises(ValueError, match="at most one per replica, so 1"):
        core.train(make_model(), loss, shuffle_on("cpu"), core.hogwild, workers=2, devices=TWO_GPUS)


@two_gpus
def test_readme_example_runs_with_the_devices_in_its_comment(capsys):
    readme = (Path(__file__).parents[2] / "README.md").read_text("utf-8")
    example = re.search(r"```python\n(.*?)```", readme, re.DOTALL)[1]
    example, count = re.subn(r"\)  # on GPUs: .*", f", devices={TWO_GPUS})", example)
    exec(example, {})
    assert count == 1
    assert int(re.search(r"(\d+)%", capsys.readouterr().out)[1]) > 70


def test_encoded_and_packed_batches_train_as_on_the_cpu(no_tf32):
    batch = encode(SEQUENCES)
    model = Recurrent()
    on_gpu, on_cpu = (core.train(model, sequence_loss, [batch] * 3, core.layup, devices=d) for d in (ONE_GPU, ["cpu"]))
    torch.testing.assert_close(on_gpu.cpu().state_dict(), on_cpu.state_dict(), rtol=1e-4, atol=1e-5)
    assert batch.packed.data.is_cpu
