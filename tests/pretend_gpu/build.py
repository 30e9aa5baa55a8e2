"""Compile the simulated GPU and print its directory. Usage: ``PYTHONPATH=$(python build.py)``.

Compiling needs g++ and takes a minute or two. The result is cached per source revision and PyTorch version.
"""

import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "minilayup"
PACKAGE = HERE / "torch_pretend"


def main() -> None:
    os.environ["TORCH_DEVICE_BACKEND_AUTOLOAD"] = "0"  # an older build may be on the path
    import torch

    digest = hashlib.sha256("".join([torch.__version__, sys.version, sysconfig.get_platform()]).encode())
    for source in (*sorted(PACKAGE.glob("*.py")), HERE / "backend.cpp", HERE / "graphs.h", Path(__file__)):
        digest.update(source.read_bytes())
    folder = CACHE / f"pretend-gpu-{digest.hexdigest()[:16]}"
    if not folder.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as staging:
            compile_into(Path(staging) / "new")
            os.replace(Path(staging) / "new", folder)
    print(folder)


def compile_into(folder: Path) -> None:
    """Build the package in ``folder``, with the entry point that registers it as a PyTorch backend."""
    from torch.utils.cpp_extension import include_paths, library_paths

    package = folder / PACKAGE.name
    info = folder / f"{PACKAGE.name}-0.dist-info"
    shutil.copytree(PACKAGE, package, ignore=shutil.ignore_patterns("__pycache__"))
    info.mkdir()

    print("Compiling the simulated GPU. This takes a minute or two, and the result is cached.", file=sys.stderr)
    include = [f"-I{path}" for path in (*include_paths(), sysconfig.get_paths()["include"])]
    options = ["-O1", "-std=c++20", "-w", "-shared", "-fPIC", "-DTORCH_EXTENSION_NAME=backend"]
    link = [*(f"-L{path}" for path in library_paths()), "-lc10", "-ltorch", "-ltorch_cpu", "-ltorch_python"]
    compiler = [os.environ.get("CXX", "g++"), *options, *include]
    subprocess.run([*compiler, str(HERE / "backend.cpp"), "-o", str(package / "backend.so"), *link], check=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: torch-pretend\nVersion: 0\n")
    (info / "entry_points.txt").write_text("[torch.backends]\npretend = torch_pretend:load\n")


if __name__ == "__main__":
    main()
