"""`minilayup.core` on GPUs, alone and as the code that `minilayup.train` executes."""

import ast
import re
import sys
import threading
from collections import defaultdict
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
from gpus import ONE_GPU, TWO_GPUS, gpu, placements, simulated_only, small_task, two_gpus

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


def test_runtime_executes_most_of_the_core(note):
    folder = Path(core.__file__).parent
    executed = defaultdict(set)

    def trace(frame, event, argument):
        if frame.f_code.co_filename.startswith(str(folder)):
            executed[frame.f_code.co_filename].add(frame.f_lineno)
            return trace

    previous = sys.gettrace(), threading.gettrace()
    sys.settrace(trace)
    threading.settrace(trace)
    try:
        for method in RUNTIME_METHODS.values():
            lu.train(small_task(), method, samples=512, devices=ONE_GPU, progress=False)
        task = lu.Task(Recurrent, SEQUENCES, SEQUENCES, sequence_loss, collate_fn=encode)
        lu.train(task, lu.SGD(), samples=8, batch_size=4, devices=ONE_GPU, progress=False)
        with pytest.raises(lu.Diverged):
            lu.train(small_task(), lu.PDASGD(), samples=5120, lr=1e30, devices=ONE_GPU, progress=False)
    finally:
        sys.settrace(previous[0])
        threading.settrace(previous[1])

    is_executed = []
    for path in set(folder.glob("*.py")) - {folder / "run.py"}:
        functions = [node for node in ast.walk(ast.parse(path.read_bytes())) if isinstance(node, ast.FunctionDef)]
        statements = {node for function in functions for node in ast.walk(function) if isinstance(node, ast.stmt)}
        docstrings = {function.body[0] for function in functions if ast.get_docstring(function)}
        is_executed += [node.lineno in executed[str(path)] for node in statements - docstrings - set(functions)]
    note("statements of the core outside run.py that lu.train executes", f"{sum(is_executed)} of {len(is_executed)}")
    assert sum(is_executed) >= 0.8 * len(is_executed)
