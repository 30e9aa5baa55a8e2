"""PyTorch's process-wide precision, cuDNN and determinism settings, which a new process would otherwise lose."""

from operator import attrgetter
from typing import Any

import torch

# Setters by getter, as paths below `torch`.
_FUNCTIONS = {
    "get_default_dtype": "set_default_dtype",
    "get_deterministic_debug_mode": "set_deterministic_debug_mode",
    "get_float32_matmul_precision": "set_float32_matmul_precision",
    "backends.cuda.cudnn_sdp_enabled": "backends.cuda.enable_cudnn_sdp",
    "backends.cuda.flash_sdp_enabled": "backends.cuda.enable_flash_sdp",
    "backends.cuda.math_sdp_enabled": "backends.cuda.enable_math_sdp",
    "backends.cuda.mem_efficient_sdp_enabled": "backends.cuda.enable_mem_efficient_sdp",
}
# A general setting overwrites the specific ones, so it comes before them.
_ATTRIBUTES = (
    "backends.cuda.matmul.allow_tf32",
    "backends.cudnn.allow_tf32",
    "backends.fp32_precision",
    "backends.cudnn.fp32_precision",
    "backends.cudnn.conv.fp32_precision",
    "backends.cudnn.rnn.fp32_precision",
    "backends.cuda.matmul.fp32_precision",
    "backends.mkldnn.conv.fp32_precision",
    "backends.mkldnn.rnn.fp32_precision",
    "backends.mkldnn.matmul.fp32_precision",
    "backends.cuda.matmul.allow_bf16_reduced_precision_reduction",
    "backends.cuda.matmul.allow_fp16_reduced_precision_reduction",
    "backends.cuda.matmul.allow_fp16_accumulation",
    "backends.cudnn.enabled",
    "backends.cudnn.benchmark",
    "backends.cudnn.benchmark_limit",
    "backends.cudnn.deterministic",
    "backends.mkldnn.enabled",
    "backends.mkldnn.deterministic",
    "utils.deterministic.fill_uninitialized_memory",
)


def get_torch_settings() -> dict[str, Any]:
    """Return the settings of this process, for `set_torch_settings`."""
    return {path: _read(path) for path in (*_FUNCTIONS, *_ATTRIBUTES)}


def set_torch_settings(settings: dict[str, Any]) -> None:
    """Apply the settings of another process. Do this after importing the user's modules, which may change them."""
    for path, value in settings.items():
        if value in (None, _read(path)):  # Assigning an inherited precision would detach it from the general one.
            continue
        if path in _FUNCTIONS:
            attrgetter(_FUNCTIONS[path])(torch)(value)
        else:
            owner, name = path.rsplit(".", 1)
            setattr(attrgetter(owner)(torch), name, value)


def _read(path: str) -> Any:
    try:
        value = attrgetter(path)(torch)
        return value() if path in _FUNCTIONS else value
    except RuntimeError:  # The older TF32 settings have no value once an fp32_precision contradicts them.
        return None
