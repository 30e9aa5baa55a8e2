"""A script in which two processes write to one GPU tensor through CUDA IPC. It prints the resulting values.

The process that allocates the tensor outlives those that open it, as required by
https://docs.pytorch.org/docs/stable/notes/multiprocessing.html ("Sharing CUDA tensors").
"""

import json
import sys

import torch
import torch.multiprocessing as mp

INCREMENTS = 1000


def write(rank: int, shared: torch.Tensor) -> None:
    """Repeatedly increment this rank's row of the shared tensor."""
    row = shared[rank]
    for _ in range(INCREMENTS):
        row.add_(1.0)
    torch.accelerator.synchronize(shared.device)


if __name__ == "__main__":
    shared = torch.zeros(2, 100_000, device=sys.argv[1])
    address = shared.data_ptr()
    mp.spawn(write, args=(shared,), nprocs=2)
    rows = [sorted(set(row.tolist())) for row in shared]
    print(json.dumps({"rows": rows, "same": shared.data_ptr() == address}))
