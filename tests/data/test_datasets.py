"""Contents of the built-in datasets, and errors for missing or corrupt files. Downloads are mocked."""

import hashlib
import importlib.util
import shutil
import struct
import sys
import zlib
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import torchvision

from minilayup import data
from minilayup.data import datasets, load_fashion_mnist, load_torchvision
from minilayup.errors import ArgumentError, DataError

BUNDLED = Path(__file__).parents[2] / "data"
ORIGINALS = Path("/usr/share/datasets/fashion-mnist")


def import_subset_script() -> ModuleType:
    spec = importlib.util.spec_from_file_location("make_fashion_mnist", BUNDLED / "make_fashion_mnist.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


# Bundled Fashion-MNIST subset


def test_fashion_mnist_is_balanced_and_normalized() -> None:
    (x, y), (test_x, test_y) = load_fashion_mnist()
    assert x.shape == (10_000, 1, 28, 28)
    assert test_x.shape == (2_000, 1, 28, 28)
    assert x.dtype == torch.float32
    assert y.dtype == torch.int64
    assert y.bincount().tolist() == [1_000] * 10
    assert test_y.bincount().tolist() == [200] * 10
    assert abs(x.mean().item()) < 1e-4
    assert abs(x.std().item() - 1) < 1e-4
    assert (y[:-1] == y[1:]).float().mean() < 0.2  # Shuffled, not sorted by class.
    assert (BUNDLED / datasets.FASHION_MNIST_FILE).stat().st_size <= 6_000_000


def test_fashion_mnist_license_is_bundled() -> None:
    text = (BUNDLED / "FASHION_MNIST_LICENSE").read_text()
    assert "Copyright (c) 2017 Zalando SE" in text
    assert "Permission is hereby granted" in text


@pytest.mark.skipif(not ORIGINALS.is_dir(), reason=f"the original files are not in {ORIGINALS}")
@pytest.mark.slow
def test_fashion_mnist_subset_is_reproducible(tmp_path: Path) -> None:
    script = import_subset_script()
    arrays = script.subset(ORIGINALS)
    assert script.contents_sha256(arrays) == datasets.FASHION_MNIST_SHA256
    script.write_npz(tmp_path / "regenerated.npz", arrays)
    if "ng" not in zlib.ZLIB_RUNTIME_VERSION:  # zlib-ng compresses the same contents differently.
        bundled = (BUNDLED / datasets.FASHION_MNIST_FILE).read_bytes()
        assert hashlib.sha256((tmp_path / "regenerated.npz").read_bytes()).digest() == hashlib.sha256(bundled).digest()


def test_subset_script_reports_missing_originals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["make", str(tmp_path)])
    with pytest.raises(SystemExit, match=r"train-images-idx3-ubyte\.gz is missing\. Install"):
        import_subset_script().main()


def test_subset_archive_is_independent_of_the_current_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = import_subset_script()
    arrays = {"a": np.arange(6, dtype=np.uint8)}
    script.write_npz(tmp_path / "1.npz", arrays)
    monkeypatch.setattr("time.time", lambda: 2e9)
    script.write_npz(tmp_path / "2.npz", arrays)
    assert (tmp_path / "1.npz").read_bytes() == (tmp_path / "2.npz").read_bytes()
    assert np.load(tmp_path / "1.npz")["a"].tolist() == list(range(6))


def test_missing_fashion_mnist_error_explains_regeneration(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"is missing\..* python data/make_fashion_mnist\.py"):
        load_fashion_mnist(tmp_path)


@pytest.mark.parametrize("damage", ["truncated", "flipped", "empty", "other"])
def test_corrupt_fashion_mnist_is_detected(tmp_path: Path, damage: str) -> None:
    good = (BUNDLED / datasets.FASHION_MNIST_FILE).read_bytes()
    middle = len(good) // 2
    flipped = good[:middle] + bytes([good[middle] ^ 1]) + good[middle + 1 :]
    bad = tmp_path / datasets.FASHION_MNIST_FILE
    bad.write_bytes({"truncated": good[:middle], "flipped": flipped, "empty": b"", "other": b""}[damage])
    if damage == "other":
        zeros = np.zeros(3, np.uint8)
        np.savez(bad, train_x=zeros, train_y=zeros, test_x=zeros, test_y=zeros)
    with pytest.raises(DataError, match=f"is corrupt. SHA-256 .*expected: {datasets.FASHION_MNIST_SHA256}"):
        load_fashion_mnist(tmp_path)


