"""Tests that `run_ranks` shows what the ranks printed, however they end."""

import os
import signal

import pytest
import torch
import torch.distributed as dist
from torch.multiprocessing import ProcessRaisedException

from minilayup.course.lessons.ranks import run_ranks
from minilayup.errors import WorkerLost

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "ending, error",
    [
        ("raise", ProcessRaisedException),
        ("crash", (WorkerLost, ProcessRaisedException)),
        ("interrupt", KeyboardInterrupt),
    ],
)
def test_output_survives_a_failure_while_the_other_rank_hangs(ending, error, capsys):
    """After a crash, the other rank's connection error may be noticed first."""
    parent = os.getpid()

    def main():
        dist.init_process_group("gloo")
        print(f"rank {dist.get_rank()}: τ", end=";")  # An unfinished line is not flushed by itself.
        dist.barrier()
        if dist.get_rank() == 1:
            if ending == "raise":
                raise ValueError
            if ending == "crash":
                os._exit(1)
            os.kill(parent, signal.SIGINT)
        dist.recv(torch.zeros(1), src=1 - dist.get_rank())

    with pytest.raises(error) as raised:
        run_ranks(main)
    assert capsys.readouterr().out == "rank 0: τ;rank 1: τ;"
    assert "were killed" not in str(raised.value), "The ranks ignored the interrupt until the grace period was over."
