"""The data sheets from which earlier releases took a GPU's peak rate, and their way to time its passes."""

from __future__ import annotations

import re

from ..errors import ArgumentError, choose
from ..experiments.flops import Peak
from ..methods import Method

# Peak dense FLOP/s by number format, from NVIDIA's data sheets. The first matching name applies. GPUs without a
# tensorfloat32 entry compute in float32 regardless of PyTorch's TF32 settings.
DATA_SHEETS: dict[str, dict[str, float]] = {
    "B200": {"float32": 75e12, "tensorfloat32": 1100e12, "bfloat16": 2250e12},
    "H200 NVL": {"float32": 60e12, "tensorfloat32": 417.5e12, "bfloat16": 835.5e12},
    "H200": {"float32": 67e12, "tensorfloat32": 494.7e12, "bfloat16": 989e12},
    "H100 NVL": {"float32": 60e12, "tensorfloat32": 417.5e12, "bfloat16": 835.5e12},
    "H100 PCIe": {"float32": 51e12, "tensorfloat32": 378e12, "bfloat16": 756e12},
    "H100": {"float32": 67e12, "tensorfloat32": 494.7e12, "bfloat16": 989e12},
    "A100": {"float32": 19.5e12, "tensorfloat32": 156e12, "bfloat16": 312e12},
    "A40": {"float32": 37.4e12, "tensorfloat32": 74.8e12, "bfloat16": 149.7e12},
    "A10G": {"float32": 35e12, "tensorfloat32": 35e12, "bfloat16": 70e12},
    "A10": {"float32": 31.2e12, "tensorfloat32": 62.5e12, "bfloat16": 125e12},
    "L40S": {"float32": 91.6e12, "tensorfloat32": 183e12, "bfloat16": 362e12},
    "L40": {"float32": 90.5e12, "tensorfloat32": 90.5e12, "bfloat16": 181e12},
    "L4": {"float32": 30.3e12, "tensorfloat32": 60e12, "bfloat16": 121e12},
    "RTX A6000": {"float32": 38.7e12, "tensorfloat32": 77.4e12, "bfloat16": 154.8e12},
    "RTX 4090": {"float32": 82.6e12, "tensorfloat32": 82.6e12, "bfloat16": 165.2e12},
    "RTX 3090": {"float32": 35.6e12, "tensorfloat32": 35.6e12, "bfloat16": 71e12},
    "V100-PCIE": {"float32": 14e12, "float16": 112e12},
    "V100": {"float32": 15.7e12, "float16": 125e12},
    "T4": {"float32": 8.1e12, "float16": 65e12},
}


def stated_peak(gpu: str, numbers: str = "float32") -> Peak:
    """Look up a GPU's peak FLOP/s as stated in its data sheet.

    Args:
        gpu: Device name from `torch.cuda.get_device_name`.
        numbers: Number format: "float32", "tensorfloat32", "float16" or "bfloat16".

    Raises:
        ArgumentError: If the GPU is unknown, or is a Multi-Instance GPU (MIG) partition, which has no data sheet.
    """
    if re.search(r"\bMIG\b", gpu):
        raise ArgumentError(f"{gpu!r} is a GPU partition with no published peak FLOP/s. Pass peak=Peak(rate, source).")
    for name, rates in DATA_SHEETS.items():
        if re.search(rf"\b{name}\b(?! (Ti|D|Laptop)\b)", gpu):  # "RTX 3090" must not match "RTX 3090 Ti".
            if numbers == "tensorfloat32" and numbers not in rates:
                numbers = "float32"
            if "bfloat16" in rates:  # Tensor cores run both 16-bit formats at the same rate.
                rates = {**rates, "float16": rates["bfloat16"]}
            return Peak(rates[choose("numbers", numbers, rates)], f"data sheet: {name}, {numbers}, dense")
    raise ArgumentError(f"The peak FLOP/s of {gpu!r} is not known. Pass peak=Peak(rate, source) from its data sheet.")


def with_events(method: Method, device: str) -> Method:
    """Return ``method``. Every trace now has the times at which a GPU executed the passes."""
    return method
