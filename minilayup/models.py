"""Built-in models, small enough to train in a notebook and written out layer by layer."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn
lazy import torchvision

from .errors import ArgumentError, positive_int

__all__ = ["GPT", "Block", "CausalAttention", "LSTMClassifier", "cnn", "gpt", "lstm", "mlp", "resnet18", "resnet50"]


def mlp(width: int = 256, hidden: int = 3, inputs: int = 784, classes: int = 10) -> nn.Sequential:
    """Build a multilayer perceptron with ReLU activations that maps inputs [B, ...] to logits [B, classes].

    Args:
        width: Units per hidden layer.
        hidden: Number of hidden layers. With 0, the model is softmax regression, whose loss is convex.
        inputs: Features per sample, after flattening.
        classes: Number of classes.
    """
    positive_int("width", width)
    positive_int("hidden", hidden, at_least=0)
    positive_int("inputs", inputs)
    positive_int("classes", classes)

    layers: list[nn.Module] = [nn.Flatten()]
    for _ in range(hidden):
        layers += [nn.Linear(inputs, width), nn.ReLU()]
        inputs = width
    return nn.Sequential(*layers, nn.Linear(inputs, classes))


def cnn(classes: int = 10, channels: int = 1) -> nn.Sequential:
    """Build a small CNN of three strided convolutions and a linear layer.

    It maps images [B, channels, H, W] to logits [B, classes]. H and W must be between 25 and 32, so that the last
    feature map is 4x4.

    There is no max pooling, because its forward pass is so slow on a CPU that the backward pass would take 0.8 times
    as long as the forward pass. Theory assumes a ratio of 2, and this model has about 2.2 (lesson 01 measures both).
    There is no BatchNorm, because its running statistics are not updated by gradients, so every exchange rule would
    have to handle them separately.
    """
    positive_int("classes", classes)
    positive_int("channels", channels)

    model = nn.Sequential(
        nn.Conv2d(channels, 16, kernel_size=5, stride=2, padding=2),
        nn.ReLU(),
        nn.Conv2d(16, 32, kernel_size=3, stride=2, padding=1),
        nn.ReLU(),
        nn.Conv2d(32, 64, kernel_size=3, stride=2, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(64 * 4 * 4, classes),
    )

    # Kaiming initialization (He et al. 2015, arXiv 1502.01852) preserves the scale of the activations. With PyTorch's
    # default and no normalization they shrink at every layer, and SGD at the default rate needs twice the epochs.
    for layer in model:
        if isinstance(layer, nn.Conv2d) and layer.bias is not None:
            nn.init.kaiming_normal_(layer.weight, nonlinearity="relu")
            nn.init.zeros_(layer.bias)
    return model


def resnet18(classes: int = 10, channels: int = 1) -> nn.Module:
    """Build torchvision's ResNet-18 with a 3x3 stem for small images.

    It maps images [B, channels, H, W] to logits [B, classes]. The original stem (a 7x7 convolution with stride 2,
    then max pooling) would reduce a 32x32 image to a sixteenth of its pixels.

    Source: He et al. 2015, arXiv 1512.03385. The 3x3 stem is from section 4.2.
    """
    return _make_resnet("resnet18", classes, channels)


def resnet50(classes: int = 10, channels: int = 3) -> nn.Module:
    """Build torchvision's ResNet-50 with the stem of `resnet18`, for small images."""
    return _make_resnet("resnet50", classes, channels)


def _make_resnet(name: str, classes: int, channels: int) -> nn.Module:
    positive_int("classes", classes)
    positive_int("channels", channels)

    model: nn.Module = torchvision.models.get_model(name, num_classes=classes)
    model.conv1 = nn.Conv2d(channels, 64, kernel_size=3, stride=1, padding=1, bias=False)
    model.maxpool = nn.Identity()
    return model


class LSTMClassifier(nn.Module):
    """A text classifier that maps integer tokens [B, T] to logits [B, classes]. `lstm` documents the arguments.

    It averages the last LSTM's outputs over the tokens. Token 0 is padding, which must come at the end.
    """

    def __init__(self, vocabulary: int, width: int, layers: int, classes: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, width, padding_idx=0)
        # Separate modules, unlike nn.LSTM(num_layers=...), can be updated and sent one by one.
        self.layers = nn.ModuleList(nn.LSTM(width, width, batch_first=True) for _ in range(layers))
        self.head = nn.Linear(width, classes)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.tokens(tokens)
        for layer in self.layers:
            x, _ = layer(x)
        is_token = (tokens != 0).unsqueeze(2)
        logits: Tensor = self.head((x * is_token).sum(dim=1) / is_token.sum(dim=1).clamp(min=1))
        return logits


