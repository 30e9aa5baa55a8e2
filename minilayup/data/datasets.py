"""Loaders for the built-in datasets: a bundled Fashion-MNIST subset, three torchvision datasets and two texts."""

import hashlib
import os
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ..errors import DataError, choose

Pictures = tuple[Tensor, Tensor]
"""Images, float32 [N, C, H, W], and their class labels, int64 [N]."""

FASHION_MNIST_FILE = "fashion_mnist_subset.npz"
# Checksum of the arrays rather than of the file, as printed by data/make_fashion_mnist.py.
FASHION_MNIST_SHA256 = "f7830d79b73c178b0025b0baf67ddd64d293a9a1ed66a9c1c0baaad4dc3f9da0"
# Pixel statistics of the subset's 10,000 training images, after scaling to [0, 1].
FASHION_MNIST_MEAN = 0.28668
FASHION_MNIST_STD = 0.35401

WINDOW = 64  # Context length: the number of characters to predict in each text sample.
CHARACTERS = 128  # Vocabulary size: the ASCII characters.

# Files of the standard library. No test file belongs to a package in the training set.
PYTHON_TRAIN = (
    "difflib",
    "optparse",
    "_markupbase",
    "_py_abc",
    "asyncio/protocols",
    "email/_encoded_words",
    "json/__init__",
    "multiprocessing/heap",
    "multiprocessing/reduction",
    "multiprocessing/sharedctypes",
    "unittest/suite",
    "unittest/util",
    "xml/dom/xmlbuilder",
    "xml/sax/handler",
    "xml/sax/saxutils",
)
PYTHON_TEST = ("_threading_local", "pyclbr", "tracemalloc")

SHAKESPEARE_FILE = "tiny_shakespeare.txt"
SHAKESPEARE_URL = "https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt"
SHAKESPEARE_SHA256 = "86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed"


def data_folder(folder: str | Path | None = None) -> Path:
    """Return the dataset folder: ``folder`` if passed, else ``$MINILAYUP_DATA``, else the bundled data folder."""
    if folder is None:
        folder = os.environ.get("MINILAYUP_DATA")
    return Path(folder).expanduser() if folder else shipped_folder()


def shipped_folder() -> Path:
    """Return the bundled data folder: ``minilayup/_data`` in an installed wheel, or ``data`` in a checkout."""
    package = Path(__file__).resolve().parents[1]
    wheel_folder = package / "_data"
    return wheel_folder if wheel_folder.is_dir() else package.parent / "data"


def load_fashion_mnist(folder: str | Path | None = None) -> tuple[Pictures, Pictures]:
    """Load the bundled, class-balanced subset of Fashion-MNIST: 10,000 training and 2,000 test images.

    Source: Xiao, Rasul and Vollgraf 2017, arXiv 1708.07747.

    Args:
        folder: Dataset folder. Default: ``$MINILAYUP_DATA`` if it has the subset, or else the bundled data folder.

    Returns:
        The training and test sets, each as normalized images (float32 [N, 1, 28, 28]) and labels (int64 [N], 0 to 9).

    Raises:
        DataError: If the file is missing or corrupt.
    """
    path = data_folder(folder) / FASHION_MNIST_FILE
    if folder is None and not path.exists():  # MINILAYUP_DATA may be only for downloads.
        path = shipped_folder() / FASHION_MNIST_FILE
    command = "python data/make_fashion_mnist.py [folder with the four original .gz files]"
    if not path.is_file():
        raise DataError(
            f"{path} is missing. Set its location with folder= or MINILAYUP_DATA, or regenerate it with: {command}"
        )

    names = ("test_x", "test_y", "train_x", "train_y")
    try:
        with np.load(path, allow_pickle=False) as file:
            arrays = {name: file[name] for name in names}
        checksum = hashlib.sha256(b"".join(arrays[name].tobytes() for name in names)).hexdigest()
    except Exception as error:  # zipfile, zlib, NumPy and struct raise many exception types for corrupt input.
        checksum = f"unreadable ({type(error).__name__}: {error})"
    if checksum != FASHION_MNIST_SHA256:
        raise DataError(
            f"{path} is corrupt. SHA-256 of its contents: {checksum}, expected: {FASHION_MNIST_SHA256}. "
            f"Regenerate it with: {command}"
        )

    def load_split(split: str) -> Pictures:
        images = torch.from_numpy(arrays[f"{split}_x"]).unsqueeze(1).float() / 255
        labels = torch.from_numpy(arrays[f"{split}_y"]).long()
        return images.sub_(FASHION_MNIST_MEAN).div_(FASHION_MNIST_STD), labels

    return load_split("train"), load_split("test")


