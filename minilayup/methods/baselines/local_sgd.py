"""Local SGD: workers train independently for H steps and then average their weights."""

from dataclasses import dataclass
from functools import partial

from ...errors import positive_int
from ...runtime.method import Method
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program


@dataclass(frozen=True)
class LocalSGD(Method):
    """SGD with periodic weight averaging (Stich 2019, arXiv 1805.09767, Algorithm 1).

    As in the paper, each worker takes H local steps and then sets ``x_i = mean_j(x_j)``. Post-local SGD (Lin et al.
    2020, arXiv 1808.07217) starts with a phase that averages after every step.

    Following the code of LPP-SGD (arXiv 2203.06638), optimizer state and BatchNorm statistics stay local to each
    worker. The default H also comes from that code.

    The weights equal those of PyTorch's ``PostLocalSGDOptimizer``. With ``post_local``, they do so only for SGD without
    momentum, because PyTorch's first phase averages gradients, and this one averages weights.

    Args:
        workers: Number of workers, each with its own replica.
        steps: Local steps per round, H.
        post_local: Number of initial training samples during which H is 1.
    """

    workers: int = 2
    steps: int = 16
    post_local: int = 0
    synchronous = True

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        positive_int("steps", self.steps)
        positive_int("post_local", self.post_local, at_least=0)

    def programs(self, run: Run) -> list[Program]:
        replicas = [run.replica(i) for i in range(self.workers)]

        def round_length(samples: int) -> int:
            return 1 if samples < self.post_local else self.steps

        def worker(i: int) -> None:
            view = run.view(replicas[i], run.write, update="block")
            for batch in run.rounds(i, round_length):
                loss = view.forward(batch)
                view.backward(loss)
                if batch.last:
                    means = run.all_reduce(i, replicas[i].flats)
                    for layer, mean in zip(replicas[i].layers, means):
                        run.overwrite(layer, mean)

        return [Program(i, partial(worker, i)) for i in range(self.workers)]
