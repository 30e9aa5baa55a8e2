"""A module that `main.py` imports at its top."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np

scale = 0.0
rng = np.random.default_rng()
pool = ThreadPoolExecutor(1)  # Once it has a thread, it hangs in a forked process, as OpenMP does.
