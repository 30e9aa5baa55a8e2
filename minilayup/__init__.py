"""Asynchronous SGD for PyTorch, from synchronous data parallelism to layer-wise gossip (LayUp).

>>> import minilayup as lu
>>> result = lu.train(lu.tasks.fashion_mnist(model="cnn"), lu.LayUp(workers=2, probability=1.0), samples=2_000)
>>> print(result.summary())
"""

from . import core, methods, models, rules, tasks, theory
from ._version import __version__ as __version__
from .errors import ArgumentError, WorkerLost
from .experiments.calibration import calibrate as _calibrate
from .experiments.compare import compare
from .experiments.comparison import Comparison
from .experiments.simulation import simulate
from .experiments.sweep import Sweep, sweep
from .methods import *  # noqa: F403
from .resume import load_state_dict, resume
from .runtime.clocks import RealClock, VirtualClock
from .runtime.engines.devices import gpus
from .runtime.engines.in_process import Threads, Virtual
from .runtime.engines.processes import Processes
from .runtime.from_core import FromCore
from .runtime.links import Link
from .runtime.loops.launch import launch
from .runtime.loops.layerwise import layerwise
from .runtime.loops.layup import layup
from .runtime.multinode.engine import Torchrun
from .runtime.results.result import Point, Result
from .runtime.results.table import Table
from .runtime.run import Diverged, Run
from .runtime.stragglers import MovingStraggler
from .runtime.threads import Deadlock, Program, ProgramError, Stop
from .task import Task
from .train import train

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
