"""Functions of the core, and saving, on GPUs."""

import pytest
import torch
from gpus import ONE_GPU, OPTIONS, TWO_GPUS, two_gpus

import minilayup as lu
from tests.experiments.helpers import toy_task
from tests.loops.common import assert_same_weights, make_batches, make_twins, train
from tests.loops.test_saving_models import assert_saves_whole, make_tied
from tests.trainer.test_from_core import local_sgd, reduce_integers_and_none


@two_gpus
@pytest.mark.parametrize("function", [lu.core.sync_sgd, local_sgd])
def test_core_function_matches_the_cpu(function):
    method = lu.FromCore(function, 2)
    on_gpus, on_cpu = (lu.train(toy_task(), method, devices=devices, **OPTIONS) for devices in (TWO_GPUS, ["cpu"]))
    assert_same_weights(on_gpus.model.cpu(), on_cpu.model, atol=1e-3)


@two_gpus
def test_process_without_tensors_receives_the_means_on_its_gpu():
    method = lu.FromCore(reduce_integers_and_none, 2)  # It asserts the values and their device.
    assert lu.train(toy_task(), method, devices=TWO_GPUS, **OPTIONS | {"engine": "processes"}).bytes_put > 0


@two_gpus
def test_result_of_gossip_saves_whole():
    [data] = make_batches(1, size=64)
    task = lu.Task(make_tied, data, data, lu.tasks.classification_loss)
    result = lu.train(task, lu.FromCore(lu.core.layup, 2), devices=TWO_GPUS, **OPTIONS)
    assert result.merges > 0
    assert_saves_whole(result.model)


def test_model_saves_whole_inside_a_context():
    model, reference = make_twins(make_tied)
    model.to(ONE_GPU[0])
    model[2].weight = model[0].weight  # Moving to a simulated GPU replaces the parameters.
    with lu.layerwise(model, lu.rules.SGD(0.1)):
        train(model, [[tensor.to(ONE_GPU[0]) for tensor in batch] for batch in make_batches(2)])
        assert_saves_whole(model)
    train(reference, make_batches(2), optimizer=torch.optim.SGD(reference.parameters(), 0.1))
    assert_same_weights(model.cpu(), reference, atol=1e-3)
