import torch
import torch.nn.functional as F
from models import flatten, make_batches, make_irregular_mlp, make_mlp
from ranks import expect, make_trainer, run_ranks
from reference import check_equals_pytorch, check_no_hook_remains


def test_equals_sgd_with_momentum():
    hint = "torch.optim.SGD computes v = momentum * v + grad, and then w -= lr * v, with one v per parameter."
    check_equals_pytorch("layerwise", make_mlp, world_size=1, hint=hint)


def test_equals_sgd_with_frozen_and_shared_parameters():
    hint = "Register one hook per trainable parameter, not per layer, and only update once its gradient is complete."
    check_equals_pytorch("layerwise", make_irregular_mlp, world_size=1, hint=hint)


def test_updates_happen_during_the_backward_pass():
    def schedule(rank):
        model = make_mlp(seed=0)
        trainer = make_trainer("layerwise", model, F.cross_entropy, lr=0.1, momentum=0.9)
        paused = []
        model[1].on_backward = lambda: paused.append(flatten(model[2:]))
        for inputs, targets in make_batches(rank, 2):
            before = flatten(model[2:])
            trainer.step(inputs, targets)
            expect(
                paused and not torch.equal(paused[-1], before) and torch.equal(paused[-1], flatten(model[2:])),
                "all later layers are updated when the backward pass reaches the first layer",
                "at least one is not",
                "Update each parameter in its hook, not after backward() has returned.",
            )
        trainer.close()
        check_no_hook_remains(model)

    run_ranks(schedule, world_size=1, hint="Look for a loop that never ends.")