def load_torchvision(name: str, folder: str | Path | None = None, download: bool = False) -> tuple[Pictures, Pictures]:
    """Load a complete torchvision dataset into memory. CIFAR takes 740 MB.

    Args:
        name: "FashionMNIST", "CIFAR10" or "CIFAR100".
        folder: Dataset folder. See `data_folder` for the default.
        download: Whether to download the dataset if it is missing.

    Returns:
        The training and test sets, each as images (float32 [N, C, H, W]) and labels (int64 [N]). Images are
        normalized per channel with the mean and standard deviation of the training set.

    Raises:
        DataError: If the dataset is unavailable or torchvision is not installed.
    """
    choose("name", name, ("FashionMNIST", "CIFAR10", "CIFAR100"))
    root = data_folder(folder)
    try:
        import torchvision

        dataset_class = getattr(torchvision.datasets, name)
        train = dataset_class(root, train=True, download=download)
        test = dataset_class(root, train=False, download=download)
    except ImportError as error:
        raise DataError(f"Loading {name} requires torchvision. Install it with: pip install torchvision") from error
    except (OSError, RuntimeError) as error:
        fix = "Check the network connection and try again" if download else "Pass download=True"
        raise DataError(
            f"{name} is not in {root}, or is incomplete. {fix}, or copy the dataset there from another machine. "
            f"({type(error).__name__}: {error})"
        ) from error

    train_images, train_labels = _to_tensors(train)
    test_images, test_labels = _to_tensors(test)
    std, mean = torch.std_mean(train_images, dim=(0, 2, 3), keepdim=True)
    train_images.sub_(mean).div_(std)
    test_images.sub_(mean).div_(std)
    return (train_images, train_labels), (test_images, test_labels)


def _to_tensors(dataset: Any) -> Pictures:
    """Return the images of a torchvision dataset as float32 [N, C, H, W] in [0, 1], and its labels."""
    images = torch.as_tensor(dataset.data)
    is_grayscale = images.dim() == 3
    images = images.unsqueeze(1) if is_grayscale else images.permute(0, 3, 1, 2)
    return images.float().contiguous().div_(255), torch.as_tensor(dataset.targets)


def windows(texts: Sequence[str]) -> tuple[Tensor, Tensor]:
    """Split texts into samples of ``WINDOW + 1`` characters for next-character prediction.

    Consecutive samples overlap by one character, so each character is predicted once. Non-ASCII characters become
    "?", and an incomplete sample at the end of a text is dropped.

    Returns:
        The character codes, uint8 [N, 65], and the index of the text that each sample comes from, int64 [N].
    """
    samples_by_text = []
    for text in texts:
        codes = torch.frombuffer(bytearray(text.encode("ascii", "replace")), dtype=torch.uint8)
        samples_by_text.append(codes.unfold(0, WINDOW + 1, WINDOW))

    counts = torch.tensor([len(samples) for samples in samples_by_text])
    return torch.cat(samples_by_text), torch.repeat_interleave(counts)


def load_python_source() -> tuple[tuple[Tensor, Tensor], tuple[Tensor, Tensor]]:
    """Load source files of Python's standard library: about 285,000 characters to train on and 34,000 to test.

    Returns:
        The training and test sets, each as character codes (uint8 [N, 65]) and file indices (int64 [N]).

    Raises:
        DataError: If this Python installation does not include the source files.
    """
    stdlib = Path(sysconfig.get_path("stdlib"))

    def read_sources(names: Sequence[str]) -> list[str]:
        # Text mode normalizes line endings, so the data is the same on Windows.
        return [(stdlib / f"{name}.py").read_text(encoding="utf-8") for name in names]

    try:
        train = read_sources(PYTHON_TRAIN)
        test = read_sources(PYTHON_TEST)
    except OSError as error:
        raise DataError(
            f"{error.filename} cannot be read ({error.strerror}). This Python installation lacks the standard library "
            "sources that the task trains on. Use one from python.org, conda or a Linux distribution."
        ) from error
    return windows(train), windows(test)


def load_shakespeare(folder: str | Path | None = None, download: bool = False) -> tuple[Tensor, Tensor]:
    """Load Tiny Shakespeare, 1.1 million characters from Shakespeare's plays.

    Source: Karpathy 2015, github.com/karpathy/char-rnn.

    Args:
        folder: Dataset folder. See `data_folder` for the default.
        download: Whether to download the text if it is missing.

    Returns:
        The first 90% of the text for training and the rest for testing, each as character codes (uint8 [N, 65]).

    Raises:
        DataError: If the text is unavailable or corrupt.
    """
    path = data_folder(folder) / SHAKESPEARE_FILE
    if download and not path.exists():
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            torch.hub.download_url_to_file(SHAKESPEARE_URL, str(path), SHAKESPEARE_SHA256, progress=False)
        except (OSError, RuntimeError) as error:
            raise DataError(
                f"Cannot download {SHAKESPEARE_URL}. Check the network connection and try again, or copy the file to "
                f"{path}. ({type(error).__name__}: {error})"
            ) from error

    if not path.is_file():
        raise DataError(f"{path} is missing. Pass download=True, or copy the file there from another machine.")
    content = path.read_bytes()
    if hashlib.sha256(content).hexdigest() != SHAKESPEARE_SHA256:
        raise DataError(f"{path} is corrupt. Delete it and pass download=True to download it again.")

    text = content.decode("ascii")
    train_length = len(text) * 9 // 10
    train, _ = windows([text[:train_length]])
    test, _ = windows([text[train_length:]])
    return train, test
