"""PD-ASGD: forward and backward passes in separate threads, with layer-wise updates of one shared replica."""

from dataclasses import dataclass

from .. import core
from ..errors import choose, positive_int
from ..runtime.method import Method
from ..runtime.run import Run
from ..runtime.scheduling.threads import Program
from .adapter import adapt


@dataclass(frozen=True)
class PDASGD(Method):
    """Partially decoupled asynchronous SGD (Fokam, Nazeer et al. 2025, arXiv 2410.05985, versions 1 to 3).

    Forward threads compute losses with the newest weights and put them in a queue. Backward threads take them and
    update the shared replica layer by layer, without locks. A fixed pool of `View` objects limits the number of batches
    in flight, which bounds staleness and memory.

    The paper's text was not available. The algorithm is reconstructed from its abstracts, reviews and rebuttal. These
    do not give the queue length, which is our choice.

    In ``train(slow=...)``, the forward threads have the indices 0 to ``forward - 1``, and the backward threads follow.
    The keys "forward" and "backward" select a whole group.

    Args:
        forward: Number of forward threads.
        backward: Number of backward threads. A backward pass takes about twice as long as a forward pass, so a
            forward:backward ratio of 1:2 keeps all threads busy.
        slack: Number of extra views for queued batches. The pool holds ``forward + backward + slack`` views.
        weights: "live" runs the backward pass with the newest weights and the forward pass's activations, as in the
            paper. "stashed" runs it with the weights of the forward pass.
        update: "layer" updates each layer during the backward pass, as in the paper. "block" updates the whole model
            after it (the D-ASGD ablation).
    """

    forward: int = 1
    backward: int = 2
    slack: int = 1
    weights: str = "live"
    update: str = "layer"

    def __post_init__(self) -> None:
        positive_int("forward", self.forward)
        positive_int("backward", self.backward)
        positive_int("slack", self.slack, at_least=0)
        choose("weights", self.weights, ("live", "stashed"))
        choose("update", self.update, ("layer", "block"))

    @property
    def threads(self) -> int:
        return self.forward + self.backward

    def slowable(self) -> set[int | str]:
        return {*range(self.threads), "forward", "backward"}

    def programs(self, run: Run) -> list[Program]:
        adapted = adapt(run, self, workers=1)
        bodies = core.pd_asgd(adapted, self.forward, self.backward, self.slack, self.update, self.weights)
        return [Program(i, body, "forward" if i < self.forward else "backward") for i, body in enumerate(bodies)]
