"""Asynchronous SGD for PyTorch, from synchronous data parallelism to layer-wise gossip (LayUp).

>>> import minilayup as lu
>>> result = lu.train(lu.tasks.fashion_mnist(model="cnn"), lu.LayUp(workers=2, probability=1.0), samples=2_000)
>>> print(result.summary())
"""

import sys

# In a clone, pip cannot check this. This file avoids new syntax, so that an older Python gets here.
if sys.version_info < (3, 15):  # noqa: UP036
    raise ImportError(
        f"minilayup needs Python 3.15 or later, but {sys.executable} is Python {sys.version.split()[0]}. "
        "Create a new environment with Python 3.15, and install minilayup there."
    )

from . import core, methods, models, rules, tasks, theory
from ._version import __version__ as __version__
from .display.table import Table
from .errors import ArgumentError, WorkerLost
from .experiments.calibration import calibrate as _calibrate
from .experiments.compare import compare
from .experiments.comparison import Comparison
from .experiments.simulation import simulate
from .experiments.sweep import Sweep, sweep
from .loops.launch import launch
from .loops.layerwise import layerwise
from .loops.layup import layup
from .methods import *  # noqa: F403
from .runtime.comm.links import Link
from .runtime.run import Diverged, Run
from .runtime.scheduling.clocks import RealClock, VirtualClock
from .runtime.scheduling.stragglers import MovingStraggler
from .runtime.scheduling.threads import Deadlock, Program, ProgramError, Stop
from .task import Task
from .trainer.config.devices import gpus
from .trainer.engines.in_process import Threads, Virtual
from .trainer.engines.processes import Processes
from .trainer.from_core import FromCore
from .trainer.results.result import Point, Result
from .trainer.resume import load_state_dict, resume
from .trainer.torchrun.engine import Torchrun
from .trainer.train import train

__all__ = [
    *methods.__all__,
    "ArgumentError",
    "Comparison",
    "Deadlock",
    "Diverged",
    "FromCore",
    "Link",
    "MovingStraggler",
    "Point",
    "Processes",
    "Program",
    "ProgramError",
    "RealClock",
    "Result",
    "Run",
    "Stop",
    "Sweep",
    "Table",
    "Task",
    "Threads",
    "Torchrun",
    "Virtual",
    "VirtualClock",
    "WorkerLost",
    "compare",
    "core",
    "gpus",
    "launch",
    "layerwise",
    "layup",
    "load_state_dict",
    "models",
    "resume",
    "rules",
    "simulate",
    "sweep",
    "tasks",
    "theory",
    "train",
]

Virtual.calibrated = staticmethod(_calibrate)
