import torch.nn.functional as F
from models import make_batches, make_irregular_mlp, make_mlp
from network import record_calls
from ranks import expect, make_trainer, run_ranks
from reference import check_equals_pytorch


def test_equals_ddp():
    hint = "Copy each part of the flat tensor back into its gradient, and only then update."
    check_equals_pytorch("sync", make_mlp, world_size=3, hint=hint)


def test_equals_ddp_with_frozen_and_shared_parameters():
    hint = "Leave frozen parameters out of the update, and update a shared parameter once."
    check_equals_pytorch("sync", make_irregular_mlp, world_size=2, hint=hint)


def test_one_all_reduce_per_step():
    def schedule(rank):
        trainer = make_trainer("sync", make_mlp(seed=0), F.cross_entropy, lr=0.1)
        calls = record_calls("allreduce")
        for inputs, targets in make_batches(rank, 3):
            calls.clear()
            trainer.step(inputs, targets)
            hint = "Concatenate all gradients into one tensor, and call dist.all_reduce on it."
            expect(len(calls) == 1, "1 all-reduce per step", len(calls), hint)
        trainer.close()

    run_ranks(schedule, world_size=2)
