"""Jupyter kernels forked from the tests' fork server. The browser tests run every notebook in a new interpreter."""

import multiprocessing.process
import os
import sys
import tempfile

from forked import Forked

from minilayup.host.process_state import inherit_environment, reset_start_method

STARTED = "The kernel has its own process group."


class ForkedKernel(Forked):
    """An ipykernel process, and a replacement for ``jupyter_client.launch_kernel``.

    Its environment applies only to modules that the fork server has not imported, and does not appear in /proc.

    Args:
        command: The command that would start the kernel, ``python -m ipykernel_launcher ...``.
        env: All environment variables of the kernel.
        cwd: Its working directory.
        stdout: Unused, like ``stderr``, because `Forked` captures the output.
    """

    stdin = stdout = stderr = None

    def __init__(self, command, env, cwd=None, stdout=None, stderr=None):
        arguments = command[command.index("ipykernel_launcher") + 1 :]
        super().__init__(__name__, [arguments, env, cwd or os.getcwd()], {})
        self.wait_for(STARTED)  # Jupyter reads the process group next, and later kills it.
        assert self.returncode is None, "".join(self.communicate(0))

    def poll(self):
        """Return the exit code, or None while the kernel runs."""
        return self.returncode


def main(arguments, environment, folder):
    os.setsid()
    print(STARTED, flush=True)
    os.chdir(folder)
    multiprocessing.process.ORIGINAL_DIR = os.getcwd()  # The kernel's children import from it.
    inherit_environment(environment)
    reset_start_method()
    tempfile.tempdir = None

    import matplotlib
    from ipykernel.kernelapp import launch_new_instance

    matplotlib.use("module://matplotlib_inline.backend_inline")  # ipykernel selects it only before the import.
    sys.argv = ["ipykernel_launcher", *arguments]
    launch_new_instance(parent_handle=os.getppid())
