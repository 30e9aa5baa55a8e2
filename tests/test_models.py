"""Shapes, initialization and causality of the built-in models."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from minilayup.errors import ArgumentError
from minilayup.models import GPT, CausalAttention, cnn, gpt, mlp, resnet18
from minilayup.weights.replica import trainable

ROOT = Path(__file__).parents[1]


def count_parameters(model: nn.Module) -> int:
    return sum(p.numel() for p in model.parameters())


@pytest.mark.parametrize(
    ("make_model", "shape", "classes"),
    [
        (lambda: mlp(32), (3, 1, 28, 28), 10),
        (lambda: mlp(8, hidden=0, inputs=12, classes=4), (3, 12), 4),
        (cnn, (3, 1, 28, 28), 10),
        (lambda: cnn(classes=100, channels=3), (3, 3, 32, 32), 100),
        (resnet18, (2, 1, 28, 28), 10),
        (lambda: resnet18(classes=100, channels=3), (2, 3, 32, 32), 100),
    ],
)
def test_classifiers_return_finite_logits_per_class(
    make_model: Callable[[], nn.Module], shape: tuple[int, ...], classes: int
) -> None:
    logits = make_model()(torch.randn(shape))
    assert logits.shape == (shape[0], classes)
    assert logits.isfinite().all()


def test_mlp_has_the_requested_layer_sizes() -> None:
    model = mlp(width=16, hidden=2, inputs=9, classes=5)
    assert [tuple(layer.weight.shape) for layer in model if isinstance(layer, nn.Linear)] == [
        (16, 9),
        (16, 16),
        (5, 16),
    ]
    assert sum(isinstance(layer, nn.ReLU) for layer in model) == 2
    assert count_parameters(mlp(hidden=0)) == 7850


def test_cnn_is_small_and_has_no_norm_and_no_pooling() -> None:
    module_types = {type(layer) for layer in cnn().modules()}
    assert module_types == {nn.Sequential, nn.Conv2d, nn.ReLU, nn.Flatten, nn.Linear}
    assert count_parameters(cnn()) < 50_000


def test_cnn_initialization_preserves_activation_scale() -> None:
    torch.manual_seed(0)
    model = cnn()
    x = torch.randn(64, 1, 28, 28)
    mean_squares = []
    for layer in model[:6]:
        x = layer(x)
        if isinstance(layer, nn.Conv2d):
            mean_squares.append(x.square().mean().item())
    assert all(0.5 < mean_square < 4 for mean_square in mean_squares)


def test_resnet18_stem_does_not_downsample() -> None:
    model = resnet18(channels=3)
    assert isinstance(model.maxpool, nn.Identity)
    assert model.conv1(torch.randn(1, 3, 32, 32)).shape == (1, 64, 32, 32)  # type: ignore[operator]
    assert count_parameters(model) == 11_173_962  # He et al.'s architecture with a 3x3 stem and 10 classes.


@pytest.fixture
def small_gpt() -> GPT:
    torch.manual_seed(0)
    return gpt(vocabulary=11, layers=2, width=16, heads=2, context=8)


def test_gpt_returns_logits_for_every_position(small_gpt: GPT) -> None:
    assert small_gpt(torch.randint(11, (3, 8))).shape == (3, 8, 11)
    assert small_gpt(torch.randint(11, (3, 1))).shape == (3, 1, 11)
    with pytest.raises(ArgumentError, match=r"9 tokens .* context length of 8"):
        small_gpt(torch.randint(11, (3, 9)))


def test_gpt_is_causal(small_gpt: GPT) -> None:
    tokens = torch.randint(11, (1, 8))
    changed = tokens.clone()
    changed[0, 5] = (changed[0, 5] + 1) % 11
    before = small_gpt(tokens)
    after = small_gpt(changed)
    torch.testing.assert_close(before[:, :5], after[:, :5])
    assert not torch.allclose(before[:, 5:], after[:, 5:], atol=1e-4)


def test_gpt_attention_matches_the_reference_formula(small_gpt: GPT) -> None:
    attention = small_gpt.get_submodule("blocks.0.attention")
    x = torch.randn(2, 5, 16)
    assert isinstance(attention, CausalAttention)
    q, k, v = attention.qkv(x).split(16, dim=-1)
    mask = torch.full((5, 5), -torch.inf).triu(1)
    heads = [slice(0, 8), slice(8, 16)]
    y = [torch.softmax(q[..., h] @ k[..., h].mT / 8**0.5 + mask, -1) @ v[..., h] for h in heads]
    torch.testing.assert_close(attention(x), attention.out(torch.cat(y, -1)))


def test_gpt_output_depends_on_position(small_gpt: GPT) -> None:
    logits = small_gpt(torch.zeros(1, 2, dtype=torch.long))
    assert not torch.allclose(logits[0, 0], logits[0, 1], atol=1e-4)


def test_block_grouping_finds_transformer_and_residual_blocks() -> None:
    def get_layer_names(model: nn.Module) -> list[str]:
        return [name for name, _, _ in trainable(model, "block")]

    assert get_layer_names(gpt(layers=3)) == ["tokens", "positions", "blocks.0", "blocks.1", "blocks.2", "norm", "head"]
    resnet_layers = get_layer_names(resnet18())
    assert resnet_layers[2:4] == ["layer1.0", "layer1.1"]
    assert len(resnet_layers) == 11
    assert get_layer_names(mlp(hidden=1)) == ["1", "3"]  # An MLP has no blocks.


def test_tied_gpt_shares_embedding_and_output_weights() -> None:
    tied = gpt(vocabulary=50, tied=True)
    untied = gpt(vocabulary=50)
    assert tied.head.weight is tied.tokens.weight
    assert count_parameters(untied) - count_parameters(tied) == 50 * 128
    loss = F.cross_entropy(tied(torch.randint(50, (2, 9))).flatten(0, 1), torch.randint(50, (18,)))
    assert abs(loss.item() - torch.log(torch.tensor(50.0)).item()) < 0.5  # Initial predictions are nearly uniform.


@pytest.mark.parametrize("tied", [False, True])
def test_gpt_learns_to_count(tied: bool) -> None:
    torch.manual_seed(0)
    model = gpt(vocabulary=8, layers=1, width=32, heads=2, context=8, tied=tied)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    for _ in range(60):
        tokens = (torch.randint(8, (16, 1)) + torch.arange(8)) % 8
        loss: Tensor = F.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    assert loss.item() < 0.1


@pytest.mark.parametrize(
    ("make_model", "message"),
    [
        (lambda: mlp(width=0), "width=0"),
        (lambda: mlp(hidden=-1), "hidden=-1 .* at least 0"),
        (lambda: mlp(inputs=True), "inputs=True"),
        (lambda: cnn(classes=2.5), "classes=2.5"),  # type: ignore[arg-type]
        (lambda: resnet18(channels=0), "channels=0"),
        (lambda: gpt(layers=0), "layers=0"),
        (lambda: gpt(width=130, heads=4), "width=130 .* multiple of heads=4"),
    ],
)
def test_invalid_sizes_are_rejected(make_model: Callable[[], nn.Module], message: str) -> None:
    with pytest.raises(ArgumentError, match=message):
        make_model()


@pytest.mark.slow
def test_import_does_not_load_torchvision_matplotlib_or_networkx() -> None:
    code = (
        "import sys, minilayup.models, minilayup.data, minilayup.tasks;"
        "print([m for m in ('torchvision', 'matplotlib', 'networkx') if m in sys.modules])"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=ROOT)
    assert result.stdout.strip() == "[]"
