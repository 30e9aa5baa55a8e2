"""The capture of each view's CUDA graphs, which the threads do one at a time before the clock starts.

A checkpoint ends the threads, and the run continues with new replicas at other addresses. The passes are then captured
again.
"""

import threading
from collections.abc import Sequence
from typing import Any

from ...core.gpu import synchronize, use_stream
from ...data.batches import tensors
from ...host.process_state import RNG_LOCK
from ...runtime.gpu.graphs import CapturedPasses
from ...runtime.gpu_view import GPUState
from ...runtime.graph_view import GraphState
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from ...weights.replica import Replica
from ..checks.graphs import create_passes, preserve_values
from ..config.plan import Plan


def capture_passes(
    plan: Plan, run: Run, program: Program, views: Sequence[Any], gpu_state: GPUState, graphs: GraphState
) -> None:
    """Capture the passes of some existing ``views``, and those of the view that a worker's thread will create."""
    for view in views:
        with use_stream(view.stream):
            view.passes = _capture(plan, run, program, view.replica, graphs)
    if program.group == "worker":
        replica = run.replicas[program.worker % len(run.replicas)]
        with use_stream(gpu_state.streams.peek(replica.device)):
            graphs.reserved[threading.get_ident()] = _capture(plan, run, program, replica, graphs)


def _capture(plan: Plan, run: Run, program: Program, replica: Replica, graphs: GraphState) -> CapturedPasses:
    """Capture one view's passes, and time them for a straggler's delay. The replica stays unchanged."""

    def now() -> float:
        synchronize([replica.device])
        return run.clock.now()

    passes = create_passes(plan, replica)
    graphs.captured.append(passes)
    batch = plan.load_trial_batch(replica.device)
    with RNG_LOCK, preserve_values(plan, replica):  # Another run must not capture at the same time.
        passes.capture(batch)
        for _ in range(2):  # The first replay is slower, because it uploads the graphs to the GPU.
            start = now()
            list(passes.replay_forward(tensors(batch), seed=0))
            middle = now()
            list(passes.backward_graphs.replay())
            program.pass_seconds.update(forward=middle - start, backward=now() - middle)
    synchronize([replica.device])
    return passes
