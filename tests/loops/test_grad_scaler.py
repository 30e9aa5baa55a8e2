"""Loss scaling with the user's ``GradScaler``, which must be passed to `lu.layerwise`."""

import threading

import pytest
import torch
from torch.amp import GradScaler

import minilayup as lu
from tests.loops.common import assert_same_weights, compute_loss, make_batches, make_mlp, make_twins


def run_scaled_backward(model, scaler, batches):
    for batch in batches:
        with torch.autocast("cpu", dtype=torch.float16):
            loss = compute_loss(model, *batch)
        scaler.scale(loss).backward()


@pytest.mark.parametrize(("update", "initial_scale"), [("layer", 4.0), ("block", 2.0**21)])
def test_float16_matches_a_plain_loop_across_checkpoints(update, initial_scale):
    model, reference = make_twins()
    expected_scaler = GradScaler("cpu", initial_scale, growth_interval=3)
    optimizer = torch.optim.Adam(reference.parameters())
    options = {"optimizer": torch.optim.Adam, "update": update, "micro_batches": 2, "max_layer_grad_norm": 0.5}
    state = None
    for _ in range(4):
        scaler = GradScaler("cpu", initial_scale, growth_interval=3)
        with lu.layerwise(model, scaler=scaler, **options) as context:
            if state is not None:
                context.load_state_dict(state)
            run_scaled_backward(model, scaler, 2 * make_batches(2))
            state = context.state_dict()

    for _ in range(8):
        run_scaled_backward(reference, expected_scaler, make_batches(2))
        expected_scaler.unscale_(optimizer)
        for layer in reference[::2]:
            torch.nn.utils.clip_grad_norm_(layer.parameters(), 0.5)
        expected_scaler.step(optimizer)
        expected_scaler.update()
        optimizer.zero_grad()

    assert optimizer.state
    assert (scaler.get_scale() < initial_scale) == (update == "block")
    assert scaler.state_dict() == expected_scaler.state_dict()
    assert_same_weights(model, reference)


@pytest.mark.parametrize(("update", "expected"), [("layer", [False, False, True]), ("block", [False] * 3)])
def test_overflow_skips_the_layers_that_are_not_yet_updated(update, expected):
    model, initial = make_twins()
    scaler = GradScaler("cpu", 8.0)

    def find_updated():
        return [not torch.equal(new.bias, old.bias) for new, old in zip(model[::2], initial[::2])]

    with lu.layerwise(model, scaler=scaler, update=update):
        with model[2].weight.register_hook(lambda grad: grad * torch.inf):
            run_scaled_backward(model, scaler, make_batches(1))
        assert find_updated() == expected
        assert scaler.get_scale() == 4

        run_scaled_backward(model, scaler, make_batches(1))
        assert all(find_updated())
        assert scaler.get_scale() == 4


def test_unscaled_loss_and_shared_scaler_are_rejected():
    model, initial = make_twins()
    [batch] = make_batches(1)
    scaler = GradScaler("cpu")
    with lu.layerwise(model, scaler=scaler):
        with pytest.raises(lu.ArgumentError, match=r"scaler.scale\(loss\)"):
            compute_loss(model, *batch).backward()
        with pytest.raises(lu.ArgumentError, match="each context"), lu.layerwise(make_mlp(), scaler=scaler):
            pass
    assert_same_weights(model, initial)

    with lu.layerwise(model, scaler=GradScaler("cpu", enabled=False)) as context:
        compute_loss(model, *batch).backward()
    assert context.steps == 1


def test_only_losses_of_layerwise_models_are_rejected():
    model = make_mlp()
    [(x, y)] = make_batches(1)
    scaler = GradScaler("cpu")
    with lu.layerwise(model):
        loss = compute_loss(model, x, y)
        for outputs in (loss, [loss]):
            with pytest.raises(lu.ArgumentError, match=r"by 65536.*scaler="):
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


def test_compiled_function_may_scale_the_loss():
    torch.compiler.reset()
    model = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    scaler = torch.amp.GradScaler("cpu")
    compute_loss = torch.compile(lambda x: scaler.scale(model(x).sum()), backend="eager")
    with lu.layerwise(model, torch.optim.SGD(model.parameters(), lr=1), scaler=scaler):
        compute_loss(torch.ones(2)).backward()
    assert model.weight.tolist() == [[-1, -1]]
