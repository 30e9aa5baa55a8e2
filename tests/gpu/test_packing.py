"""An all-reduce between threads packs its GPU tensors, which changes no result."""

import pytest
import torch
from gpus import placements, small_task

import minilayup as lu


def make_tensors(worker, device, case):
    generator = torch.Generator().manual_seed(worker)
    image = torch.randn(2, 3, 4, 5, generator=generator).to(device).contiguous(memory_format=torch.channels_last)
    vector = torch.randn(8, generator=generator).to(device)
    extra = {
        "dense": [vector[4:], vector[0], vector[:0], None],
        "missing for one": [vector if worker else None, vector],
        "strided": [vector[::2]],
        "other layout": [image.contiguous() if worker else image],
        "other dtype": [vector.double()],
    }
    return [image, *extra[case]]


@placements
@pytest.mark.parametrize("case", ["dense", "missing for one", "strided", "other layout", "other dtype"])
def test_means_equal_those_of_the_separate_tensors(devices, case):
    results = {}

    class Reduce(lu.SyncSGD):
        def programs(self, run):
            def work(worker):
                results[worker] = run.all_reduce(worker, make_tensors(worker, run.device(worker), case))

            run.replica(0), run.replica(1)
            return [lu.Program(worker, lambda worker=worker: work(worker)) for worker in range(2)]

    lu.train(small_task(), Reduce(2), samples=16, devices=devices, progress=False)
    assert results[0] is not results[1]
    for position, pair in enumerate(zip(*(make_tensors(worker, "cpu", case) for worker in range(2)))):
        present = [tensor for tensor in pair if tensor is not None]
        for means in results.values():
            assert torch.equal(means[position].cpu(), sum(present) / 2) if present else means[position] is None
    assert results[0][0].is_contiguous(memory_format=torch.channels_last)