def lstm(vocabulary: int = 20_000, width: int = 128, layers: int = 2, classes: int = 2) -> LSTMClassifier:
    """Build an `LSTMClassifier`.

    Args:
        vocabulary: Vocabulary size, including the padding token.
        width: Size of the embeddings and of the hidden states.
        layers: Number of LSTM layers.
        classes: Number of classes.
    """
    sizes = {"vocabulary": vocabulary, "width": width, "layers": layers, "classes": classes}
    return LSTMClassifier(**{name: positive_int(name, value) for name, value in sizes.items()})


class CausalAttention(nn.Module):
    """Causal multi-head self-attention. Input and output have shape [B, T, width]."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.qkv = nn.Linear(width, 3 * width)
        self.out = nn.Linear(width, width)

    def forward(self, x: Tensor) -> Tensor:
        batch, length, width = x.shape
        qkv = self.qkv(x).view(batch, length, 3, self.heads, width // self.heads)
        q, k, v = qkv.permute(2, 0, 3, 1, 4)
        y = F.scaled_dot_product_attention(q, k, v, is_causal=True)  # [B, heads, T, width / heads]
        return self.out(y.transpose(1, 2).reshape(batch, length, width))  # type: ignore[no-any-return]


class Block(nn.Module):
    """A pre-norm transformer decoder block: attention, then an MLP. Input and output have shape [B, T, width]."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.norm1 = nn.LayerNorm(width)
        self.attention = CausalAttention(width, heads)
        self.norm2 = nn.LayerNorm(width)
        self.mlp = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.attention(self.norm1(x))
        return x + self.mlp(self.norm2(x))  # type: ignore[no-any-return]


class GPT(nn.Module):
    """A small decoder-only language model that maps int64 tokens [B, T] to logits [B, T, vocabulary].

    It follows GPT-2 (Radford et al. 2019), without dropout. The function `gpt` documents the arguments.
    """

    def __init__(self, vocabulary: int, layers: int, width: int, heads: int, context: int, tied: bool) -> None:
        super().__init__()
        self.context = context
        self.tokens = nn.Embedding(vocabulary, width)
        self.positions = nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(Block(width, heads) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, vocabulary, bias=False)

        # GPT-2's initialization. PyTorch's default, std=1, would give a tied output layer huge initial logits.
        for embedding in (self.tokens, self.positions):
            nn.init.normal_(embedding.weight, std=0.02)
        if tied:
            self.head.weight = self.tokens.weight

    def embed(self, tokens: Tensor) -> Tensor:
        """Return the sum of the token and position embeddings, [B, T, width]."""
        length = tokens.shape[1]
        if length > self.context:
            raise ArgumentError(
                f"A sequence of {length} tokens exceeds the model's context length of {self.context}. "
                "Shorten it, or build the model with a larger context=."
            )
        positions = torch.arange(length, device=tokens.device)
        return self.tokens(tokens) + self.positions(positions)  # type: ignore[no-any-return]

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.norm(self.blocks(self.embed(tokens))))  # type: ignore[no-any-return]

    def in_order(self) -> list[nn.Module]:
        """Return the modules in execution order, for training methods that partition a model into blocks."""
        return [Embedded(self), *self.blocks, self.norm, self.head]


class Embedded(nn.Module):
    """The embedding stage of a `GPT` as a separate module that shares its parameters."""

    def __init__(self, gpt: GPT) -> None:
        super().__init__()
        self.tokens = gpt.tokens
        self.positions = gpt.positions
        self._embed = gpt.embed

    def forward(self, tokens: Tensor) -> Tensor:
        return self._embed(tokens)


def gpt(
    vocabulary: int = 256, layers: int = 4, width: int = 128, heads: int = 4, context: int = 128, tied: bool = False
) -> GPT:
    """Build a `GPT` that maps int64 tokens [B, T] to logits [B, T, vocabulary].

    Args:
        vocabulary: Vocabulary size.
        layers: Number of transformer blocks.
        width: Embedding dimension. Must be a multiple of ``heads``.
        heads: Number of attention heads.
        context: Maximum sequence length T.
        tied: Whether the output layer shares its weight with the token embedding.
    """
    positive_int("vocabulary", vocabulary)
    positive_int("layers", layers)
    positive_int("width", width)
    positive_int("heads", heads)
    positive_int("context", context)
    if width % heads:
        raise ArgumentError(f"width={width} is not allowed: it must be a multiple of heads={heads}.")

    return GPT(vocabulary=vocabulary, layers=layers, width=width, heads=heads, context=context, tied=tied)
