"""Views share weights but not gradients, which makes concurrent backward passes safe."""

import json
import threading
import time

import pytest
import torch
from common import run_isolated

import minilayup as lu
from minilayup.models import mlp
from minilayup.runtime.budget import Batch
from minilayup.runtime.replica import Replica
from minilayup.runtime.view import View


def train_shared_module(seconds: float = 6.0) -> None:
    """Train one module with updating hooks from several threads at once: the data race that views avoid."""

    model = mlp(64, 2, 16, 3)
    counts = {"missing": 0, "hooks": 0, "batches": 0}
    lock = threading.Lock()
    deadline = time.monotonic() + seconds

    def hook(parameter):
        grad = parameter.grad  # Another thread may already have consumed this gradient.
        with lock:
            counts["hooks"] += 1
            counts["missing"] += grad is None
        if grad is not None:
            parameter.data.add_(grad, alpha=-0.01)
        parameter.grad = None

    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(hook)

    def worker():
        x = torch.randn(4, 16)
        y = torch.randint(3, (4,))
        while time.monotonic() < deadline and not counts["missing"]:
            lu.tasks.classification_loss(model, (x, y)).backward()
            with lock:
                counts["batches"] += 1

    threads = [threading.Thread(target=worker) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print(json.dumps(counts))


@pytest.mark.slow
def test_sharing_a_module_without_views_crashes_or_loses_gradients():
    process = run_isolated(train_shared_module)
    if process.returncode == 0:
        counts = json.loads(process.stdout)
        if not counts["missing"]:
            pytest.skip(f"The data race did not occur in this run: {counts}")
    else:
        assert process.returncode < 0, f"Expected a crash, but the script raised an error: {process.stderr}"


@pytest.mark.parametrize("weights", ["live", "stashed"])
def test_only_live_view_sees_updates_after_forward(weights):
    replica = Replica(torch.nn.Linear(2, 1))
    view = View(replica, loss=lambda module, x: module(x).sum(), on_layer=lambda *_: None, weights=weights)

    view.forward(Batch(index=0, samples=0, data=torch.ones(2)))
    replica.layers[0].flat.add_(1.0)

    assert view.weights == weights
    assert view.module.weight is not replica.module.weight
    assert torch.equal(view.module.weight, replica.module.weight) == (weights == "live")