def test_data_folder_prefers_argument_then_environment_then_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("MINILAYUP_DATA", raising=False)
    assert (datasets.data_folder() / datasets.FASHION_MNIST_FILE).is_file()
    monkeypatch.setenv("MINILAYUP_DATA", str(tmp_path / "custom_folder"))
    assert datasets.data_folder() == tmp_path / "custom_folder"
    assert datasets.data_folder(tmp_path) == tmp_path
    assert len(load_fashion_mnist()[0][0]) == 10_000  # A folder for downloads does not hide the bundled subset.
    with pytest.raises(DataError, match="custom_folder"):
        load_fashion_mnist(tmp_path / "custom_folder")
    shutil.copy(BUNDLED / datasets.FASHION_MNIST_FILE, tmp_path)
    monkeypatch.setenv("MINILAYUP_DATA", str(tmp_path))
    monkeypatch.setattr(datasets, "shipped_folder", lambda: tmp_path / "missing")
    assert len(load_fashion_mnist()[0][0]) == 10_000


def test_installed_wheel_uses_its_bundled_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MINILAYUP_DATA", raising=False)
    (tmp_path / "minilayup" / "_data").mkdir(parents=True)
    monkeypatch.setattr(datasets, "__file__", str(tmp_path / "minilayup" / "data" / "datasets.py"))
    assert datasets.data_folder() == (tmp_path / "minilayup" / "_data").resolve()


# torchvision datasets


def write_idx(path: Path, array: np.ndarray[Any, Any]) -> None:
    path.write_bytes(struct.pack(f">BBBB{array.ndim}i", 0, 0, 8, array.ndim, *array.shape) + array.tobytes())


def test_full_fashion_mnist_loads_from_idx_files(tmp_path: Path) -> None:
    raw = tmp_path / "FashionMNIST" / "raw"
    raw.mkdir(parents=True)
    rng = np.random.RandomState(0)
    for part, count in (("train", 20), ("t10k", 6)):
        write_idx(raw / f"{part}-images-idx3-ubyte", rng.randint(0, 256, (count, 28, 28)).astype(np.uint8))
        write_idx(raw / f"{part}-labels-idx1-ubyte", (np.arange(count) % 10).astype(np.uint8))
    (x, y), (test_x, test_y) = load_torchvision("FashionMNIST", tmp_path)
    assert x.shape == (20, 1, 28, 28)
    assert test_x.shape == (6, 1, 28, 28)
    assert x.dtype == torch.float32
    assert y.tolist() == [*range(10), *range(10)]
    assert y.dtype == test_y.dtype == torch.int64
    assert abs(x.mean().item()) < 1e-5
    assert abs(x.std().item() - 1) < 1e-4


def test_cifar_is_channels_first_and_normalized(monkeypatch: pytest.MonkeyPatch) -> None:
    def fake_cifar(root: Path, train: bool, download: bool) -> SimpleNamespace:
        assert not download
        images = np.random.RandomState(train).randint(0, 256, (12, 32, 32, 3)).astype(np.uint8)
        images[..., 2] //= 4
        return SimpleNamespace(data=images, targets=list(range(12)))

    monkeypatch.setattr(torchvision.datasets, "CIFAR100", fake_cifar)
    (x, y), (test_x, _) = load_torchvision("CIFAR100")
    assert x.shape == test_x.shape == (12, 3, 32, 32)
    assert y.dtype == torch.int64
    torch.testing.assert_close(x.mean((0, 2, 3)), torch.zeros(3), atol=1e-5, rtol=0)
    torch.testing.assert_close(x.std((0, 2, 3)), torch.ones(3))
    assert test_x[:, 2].mean().abs() < 0.1  # Normalized with the training statistics of this channel.


