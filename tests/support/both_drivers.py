"""Training with `minilayup.core.train` and `minilayup.train` on the same schedule."""

from dataclasses import dataclass
from functools import partial

from core_cases import BATCH_SIZE, METHODS, OPTIONS, loss, make_batches, make_data, make_model, take_turns

import minilayup as lu
from minilayup import core

# The counterparts of METHODS in lu.train.
RUNTIME_METHODS = {
    "sync_sgd": lu.SyncSGD(3),
    "hogwild": lu.Hogwild(2),
    "pd_asgd": lu.PDASGD(),
    "pd_asgd stashed": lu.PDASGD(weights="stashed"),
    "layup": lu.LayUp(2, probability=1.0),
    "layup 0.5": lu.LayUp(4),
}


def local_sgd(run, steps=3):
    """A fifth method, written only with the operations of a run."""
    replicas = [run.replica(i) for i in range(run.workers)]

    def worker(i):
        view = run.view(replicas[i], on_layer=run.write)
        flats = [layer.flat for layer in replicas[i].layers]
        for step, batch in enumerate(run.rounds(i), start=1):
            view.backward(view.forward(batch))
            if step % steps == 0:
                for flat, mean in zip(flats, run.all_reduce(i, flats)):
                    flat.copy_(mean)

    return [partial(worker, i) for i in range(run.workers)]


@dataclass(frozen=True)
class Wrapped(lu.Method):
    """A method whose threads come from a function of the run."""

    function: object = None
    workers: int = 1
    threads: int = 1
    replicas: int = 1

    def programs(self, run):
        return [p if isinstance(p, lu.Program) else lu.Program(i, p) for i, p in enumerate(self.function(run))]


def train_with_both_drivers(name, devices=("cpu",)):
    """Return the models that `core.train` and `lu.train` produce with one method and the same schedule."""
    if name == "local_sgd":
        function, workers, method = local_sgd, 2, Wrapped(local_sgd, 2, 2, 2)
    else:
        function, workers = METHODS[name]
        method = RUNTIME_METHODS[name]
    devices = list(devices[: method.replicas])
    if name not in ("sync_sgd", "local_sgd"):
        asynchronous, programs = function, method.programs
        function = lambda run: asynchronous(take_turns(run))  # noqa: E731
        method = Wrapped(lambda run: programs(take_turns(run)), workers, method.threads, method.replicas)

    alone = core.train(make_model(), loss, make_batches(), function, workers=workers, devices=devices, **OPTIONS)
    task = lu.Task(make_model(), make_data(), make_data(), loss)
    rule = lu.rules.SGD(**OPTIONS, fused=False)
    options = {"batch_size": BATCH_SIZE, "shuffle": False, "rule": rule, "devices": devices, "progress": False}
    return alone, lu.train(task, method, epochs=1, **options).model
