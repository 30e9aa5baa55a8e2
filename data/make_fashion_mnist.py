"""Build `fashion_mnist_subset.npz`, the dataset bundled with minilayup, from the four original files.

    python data/make_fashion_mnist.py [folder with the .gz files] [--out FILE]

The default folder is /usr/share/datasets/fashion-mnist, from Debian's dataset-fashion-mnist package. torchvision's
`FashionMNIST/raw` also works. The script takes the first 1,000 training and 200 test images of each class and shuffles
them with a fixed seed. The output is reproducible with the same deflate library. Another library may compress
differently, so minilayup checks the hash of the arrays instead of the file.

Source: Fashion-MNIST, Xiao, Rasul and Vollgraf 2017, arXiv 1708.07747, MIT license (see FASHION_MNIST_LICENSE).
"""

import argparse
import gzip
import hashlib
import io
import zipfile
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

DEBIAN = Path("/usr/share/datasets/fashion-mnist")
OUT = Path(__file__).resolve().parent / "fashion_mnist_subset.npz"
PER_CLASS = {"train": 1_000, "t10k": 200}
SEED = 2017


def read_idx(path: Path) -> NDArray[np.uint8]:
    """Read a gzipped IDX file of unsigned bytes: images [N, 28, 28] or labels [N]."""
    raw = gzip.decompress(path.read_bytes())
    if raw[:3] != b"\x00\x00\x08":
        raise SystemExit(f"{path} is not an idx file of unsigned bytes.")
    dims = raw[3]
    shape = np.frombuffer(raw, ">i4", count=dims, offset=4)
    return np.frombuffer(raw, np.uint8, offset=4 + 4 * dims).reshape(shape)


def subset(folder: Path) -> dict[str, NDArray[np.uint8]]:
    """Select the first images of each class as train_x [10000, 28, 28], train_y, test_x [2000, 28, 28] and test_y."""
    arrays = {}
    for part, name in (("train", "train"), ("t10k", "test")):
        images = read_idx(folder / f"{part}-images-idx3-ubyte.gz")
        labels = read_idx(folder / f"{part}-labels-idx1-ubyte.gz")
        indices = np.concatenate([np.flatnonzero(labels == label)[: PER_CLASS[part]] for label in range(10)])
        # NumPy guarantees that RandomState's output is stable across releases, unlike Generator's.
        indices = np.random.RandomState(SEED).permutation(indices)
        arrays[f"{name}_x"] = images[indices]
        arrays[f"{name}_y"] = labels[indices]
    return arrays


def contents_sha256(arrays: dict[str, NDArray[np.uint8]]) -> str:
    """Compute the checksum that `minilayup.data` verifies: the SHA-256 of the arrays' bytes, sorted by name."""
    return hashlib.sha256(b"".join(arrays[name].tobytes() for name in sorted(arrays))).hexdigest()


def write_npz(path: Path, arrays: dict[str, NDArray[np.uint8]]) -> None:
    """Write arrays like `np.savez_compressed`, but with a fixed timestamp and system ID in the ZIP headers."""
    with zipfile.ZipFile(path, "w") as archive:
        for name, array in arrays.items():
            entry = zipfile.ZipInfo(f"{name}.npy", date_time=(1980, 1, 1, 0, 0, 0))
            entry.compress_type = zipfile.ZIP_DEFLATED
            entry.create_system = 3
            entry.external_attr = 0o644 << 16
            buffer = io.BytesIO()
            np.lib.format.write_array(buffer, np.ascontiguousarray(array), version=(1, 0))
            archive.writestr(entry, buffer.getvalue(), compresslevel=9)


def main() -> None:
    """Build the subset and print its size and checksums."""
    parser = argparse.ArgumentParser(description="Make fashion_mnist_subset.npz from the original files.")
    parser.add_argument(
        "folder", type=Path, nargs="?", default=DEBIAN, help=f"Folder with the four .gz files (default: {DEBIAN})."
    )
    parser.add_argument("--out", type=Path, default=OUT, help=f"Output file (default: data/{OUT.name}).")
    arguments = parser.parse_args()
    try:
        arrays = subset(arguments.folder)
    except FileNotFoundError as error:
        raise SystemExit(
            f"{error.filename} is missing. Install Debian's package dataset-fashion-mnist, or download the four files "
            "listed at https://github.com/zalandoresearch/fashion-mnist and pass their folder."
        ) from None

    write_npz(arguments.out, arrays)
    content = arguments.out.read_bytes()
    print(f"{arguments.out}: {len(content):,} bytes")
    print(f"SHA-256 of the file      {hashlib.sha256(content).hexdigest()}")
    print(f"SHA-256 of the contents  {contents_sha256(arrays)}")


if __name__ == "__main__":
    main()
