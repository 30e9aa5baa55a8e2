"""The last import of the loading processes' fork server, which makes it ignore the signals that a run may survive.

A terminal and SLURM signal every process of a job, and PyTorch ends a loading process whose server has died. The server
needs no signal to end, because it exits with its last client.
"""

import signal
import sys
from multiprocessing import parent_process

if parent_process() is None and any(word.startswith("import sys; from multiprocessing") for word in sys.orig_argv):
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
