"""Tiny generated datasets in the file formats of IMDb and CIFAR."""

import hashlib
import io
import pickle
import random
import tarfile

import numpy as np
import torchvision
from PIL import Image

WORDS = {"neg": ["dull", "awful", "didn't"], "pos": ["great", "moving", "café"]}


def make_reviews(count=8):
    """Return file contents by path, with the layout of aclImdb_v1.tar.gz."""
    rng = random.Random(0)
    files = {"aclImdb/README": "Large Movie Review Dataset", "aclImdb/imdb.vocab": "the\nand\n"}
    files |= {"aclImdb/train/unsup/0_0.txt": "unlabeled", "aclImdb/train/urls_pos.txt": "http://example.invalid"}
    for split in ("train", "test"):
        for label, rating in (("neg", 2), ("pos", 9)):
            for index in range(count):
                text = " ".join(rng.choices([*WORDS[label], "the", "film"], k=rng.randint(5, 12)))
                files[f"aclImdb/{split}/{label}/{index}_{rating}.txt"] = f"{text.capitalize()}.<br /><br />The end!"
    return files


def write_imdb(folder, files=None):
    with tarfile.open(folder / "aclImdb_v1.tar.gz", "w:gz") as archive:
        for name, text in (files or make_reviews()).items():
            member = tarfile.TarInfo(name)
            member.size = len(text.encode())
            archive.addfile(member, io.BytesIO(text.encode()))


def write_cifar(folder, monkeypatch, classes=10, count=4):
    """Write the pickled batches of CIFAR, and make torchvision expect their checksums."""
    dataset = getattr(torchvision.datasets, f"CIFAR{classes}")
    root = folder / dataset.base_folder
    root.mkdir()
    rng = np.random.RandomState(0)

    def write(name, content):
        (root / name).write_bytes(pickle.dumps(content, protocol=2))
        return hashlib.md5((root / name).read_bytes()).hexdigest()

    def write_batch(name):
        labels = {"labels" if classes == 10 else "fine_labels": rng.randint(0, classes, count).tolist()}
        return [name, write(name, {"data": rng.randint(0, 256, (count, 3072)).astype(np.uint8), **labels})]

    for attribute in ("train_list", "test_list"):
        monkeypatch.setattr(dataset, attribute, [write_batch(name) for name, _ in getattr(dataset, attribute)])
    checksum = write(dataset.meta["filename"], {dataset.meta["key"]: [f"class {k}" for k in range(classes)]})
    monkeypatch.setattr(dataset, "meta", {**dataset.meta, "md5": checksum})


def write_image_folders(folder, count=4, size=8):
    """Write ``count`` PNG images per class to train/CLASS/ and test/CLASS/. Each class has its own color."""
    rng = np.random.RandomState(0)
    for label, color in enumerate(rng.randint(32, 224, (10, 3))):
        for split in ("train", "test"):
            (folder / split / f"class {label}").mkdir(parents=True)
            for index in range(count):
                pixels = color + rng.randint(-16, 16, (size, size, 3))
                Image.fromarray(pixels.astype(np.uint8)).save(folder / split / f"class {label}" / f"{index}.png")
