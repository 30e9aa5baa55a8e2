"""The rounding of the all-reduce mean."""

import pytest
import torch
import torch.distributed as dist

from minilayup.runtime.comm.pending import GroupReduction

from .test_collectives import run_workers

low_precision = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])


@pytest.mark.parametrize("workers", [1, 3])
def test_mean_is_the_sum_in_worker_order_divided_once(workers):
    values = 9 * torch.randn(workers, 50, generator=torch.Generator().manual_seed(0))
    batches = [values, values.double(), values.long(), values * 1j]

    def body(collectives, worker):
        means = collectives.all_reduce(worker, [batch[worker] for batch in batches])
        torch.testing.assert_close(means, [sum(batch) / workers for batch in batches], rtol=0, atol=0)

    run_workers(body, workers)


@low_precision
def test_mean_of_identical_tensors_is_that_tensor(dtype):
    tensor = torch.logspace(-4, 4.5, 200).to(dtype)

    def body(collectives, worker):
        torch.testing.assert_close(collectives.all_reduce(worker, [tensor]), [tensor], rtol=0, atol=0)

    run_workers(body, workers=7)


@low_precision
def test_process_group_sums_in_float32(dtype, monkeypatch):
    def add_seven_ranks(bucket, async_op):
        work = torch.futures.Future()
        work.set_result(bucket.copy_(sum([bucket] * 7)))
        return work

    monkeypatch.setattr(dist, "all_reduce", add_seven_ranks)
    tensor = torch.logspace(-4, 4.5, 200).to(dtype)
    torch.testing.assert_close(GroupReduction([tensor], 7).wait(), [tensor], rtol=0, atol=0)
