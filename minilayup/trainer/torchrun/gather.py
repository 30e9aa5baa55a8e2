"""The result of a multi-node run. The leader gathers the replicas, counters and traces, and broadcasts the result."""

from collections.abc import Callable
from dataclasses import asdict, replace
from typing import Any

import torch

from ...errors import Diverged
from ...weights.copying import copy_model, has_same_values
from ...weights.memory import is_compatible
from ..engines.assembly import get_worker_programs
from ..results.evaluate import separate_weights
from ..results.result import Point, Result
from .evaluation import RankEvaluator

LOCAL_RESULT_FIELDS = ("model", "trace", "state", "settings")  # Each rank fills in these fields itself.


class DistributedEvaluator(RankEvaluator):
    """A `RankEvaluator` that also gathers the state of all ranks at each checkpoint and after training.

    Attributes:
        gather: Collective that sends the state of all ranks to the leader again.
    """

    # True only on the leader, once all ranks have reported. A rank that replaces a lost leader has no reports.
    complete = False
    gather: Callable[[], None]

    def make_report(self) -> dict[str, Any]:
        """Return the local replica and counters for the leader rank. No message may be in flight."""
        run = self.run
        rank = self._mesh.rank
        replica = run.replicas[rank]
        run.model_states.finish()
        return {
            "layers": replica.flats,
            "buffers": self.copy_changed_buffers(replica),
            "masses": run.transport.exchange.ledger.row(rank),
            "counters": [list(counter) for counter in self._list_counters()],
            "collective_bytes": run.collectives.bytes[rank],
        }

    def add_report(self, rank: int, report: dict[str, Any]) -> None:
        """Add the output of another rank's `make_report` to the leader rank's run, including that rank's replica."""
        run = self.run
        replica = run.replicas[rank]
        replica.module = self._wrap_layers(report["layers"], report["buffers"])  # The received layers stay on the CPU.
        replica.device = torch.device("cpu")  # A placeholder on the meta device is left out of the averaged model.
        for layer, flat in zip(replica.layers, report["layers"], strict=True):
            layer.flat = flat
            layer.tensors = layer.over(flat)
        run.transport.exchange.ledger.set_row(rank, report["masses"])

        for counter, remote_counter in zip(self._list_counters(), report["counters"]):
            for slot, value in enumerate(remote_counter):
                counter[slot] += value
        run.collectives.bytes[rank] = report["collective_bytes"]

    def result(self, settings: dict[str, Any]) -> Result:
        """Compute the result on the leader rank and return it on all. Only the leader's trace covers all ranks.

        If the leader is lost, its successor gathers the state again and computes the result.

        Raises:
            Diverged: On every rank, if a replica has non-finite weights.
        """
        compute_result = super().result
        result: Result | None = None

        def evaluate_on_leader(reports: dict[int, Any]) -> dict[str, Any]:
            nonlocal result
            if not self.complete:
                return {}
            del reports[self._mesh.rank]
            for report in reports.values():
                for program, exported in report["traces"].items():
                    self.run.trace.absorb(program, exported)
            try:
                result = compute_result(settings)
            except Diverged as error:
                return {"diverged": str(error)}
            result.overflows += sum(report["overflows"] for report in reports.values())
            return self._encode_result(result)

        final_report = None if self.is_leader else self._make_final_report()
        while not (message := self._mesh.agree(final_report, evaluate_on_leader)):
            self.gather()
        if "diverged" in message:
            raise Diverged(message["diverged"])
        settings = {**settings, "rank": self._mesh.rank, "leader": message["leader"]}
        return self._decode_result(message, settings) if result is None else replace(result, settings=settings)

    def _make_final_report(self) -> dict[str, Any]:
        """Return this rank's trace and overflow count. They span all checkpoints, so they are sent only once."""
        run = self.run
        programs = get_worker_programs(run, self._mesh.rank)
        traces = {program.index: run.trace.export(program.index) for program in programs}
        loss_scale = run.replicas[self._mesh.rank].loss_scale
        return {"traces": traces, "overflows": loss_scale.overflows if loss_scale else 0}

    def _encode_result(self, result: Result) -> dict[str, Any]:
        values = {name: value for name, value in vars(result).items() if name not in LOCAL_RESULT_FIELDS}
        values["points"] = [asdict(point) for point in result.points]
        initial = self.run.model_states.initial.parts
        weights = {  # A buffer with another shape is a part of the model state.
            name: weight.detach()
            for name, weight in (*result.model.named_parameters(), *result.model.named_buffers())
            if is_compatible(weight, initial.get(name)) and not has_same_values(weight, initial[name])
        }
        model_states = self.run.model_states.save(self._mesh.rank)
        return {"leader": self._mesh.rank, "values": values, "weights": weights, "model_states": model_states}

    def _decode_result(self, message: dict[str, Any], settings: dict[str, Any]) -> Result:
        values = message["values"]
        values["points"] = [Point(**point) for point in values["points"]]
        model = copy_model(self.run.model)
        for name, weight in (*model.named_parameters(), *model.named_buffers()):
            if name in message["weights"]:
                weight.data.copy_(message["weights"][name])
        self.run.model_states.load(message["model_states"])
        self.run.model_states.apply_to(model)
        return Result(**values, settings=settings, model=separate_weights(model), trace=self.run.trace)

    def _list_counters(self) -> list[Any]:
        """Return the message, training-loss and loading counters that the leader rank sums over all ranks."""
        transport = self.run.transport
        message_counters = [transport.bytes, transport.merges, transport.skipped, transport.lost]
        return [*message_counters, self._losses, self._batches, self._before, self.run.loading_seconds]
