import threading
from functools import partial

import torch.nn.functional as F
from models import make_batches, make_irregular_mlp, make_mlp
from network import record_calls
from ranks import Event, expect, make_trainer, run_ranks, wait_until
from reference import check_equals_pytorch, check_no_hook_remains, check_no_thread_remains

WIDTH = 600  # Each hidden layer is larger than a bucket of 1 MB.


def test_equals_ddp():
    hint = (
        "Wait for every all-reduce, since they can finish in any order, and copy every bucket back before the update. "
        "Reduce parameter.grad, once all of its uses have been added."
    )
    check_equals_pytorch("overlap", make_irregular_mlp, world_size=3, hint=hint)
    check_equals_pytorch("overlap", partial(make_mlp, width=WIDTH), world_size=2, hint=hint)


def test_communication_starts_during_the_backward_pass():
    def schedule(rank):
        threads = threading.enumerate()
        model = make_mlp(seed=0, width=WIDTH)
        trainer = make_trainer("overlap", model, F.cross_entropy, lr=0.1)
        calls = record_calls("allreduce")
        model[1].on_backward = lambda: wait_until(lambda: calls)
        for inputs, targets in make_batches(rank, 2):
            calls.clear()
            trainer.step(inputs, targets)
        trainer.close()

        calls.clear()
        model[1].on_backward = lambda: None
        check_no_hook_remains(model)
        check_no_thread_remains(threads)
        expect(not calls, "no all-reduce after close()", f"a backward pass started {len(calls)}", "Remove your hooks.")

    run_ranks(
        schedule,
        world_size=2,
        expected="an all-reduce has started when the backward pass reaches the first layer, where this test pauses it",
        hint="Start each all-reduce in a hook, not after backward() has returned.",
    )


def test_backward_pass_does_not_wait_for_a_late_rank():
    is_at_first_layer = Event()

    def schedule(rank):
        model = make_mlp(seed=0, width=WIDTH)
        trainer = make_trainer("overlap", model, F.cross_entropy, lr=0.1)
        calls = record_calls("allreduce")
        if rank == 0:
            model[1].on_backward = is_at_first_layer.set
        else:
            is_at_first_layer.wait()
        trainer.step(*make_batches(rank, 1)[0])
        expect(len(calls) > 1, "several all-reduces per step", len(calls), "Start one per gradient or bucket.")
        trainer.close()

    run_ranks(
        schedule,
        world_size=2,
        expected="rank 0's backward pass reaches the first layer before rank 1 has started its step",
        hint="Do not block in a hook. Pass async_op=True, and wait after backward() has returned.",
    )
