"""Compile the null CUDA runtime into a folder. Usage: ``LD_PRELOAD=$(python build.py FOLDER) python program.py``."""

import importlib.util
import re
import shutil
import subprocess
import sys
from pathlib import Path

TORCH = Path(importlib.util.find_spec("torch").origin).parent
LIBRARIES = [TORCH / f"lib/lib{name}.so" for name in ("torch_cuda", "c10_cuda", "torch_python", "torch_cpu")]
# PyTorch's wheels depend on both. NVIDIA's headers include some files that only Triton's wheel has.
HEADERS = ["nvidia/*/include/cuda_runtime_api.h", "triton/backends/nvidia/include/crt"]


def find_obstacle():
    """Return why the runtime cannot be built here, or an empty string."""
    if not all(path.exists() for path in LIBRARIES):
        return "The null CUDA runtime needs Linux and a CUDA build of PyTorch."
    missing = [tool for tool in ("g++", "nm") if not shutil.which(tool)]
    missing += [pattern for pattern in HEADERS if not any(TORCH.parent.glob(pattern))]
    return f"The null CUDA runtime needs {' and '.join(missing)}." if missing else ""


def build(folder):
    """Compile the runtime, and return the path to preload."""
    folder.mkdir(parents=True, exist_ok=True)
    symbols = subprocess.check_output(["nm", "--dynamic", "--undefined-only", *LIBRARIES], text=True)
    names = set(re.findall(r" ((?:__cudaGetKernel|cuda(?!GetError)|cublas)\w*)", symbols))
    defaults = folder / "defaults.cpp"
    lines = ['extern "C" int count_launch();']
    for name in sorted(names):
        status = "count_launch()" if re.search("gemm|Gemm|gemv|Matmul$|Memset|Memcpy|Launch", name) else 0
        lines.append(f'extern "C" [[gnu::weak]] int {name}() {{ return {status}; }}')
    defaults.write_text("\n".join(lines))

    library = folder.resolve() / "libcuda.so.1"
    options = ["-O2", "-std=c++17", "-shared", "-fPIC", "-ftls-model=initial-exec", f"-Wl,-soname,{library.name}"]
    options += [f"-I{next(TORCH.parent.glob(pattern)).parent}" for pattern in HEADERS]
    subprocess.run(["g++", *options, Path(__file__).with_name("runtime.cpp"), defaults, "-o", library], check=True)
    return library


if __name__ == "__main__":
    if problem := __doc__ if len(sys.argv) != 2 else find_obstacle():
        sys.exit(problem)
    print(build(Path(sys.argv[1])))
