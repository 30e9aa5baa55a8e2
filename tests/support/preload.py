"""The fork server's last import. It loads what the children would otherwise each spend seconds on."""

import gc
import multiprocessing
import time
from importlib import import_module

MODULES = [
    "minilayup.host.preload",
    "minilayup.runtime.network.rendezvous",  # Every rank imports it, and with it ZeroMQ.
    "torch.utils.serialization",  # torch.save and torch.load import it.
    "pytest",  # A child imports the test module that defines its function or model.
    "forked",
]

gc.disable()
for name in MODULES:
    import_module(name)
gc.freeze()  # A collection in a child would scan these objects, and thereby copy all of the server's memory.
gc.enable()

# A child's DataLoader starts another fork server. By default, each of its workers would import PyTorch again.
multiprocessing.set_forkserver_preload(["__main__", "torch"])

CPU_SECONDS = time.process_time()  # A child's own count starts at zero.
