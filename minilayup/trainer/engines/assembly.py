"""Construction of a `Run`, its evaluator and its threads from a `Plan`. Every engine starts here."""

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from ...core.support.checkpointing import RewindGuard
from ...core.support.flattening import disable_flattening
from ...runtime.comm.collectives import Collectives
from ...runtime.comm.links import as_network
from ...runtime.comm.transport import LinkTransport, Transport
from ...runtime.gpu.formats import Loss, apply_formats
from ...runtime.gpu.streams import bind_to_stream, is_gpu
from ...runtime.gpu_view import GPUState, TracedGPUView
from ...runtime.graph_view import GraphState, GraphView
from ...runtime.model_state.changes import ComparableCopy, transfer
from ...runtime.model_state.tracking import TrackedLoss
from ...runtime.run import Run
from ...runtime.scheduling.budget import Budget
from ...runtime.scheduling.clocks import RealClock
from ...runtime.scheduling.launch_lock import LaunchLock
from ...runtime.scheduling.stragglers import Slowdowns
from ...runtime.scheduling.threads import Clock, Program
from ...runtime.scheduling.trace import Trace
from ...runtime.view import Observer, View
from ...weights.copying import copy_model, stop_sharing
from ...weights.memory import Memory
from ...weights.replica import Replica, trainable
from ..checks.custom_state import StateMonitor, adopt_tensors, find_storages, is_builtin
from ..checks.preflight import check_slow, compute_trial_loss, isolate_trial
from ..checks.reassignment import ReassignmentGuard
from ..config.plan import Plan
from ..results.evaluate import Evaluator
from ..results.observers import RealObserver, TracedRun
from .warm_up import add_warm_ups


