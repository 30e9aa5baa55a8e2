"""The stream rules of `minilayup.core.gpu`, in both drivers. The tests of synchronous methods cover rule 3.

Other tests allow races on weights, which would hide a missing wait. Here one worker trains, so nothing may race.
"""

from functools import partial

import pytest
from both_drivers import Wrapped
from core_cases import loss, make_batches, make_data, make_model
from gpus import ONE_GPU, gpu, placements, simulated_only

import minilayup as lu
from minilayup import core

pytestmark = simulated_only


def train_in_core(method, devices):
    core.train(make_model(), loss, make_batches(4), method, workers=2, devices=devices)


def train_in_runtime(method, devices):
    task = lu.Task(make_model(), make_data(), make_data(), loss)
    options = {"samples": 64, "batch_size": 16, "evaluate_every": 10**9, "trace": False, "progress": False}
    lu.train(task, Wrapped(method, 2, 2, 2), devices=devices, **options)


drivers = pytest.mark.parametrize("train", [train_in_core, train_in_runtime])


@drivers
def test_each_thread_and_each_view_has_its_own_stream(train, races):
    streams = {gpu.default_stream(0)}

    def method(run):
        def work(replica):
            view = run.view(replica, lambda *args: (streams.add(gpu.current_stream()), run.write(*args)))
            streams.add(gpu.current_stream())
            for batch in run.rounds(replica.worker):
                view.backward(view.forward(batch))
                replica.layers[0].flat.sum()  # On the thread's stream, which must wait for the pass.

        return [partial(work, run.replica(i)) for i in range(2)]

    train(method, ONE_GPU)
    assert len(streams) == 5
    assert races() == {}


@drivers
@placements
def test_gossip_runs_after_the_update_and_before_the_next_batch(train, devices, races):
    train(lambda run: [core.layup(run)[0], lambda: None], devices)
    assert races() == {}


def test_thread_of_the_core_takes_a_batch_only_when_its_gpu_is_done(races):
    def on_batch(index, run):
        with gpu.stream(gpu.Stream()):
            run.replicas[0].layers[0].flat.cpu()

    core.train(make_model(), loss, make_batches(4), core.hogwild, devices=ONE_GPU, on_batch=on_batch)
    assert races() == {}