@pytest.mark.parametrize("name", ["FashionMNIST", "CIFAR10", "CIFAR100"])
def test_missing_torchvision_dataset_suggests_download(tmp_path: Path, name: str) -> None:
    with pytest.raises(DataError, match=f"{name} is not in .*download=True"):
        load_torchvision(name, tmp_path)


def test_failed_torchvision_download_reports_the_cause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def unreachable(*_: object, **__: object) -> None:
        raise OSError("Name or service not known")

    monkeypatch.setattr(torchvision.datasets.CIFAR10, "download", unreachable)
    with pytest.raises(DataError, match=r"network connection.*Name or service not known"):
        load_torchvision("CIFAR10", tmp_path, download=True)


def test_unknown_dataset_and_missing_torchvision_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ArgumentError, match="Did you mean 'CIFAR10'"):
        load_torchvision("cifar10")
    monkeypatch.setitem(sys.modules, "torchvision", None)
    with pytest.raises(DataError, match="pip install torchvision"):
        load_torchvision("CIFAR10")


# Text datasets


def test_windows_predict_each_character_once() -> None:
    text = "".join(chr(33 + k % 90) for k in range(200))
    samples, text_indices = datasets.windows([text, "é" * 65])
    assert samples.shape == (4, 65)
    assert samples.dtype == torch.uint8
    assert text_indices.tolist() == [0, 0, 0, 1]
    assert bytes(samples[:3, :-1].flatten().tolist()).decode() == text[:192]
    assert bytes(samples[:3, 1:].flatten().tolist()).decode() == text[1:193]
    assert bytes(samples[3].tolist()) == b"?" * 65


def test_python_source_test_set_does_not_overlap_training_set() -> None:
    (train, files), (test, _) = datasets.load_python_source()
    assert train.nbytes + test.nbytes < 400_000
    assert int(max(train.max(), test.max())) < datasets.CHARACTERS
    assert files.bincount(minlength=15).min() > 50
    seen = {part for row in train.tolist() for part in get_substrings(bytes(row))}
    is_leaked = [part in seen for row in test.tolist() for part in get_substrings(bytes(row)) if part.strip()]
    assert sum(is_leaked) / len(is_leaked) < 0.01


def get_substrings(text: bytes, size: int = 40) -> list[bytes]:
    return [text[k : k + size] for k in range(len(text) - size + 1)]


def test_missing_standard_library_sources_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datasets.sysconfig, "get_path", lambda name: str(tmp_path))
    with pytest.raises(DataError, match=r"difflib\.py cannot be read \(No such file.* standard library sources"):
        datasets.load_python_source()


def test_shakespeare_download_is_opt_in_cached_and_verified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    plays = b"To be, or not to be: that is the question.\n" * 100
    fetched = []

    def fetch(url: str, path: str, sha256: str, progress: bool) -> None:
        fetched.append(url)
        Path(path).write_bytes(plays)

    monkeypatch.setattr(torch.hub, "download_url_to_file", fetch)
    monkeypatch.setattr(datasets, "SHAKESPEARE_SHA256", hashlib.sha256(plays).hexdigest())
    with pytest.raises(DataError, match=r"is missing.*download=True"):
        datasets.load_shakespeare(tmp_path)
    assert not fetched
    for _ in range(2):  # The second call must reuse the file.
        train, test = datasets.load_shakespeare(tmp_path / "new", download=True)
    assert len(fetched) == 1
    assert (len(train), len(test)) == (3870 // 64, 430 // 64)
    (tmp_path / "new" / datasets.SHAKESPEARE_FILE).write_bytes(plays[1:])
    with pytest.raises(DataError, match=r"is corrupt\. Delete"):
        datasets.load_shakespeare(tmp_path / "new", download=True)


def test_failed_shakespeare_download_reports_the_cause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def unreachable(*_: object, **__: object) -> None:
        raise OSError("Name or service not known")

    monkeypatch.setattr(torch.hub, "download_url_to_file", unreachable)
    with pytest.raises(DataError, match=r"network connection.*Name or service not known"):
        datasets.load_shakespeare(tmp_path, download=True)


def test_exported_names_have_docstrings() -> None:
    assert all(getattr(data, name).__doc__ for name in data.__all__)