class Assembly:
    """A `Run` and its `Evaluator`, built from a `Plan`.

    The default factories suit threads of one process. The process and multi-node engines pass their own.

    Args:
        plan: The validated training configuration.
        clock: The real or virtual clock that schedules the threads.
        memory: Allocator for the run's state. Default: memory private to this process.
        until: Total sample count at which to pause for a checkpoint, or None to use up the budget.
        devices: Devices of the replicas. Default: ``plan.devices``.
        budget: Factory with the signature of `Budget`.
        meeting: Factory with the signature of `Collectives`.
        transport: Factory for the gossip transport, called with the clock, the `PooledSideStreams`, the exchange rule,
            the number of writers and the memory. Default: chosen from the plan's devices and link.
        evaluator: Factory with the signature of `Evaluator`.

    Attributes:
        slowdowns: The slowdown factor of each thread, which `programs` assigns.
    """

    def __init__(
        self,
        plan: Plan,
        clock: Clock,
        memory: Memory | None = None,
        until: int | None = None,
        devices: Sequence[torch.device] | None = None,
        budget: Callable[..., Budget] = Budget,
        meeting: Callable[..., Collectives] = Collectives,
        transport: Callable[..., Transport] | None = None,
        evaluator: Callable[..., Evaluator] = Evaluator,
    ) -> None:
        memory = memory or Memory()
        self._plan = plan
        self._processes = 1 if meeting is Collectives else plan.method.workers
        self._network = as_network(clock, plan.link)
        self._gpu_state = GPUState(in_order=plan.method.exchange_rule().in_order)
        self._graph_state = GraphState(plan.seed)

        segment_budget = budget(plan.samples, plan.seconds, plan.target, plan.batch_size, memory)
        segment_budget.segment_end = until
        layer_names = [name for name, *_ in trainable(plan.model, plan.layers)]

        run_class = TracedRun if plan.trace else Run
        self.run = run_class(
            plan=plan,
            clock=clock,
            budget=segment_budget,
            memory=memory,
            trace=Trace(plan.method.threads, layer_names, on=plan.trace),
            devices=devices or plan.devices,
            meeting=partial(meeting, clock, self._network),
            transport=self._choose_transport(clock, transport),
            view=self._make_view,
        )
        self.run.model_states.device = plan.devices[0]
        self.run.model_states.run_example = self._run_example
        self.evaluator = evaluator(self.run)
        self.slowdowns = Slowdowns(clock, plan.method.threads)
        if not plan.traits.is_thread_safe and isinstance(clock, RealClock):
            self.run.pass_lock = threading.Lock()
        if plan.cuda_graphs and self._has_concurrent_passes():  # With pass_lock too, threads could deadlock.
            clock.launch_lock = LaunchLock(is_enabled=True)
        self._custom_state: StateMonitor | None = None

    def programs(self, observer: Observer | None = None) -> list[Program]:
        """Create the method's threads, each with an index, a seed, a slowdown factor and, on a GPU, a CUDA stream.

        Args:
            observer: The observer that times and records forward and backward passes. Default: a `RealObserver`.
        """
        plan = self._plan
        run = self.run

        # The observer must exist before the method creates views, so the factors are assigned afterward.
        run.set_observer(observer or self._make_real_observer(), self.evaluator.snapshot_if_due)
        programs = self._create_programs()
        run.trace.programs = programs
        if len(programs) > len(run.replicas):
            # Two threads must not race for the first write to copy-on-write memory, so make the copies now.
            for replica in run.replicas:
                for tensor in replica.buffers():
                    stop_sharing(tensor)
        check_slow(plan.slow, {key for program in programs for key in (program.worker, program.group)})
        self.slowdowns.assign(programs, plan.slow, plan.moving)

        for index, program in enumerate(programs):
            program.index = index
            program.seed = 1_000_003 * run.seed + index
            if is_gpu(run.device(program.worker)):
                program.body = partial(self._run_and_report_losses, program.body, program)
                self._bind_to_streams(program)
        run.model_states.assign(programs, run.is_lost)
        if isinstance(run.clock, RealClock) or plan.cuda_graphs:
            add_warm_ups(plan, run, programs, self._gpu_state, self._graph_state)
            run.clock.on_end = partial(self._graph_state.finish, run._on_warning)
        return programs

    def _make_real_observer(self) -> RealObserver:
        run = self.run
        observer = RealObserver(run.clock, run.trace, self.slowdowns, self.evaluator.record_loss)
        if gpus := list(filter(is_gpu, map(run.device, range(run.plan.method.threads)))):
            observer.by_layer |= run.link is not None
            # A delayed message must not start early. Threads that share a GPU keep it busy for each other.
            observer.runs_ahead = run.link is None and len(set(gpus)) == len(gpus)
        return observer

    def _make_view(self, replica: Replica, loss: Loss, *args: Any, **kwargs: Any) -> View:
        """Create a CPU or GPU `View` of a replica that computes in the `Plan`'s precision and memory format.

        The view raises an error if activation checkpointing rewinds the RNG although the threads do not take turns. It
        cannot detect that if the first batch draws from PyTorch's global RNG while it is loaded, but not in the forward
        pass.
        """
        plan = self._plan
        loss = apply_formats(loss, replica.device, plan.autocast, plan.channels_last)
        guard = ReassignmentGuard(loss, plan.traits.reassigned)
        tracked = TrackedLoss(self.run.model_states, replica, guard)
        view_class: Callable[..., View] = View
        if is_gpu(replica.device):
            gpu_view_class = partial(GraphView, self._graph_state) if plan.cuda_graphs else TracedGPUView
            view_class = partial(gpu_view_class, self._gpu_state)
        view = view_class(replica, tracked, *args, **kwargs)
        tracked.attach(view.module, plan.traits.resized)
        guard.record_slots(view.module)  # Before the view gets a thread's state, which can replace buffers.
        disable_flattening(view.module)
        # The guard would mistake a dataset's random numbers for the model's.
        if self._has_concurrent_passes() and not plan.traits.only_loading_is_random:
            view.rewind_guard = RewindGuard(replica.device)
        self._gpu_state.views[view] = None
        return view

    def _has_concurrent_passes(self) -> bool:
        """Return whether several threads of this process compute at the same time, and so share the RNG."""
        plan = self._plan
        is_concurrent = isinstance(self.run.clock, RealClock) and plan.traits.is_thread_safe
        return is_concurrent and plan.method.threads > self._processes

    def _run_example(self) -> ComparableCopy:
        """Return the state of a copy of the model after a trial batch, which has the objects that a pass creates."""
        plan = self._plan
        states = self.run.model_states
        device = states.device
        trial = ComparableCopy(copy_model(plan.model, lambda weight: weight.detach().to(device, copy=True)).to(device))
        with isolate_trial(plan):
            compute_trial_loss(plan, trial.model)
        example = states.initial.duplicate(device)
        transfer(states.initial, trial, example)
        return example

    def _bind_to_streams(self, program: Program) -> None:
        """Give a thread a CUDA stream on its own GPU, and on the others if the model is split into blocks."""
        plan = self._plan
        own = self.run.device(program.worker)
        # A copy from another block runs on that block's GPU, whose default stream all threads would share.
        others = self.run.devices if plan.method.max_devices > plan.method.replicas else []
        for device in dict.fromkeys([own, *others]):  # The innermost stream determines the current device.
            stream = self._gpu_state.streams.new(device)
            program.body = bind_to_stream(program.body, stream, plan.devices if device == own else ())
            if program.warm_up is not None:
                program.warm_up = bind_to_stream(program.warm_up, stream, ())

    def _create_programs(self) -> list[Program]:
        """Call `Method.programs`, and add the tensors that user-defined code creates there to the run's memory."""
        plan = self._plan
        run = self.run
        exchange = run.transport.exchange
        if all(map(is_builtin, (plan.method, plan.rule.at(0), exchange))):
            return plan.method.programs(run)

        data = [samples.source for samples in (plan.task.train, plan.task.test) if not samples.is_dataset]
        existing = find_storages([plan.method.programs, plan.rule.at(0), list(plan.model.state_dict().values()), data])
        programs = plan.method.programs(run)
        states = [layer.state for replica in run.replicas for layer in replica.layers]
        roots = [states, exchange, [program.body for program in programs], plan.rule.at(0)]
        adopt_tensors(roots, existing, run.memory)
        self._custom_state = StateMonitor(roots, run.memory, plan.method)
        return programs

    def warn_about_replaced_state(self) -> None:
        """Warn after training if user-defined code has kept state that the run neither checkpoints nor shares."""
        if self._custom_state is not None and self._custom_state.has_changed():
            self.run._on_warning(
                f"{self._plan.method.name} or its optimizer stored a new tensor or changed a NumPy array or a Python "
                "number during training. It is outside the run's memory, so checkpoints and other processes do not see "
                "it. If training depends on it, create it as a tensor before the threads start. Update it in place."
            )

    def _choose_transport(self, clock: Clock, custom: Callable[..., Transport] | None) -> Callable[..., Transport]:
        """Return a factory for the engine's ``custom`` gossip transport, or the simplest one that fits the `Plan`."""
        plan = self._plan
        if custom is not None:
            return partial(custom, clock, self._gpu_state.side_streams)
        if plan.link is not None or any(map(is_gpu, plan.devices)):
            return partial(LinkTransport, clock, self._gpu_state.side_streams, self._network)
        return Transport

    def _run_and_report_losses(self, body: Callable[[], None], program: Program) -> None:
        """Run and time a thread's function, then report the losses that it has not yet read from the GPU."""
        start = time.thread_time()
        body()
        self.run.clock.launch_lock.leave()
        program.cpu_seconds = time.thread_time() - start
        self._gpu_state.launches.finish(program.index)


def get_worker_programs(run: Run, worker: int) -> list[Program]:
    """Return the results of `Assembly.programs` that a worker's process runs."""
    return [program for program in run.trace.programs if program.worker % run.workers == worker]
