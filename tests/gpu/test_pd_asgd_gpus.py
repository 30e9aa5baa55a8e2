"""The standalone script that runs PD-ASGD's forward and backward passes on different GPUs."""

import copy
import os
import re
import subprocess
import sys

import pytest
import torch
from gpus import DEVICE_TYPE, TWO_GPUS, two_gpus
from torch import nn

import minilayup as lu
from minilayup.standalone import one_page_pd_asgd_gpus as page

pytestmark = two_gpus
GPUS = list(map(torch.device, TWO_GPUS)) if DEVICE_TYPE else []
LOSS = lu.tasks.classification_loss


class Branching(nn.Module):
    """A model with views, in-place operations, a tensor that it creates, and a frozen parameter."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(1, 2, 3)
        self.norm = nn.LayerNorm(4)
        self.head = nn.Linear(4, 3)
        self.head.bias.requires_grad = False

    def forward(self, x):
        left, right = self.conv(x).relu_().flatten(1).chunk(2, dim=1)
        return self.head(self.norm(left * right + torch.arange(4, device=x.device)))


def test_one_batch_is_an_sgd_step_and_its_traffic_is_counted():
    torch.manual_seed(0)
    model, batch = Branching(), (torch.randn(5, 1, 4, 4), torch.arange(5) % 3)
    expected = copy.deepcopy(model)
    LOSS(expected, batch).backward()
    torch.optim.SGD(expected.parameters(), lr=0.1).step()

    moved = page.pd_asgd(model, LOSS, [batch], 0.1, GPUS)
    torch.testing.assert_close(model.cpu().state_dict(), expected.state_dict(), atol=1e-3, rtol=0)
    assert page.pd_asgd(model, LOSS, [[torch.cat([part] * 8) for part in batch]], 0.1, GPUS) > 5 * moved


def test_forward_pass_reads_the_weights_of_the_first_gpu():
    layer = nn.Linear(2, 1, bias=False).to(GPUS[1])
    x = torch.ones(1, 2, device=GPUS[1])
    with page.ForwardOn(*GPUS, {layer.weight: torch.full((1, 2), 3.0, device=GPUS[0])}):
        y = layer(x)
    assert (y.device, y.item()) == (GPUS[1], 6)


@pytest.mark.parametrize("model", [nn.BatchNorm1d(2), nn.LSTM(2, 2)], ids=["buffers", "recurrent"])
def test_unsupported_model_is_rejected_before_it_is_moved(model):
    with pytest.raises(ValueError, match="buffers or recurrent"):
        page.pd_asgd(model, LOSS, [(torch.ones(2, 2),)], 0.1, GPUS)
    assert next(model.parameters()).is_cpu


def test_script_learns_on_three_gpus():
    environment = os.environ | {"PRETEND_GPUS": "3"}
    output = subprocess.check_output([sys.executable, page.__file__], text=True, timeout=120, env=environment)
    assert float(re.search(r"([\d.]+)% accuracy, [\d,]+ bytes moved per batch", output)[1]) > 80
