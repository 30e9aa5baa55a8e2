"""Synchronous SGD with backup workers, which does not wait for its slowest workers."""

from dataclasses import dataclass
from functools import partial

from ...errors import ArgumentError, positive_int
from ...runtime.gpu.streams import synchronize
from ...runtime.method import Method, create_programs
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from ...runtime.view import View
from ...weights.hooks import Grads
from ...weights.memory import count_bytes
from ...weights.replica import Layer


@dataclass(frozen=True)
class BackupSGD(Method):
    """Synchronous SGD with backup workers (Chen, Pan, Monga, Bengio and Jozefowicz 2016, arXiv 1604.00981).

    Each step applies the mean of the first ``workers - backup`` gradients of the current weights. A later gradient is
    dropped, and its worker starts again from the newest weights. No gradient is stale, but with non-IID data a constant
    straggler's shard is never learned. Dropped batches count as samples.

    The workers always read the same weights, so they share one replica. With ``link=``, each step is charged one
    all-reduce among all workers, which does not overlap with the backward pass.

    Args:
        workers: Number of workers.
        backup: Number of workers that a step does not wait for.
    """

    workers: int = 2
    backup: int = 1
    synchronous = True
    identical = True
    common_memory = True

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        if positive_int("backup", self.backup, at_least=0) >= self.workers:
            raise ArgumentError(f"backup={self.backup} leaves no worker to wait for. Use at most {self.workers - 1}.")

    @property
    def replicas(self) -> int:
        return 1

    def programs(self, run: Run) -> list[Program]:
        replica = run.replica()
        run.budget.pause_every = self.workers  # A checkpoint within a step would drop a gradient.
        quorum = self.workers - self.backup
        flat_sums = run.zeros_like(replica)
        sums = {layer: layer.over(flat) for layer, flat in zip(replica.layers, flat_sums)}
        is_used = {layer: run.memory.integers(len(layer.tensors)) for layer in replica.layers}
        steps = run.memory.integers(1)
        arrived = run.memory.integers(1)  # Gradients in the current step's sum.

        def contribute(view: View, grads: dict[Layer, Grads], step: int) -> bool:
            """Add gradients to the sum unless they are too late, and return whether they complete the step."""
            run.clock.launch_lock.leave()  # This waits for the GPU.
            with run.counter_lock:
                if step != steps[0] or arrived[0] == quorum:
                    return False
                for layer, layer_grads in grads.items():
                    for k, grad in enumerate(layer_grads):
                        if grad is not None:
                            sums[layer][k].add_(grad, alpha=1 / view.transform.scale)  # Loss scales may differ.
                            is_used[layer][k] = 1
                synchronize(run.devices)  # The next worker adds on another CUDA stream.
                arrived[0] += 1
                return arrived[0] == quorum

        def apply_mean(view: View) -> None:
            run.charge_all_reduce(count_bytes(flat_sums))
            divisor = quorum / view.transform.scale
            means: dict[Layer, Grads] = {
                layer: [total / divisor if used else None for total, used in zip(sums[layer], is_used[layer])]
                for layer in replica.layers
            }
            run.step(view, means)
            for layer, flat in zip(replica.layers, flat_sums):
                flat.zero_()
                for k in range(len(layer.tensors)):
                    is_used[layer][k] = 0
            synchronize(run.devices)
            with run.counter_lock:
                arrived[0] = 0
                steps[0] += 1

        def is_applied(step: int) -> bool:
            return steps[0] > step

        def worker(i: int) -> None:
            local_grads: dict[Layer, Grads] = {}
            view = run.view(replica, lambda view, layer, grads: local_grads.update({layer: grads}), update="manual")
            for batch in run.batches(i):
                step = steps[0]
                loss = view.forward(batch)
                view.backward(loss)

                is_last = contribute(view, local_grads, step)
                local_grads.clear()
                if is_last:
                    apply_mean(view)
                run.count_batch(is_update=is_last)
                run.wait_until(partial(is_applied, step))

        return create_programs(worker, self.workers)
