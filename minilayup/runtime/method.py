"""The base class of training methods."""

import dataclasses
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial

from ..errors import format_plain_attributes
from ..gossip import Average, Exchange
from ..weights.replica import Replica
from .run import Run
from .scheduling.threads import Program


class Method(ABC):
    """A training method: a set of threads that operate on a `Run`.

    Subclass it, preferably as a frozen dataclass of the hyperparameters, and implement `programs`.
    `minilayup.methods.sgd` is the shortest example. A method never starts a thread, takes a lock or selects a device;
    the engine does.

    Attributes:
        workers: Number of data-parallel workers.
        synchronous: Whether workers wait for each other, so that the run cannot continue if one fails.
        identical: Whether all replicas are equal after each synchronization round, which then counts as one update.
        common_memory: Whether the method needs memory shared by all workers, and so cannot run across nodes.
        needs_processes: Whether each worker must run in a separate process.
    """

    workers: int = 1
    synchronous = False
    identical = False
    common_memory = False
    needs_processes = False
    _broadcasts_buffers = False  # Whether the averaged model has even the BatchNorm statistics of worker 0.

    @property
    def whole_model_update(self) -> bool:
        """Whether all gradients of a batch exist before its first update, as clipping by global norm requires."""
        return getattr(self, "update", "block") != "layer"

    @property
    def threads(self) -> int:
        """The number of threads, one per `Program`. A fair comparison between methods keeps it equal."""
        return self.workers

    @property
    def replicas(self) -> int:
        """The number of copies of the weights. Each is stored on one device, unless it is split into blocks."""
        return self.workers

    @property
    def max_devices(self) -> int:
        """The number of distinct devices that the method can use."""
        return self.replicas

    def slowable(self) -> set[int | str]:
        """Return the valid keys of ``train(slow=...)``: worker indices and names of thread groups."""
        return {*range(self.threads), "worker"}

    def exchange_rule(self) -> Exchange:
        """Create the exchange rule that `Run.put` uses. It also weights the replicas in the averaged model."""
        return Average()

    @abstractmethod
    def programs(self, run: Run) -> list[Program]:
        """Create the replicas and any other state from ``run``, and return one `Program` per thread."""

    @property
    def name(self) -> str:
        """The method's display name."""
        return type(self).__name__

    def __repr__(self) -> str:
        return Method.__str__(self)

    def __str__(self) -> str:
        """Format the method as a constructor call, omitting arguments that have their default values."""
        if not dataclasses.is_dataclass(self):
            return f"{self.name}({format_plain_attributes(self)})"

        arguments = []
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            if getattr(value, "ndim", 0) or value != field.default:  # An array would compare element by element.
                arguments.append(f"{field.name}={value!r}")
        return f"{self.name}({', '.join(arguments)})"


def create_replicas(run: Run, workers: int) -> list[Replica]:
    """Create one replica per worker."""
    return [run.replica(i) for i in range(workers)]


def create_programs(body: Callable[[int], None], workers: int) -> list[Program]:
    """Create one `Program` per worker, which calls ``body`` with the worker's index."""
    return [Program(i, partial(body, i)) for i in range(workers)]
