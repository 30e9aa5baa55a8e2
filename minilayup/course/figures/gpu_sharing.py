"""The figure of lesson 10: workers that share a GPU."""

from .browser import Living


class GpuSharing(Living):
    """The browser figure of lesson 10: a timeline of workers that share GPUs, and their speedup over one worker."""

    placeholder = "Lesson 10: workers alternate between loading a batch and computing on a GPU that they share."
    module = "gpu_sharing"
