"""The imports of the fork server, which its children inherit instead of spending seconds on them.

Importing this module also imports minilayup itself, and with it the code that workers run.

Nothing here may initialize a GPU, or even call ``torch.cuda.is_available()``. A forked child could then not use it.
"""

import tempfile
from contextlib import suppress
from importlib import import_module

# DDP and torch.optim import this on first use. It creates a cache folder, for which it needs write access and a user
# name. Without them, only a child that needs the module should fail, which it does when it repeats the import.
with suppress(OSError, KeyError):
    import_module("torch._dynamo")
tempfile.tempdir = None  # That import has looked up the temporary folder, but a later run may set another TMPDIR.
