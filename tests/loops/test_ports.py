"""Three styles of training script, ported as ``docs/custom-loops.md`` says, keep their weights and give no warning.

Each script takes ``port``, which is `lu.layerwise` or a context that does nothing. Its ``with`` line is the whole port.
"""

import math
from contextlib import nullcontext

import pytest
import torch
import torch.nn.functional as F
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

import minilayup as lu
from tests.loops.common import assert_same_weights


def train_like_mnist_example(port):
    """Adadelta, dropout, a scheduler that steps per epoch, and a test after each epoch."""
    loader = DataLoader(TensorDataset(torch.randn(40, 1, 8, 8), torch.randint(10, (40,))), 16, shuffle=True)
    model = nn.Sequential(nn.Conv2d(1, 4, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Dropout(), nn.Flatten(), nn.Linear(36, 10))
    optimizer = optim.Adadelta(model.parameters(), lr=1.0)
    scheduler = optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.7)
    with port(model, optimizer):
        for _ in range(3):
            model.train()
            for images, labels in loader:
                optimizer.zero_grad()
                F.nll_loss(model(images).log_softmax(1), labels).backward()
                optimizer.step()
            model.eval()
            with torch.no_grad():
                model(next(iter(loader))[0])
            scheduler.step()
    return model


def make_language_model():
    model = nn.Sequential(
        nn.Embedding(20, 8), nn.TransformerEncoderLayer(8, 2, 16, batch_first=True), nn.Linear(8, 20, bias=False)
    )
    model[-1].weight = model[0].weight
    return model


def train_like_nanogpt(port):
    """Tied weights, parameter groups, a rate set by hand, accumulation and clipping through a disabled scaler."""
    text = torch.randint(20, (200,))
    model = make_language_model()
    matrices = [parameter for parameter in model.parameters() if parameter.dim() > 1]
    vectors = [parameter for parameter in model.parameters() if parameter.dim() == 1]
    optimizer = optim.AdamW([{"params": matrices}, {"params": vectors, "weight_decay": 0}], betas=(0.9, 0.95))
    scaler = torch.amp.GradScaler("cpu", enabled=False)
    with port(model, optimizer, micro_batches=3, update="block", max_grad_norm=1.0):
        for step in range(4):
            for group in optimizer.param_groups:
                group["lr"] = 0.01 * (1 + math.cos(step / 2))
            for _ in range(3):
                windows = text.unfold(0, 7, 1)[torch.randint(190, (4,))]
                with torch.autocast("cpu", torch.bfloat16):
                    loss = F.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten()) / 3
                scaler.scale(loss).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad(set_to_none=True)
    return model


def train_like_trainer(port):
    """A model that starts in evaluation mode, and a framework's loop with a scheduler and a short last accumulation."""

    def fit(model, optimizer, loader):
        scheduler = optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=4)
        for _ in range(2):
            batches = list(loader)
            for group in (batches[:4], batches[4:]):
                for tokens in group:
                    (F.cross_entropy(model.train()(tokens)[:, 0], tokens[:, -1]) / len(group)).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                scheduler.step()
                model.zero_grad()

    model = make_language_model().eval()
    optimizer = optim.AdamW(model.parameters(), lr=0.01)
    with port(model, optimizer, micro_batches=4, update="block", max_grad_norm=1.0):
        fit(model, optimizer, DataLoader(torch.randint(20, (22, 5)), 4, shuffle=True))
    return model


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("script", [train_like_mnist_example, train_like_nanogpt, train_like_trainer])
def test_port_equals_the_original(script):
    torch.manual_seed(0)
    original = script(lambda *arguments, **options: nullcontext())
    torch.manual_seed(0)
    assert_same_weights(script(lu.layerwise), original)
