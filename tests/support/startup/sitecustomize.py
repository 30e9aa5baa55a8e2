"""Pause the garbage collector while PyTorch is imported. conftest.py has every interpreter of a test run this file.

PyTorch creates several hundred thousand objects that never become garbage. Scanning them during the import and again at
exit takes about a third of the CPU time of a short script.
"""

import gc
import sys
from importlib.machinery import PathFinder, SourceFileLoader

LARGE_PACKAGES = {"torch", "torch._dynamo"}


class PausingLoader(SourceFileLoader):
    """A loader that pauses the garbage collector, and exempts the objects of ``torch`` and older ones from it."""

    def exec_module(self, module):
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            super().exec_module(module)
            if self.name == "torch":  # torch._dynamo imports Triton, which reports frozen objects as leaks on stderr.
                gc.freeze()
        finally:
            if was_enabled:
                gc.enable()


class LargePackageFinder:
    """A finder that selects `PausingLoader` for `LARGE_PACKAGES`."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        spec = PathFinder.find_spec(name, path, target) if name in LARGE_PACKAGES else None
        if spec and type(spec.loader) is SourceFileLoader:
            spec.loader = PausingLoader(name, spec.origin)
        return spec


sys.meta_path.insert(sys.meta_path.index(PathFinder), LargePackageFinder)
