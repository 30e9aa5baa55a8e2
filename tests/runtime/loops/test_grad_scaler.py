"""``GradScaler`` is rejected for models inside `lu.layerwise` and keeps working for other models."""

import threading

import pytest
from torch.amp import GradScaler

import minilayup as lu
from tests.runtime.loops.common import compute_loss, make_batches, make_mlp


def test_only_losses_of_layerwise_models_are_rejected():
    model = make_mlp()
    [(x, y)] = make_batches(1)
    scaler = GradScaler("cpu")
    with lu.layerwise(model):
        loss = compute_loss(model, x, y)
        for outputs in (loss, [loss]):
            with pytest.raises(lu.ArgumentError, match=r"by 65536.*dtype=torch.bfloat16"):
                scaler.scale(outputs)
        assert GradScaler("cpu", enabled=False).scale(loss) is loss
        assert scaler.scale(compute_loss(make_mlp(), x, y)) > 65536 / 2


def test_last_context_to_exit_restores_the_original_method():
    original = GradScaler.scale
    entered = threading.Event()
    released = threading.Event()

    def hold_context():
        with lu.layerwise(make_mlp()):
            entered.set()
            released.wait(30)

    thread = threading.Thread(target=hold_context)
    with lu.layerwise(make_mlp()):
        thread.start()
        assert entered.wait(30)
    assert GradScaler.scale is not original

    released.set()
    thread.join()
    assert GradScaler.scale is original
