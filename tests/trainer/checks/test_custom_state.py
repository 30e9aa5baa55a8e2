"""The usual ways to write a method or an optimizer either work or fail before the first update."""

from dataclasses import dataclass
from functools import partial

import pytest
import torch
from recipes import ENGINES, STEPS, assert_same, make_task, train

import minilayup as lu
from minilayup.gossip import Average


class Elastic(lu.Method):
    """Elastic averaging as a plain class. The workers take turns at the center, so timing does not matter."""

    synchronous = True

    def __init__(self, center="copy_of"):
        self.workers = 2
        self.center = center

    def programs(self, run):
        replicas = [run.replica(i) for i in range(self.workers)]
        center = {
            "copy_of": lambda: run.copy_of(replicas[0]),
            "clone": lambda: [flat.clone() for flat in replicas[0].flats],
            "views": lambda: torch.cat(replicas[0].flats).split([len(flat) for flat in replicas[0].flats]),
            "rebound": lambda: run.copy_of(replicas[0]),
            "replica": lambda: run.replica(self.workers).flats,
        }[self.center]()

        def pull(i):
            for layer in replicas[i].layers:
                step = 0.3 * (layer.flat - center[layer.index])
                run.add(layer, -step)
                center[layer.index].add_(step)
                if self.center == "rebound":
                    center[layer.index] = center[layer.index].clone()

        def worker(i):
            view = run.view(replicas[i], run.write)
            for batch in run.rounds(i):
                view.backward(view.forward(batch))
                for turn in range(self.workers):
                    if turn == i:
                        pull(i)
                    run.all_reduce(i, [torch.zeros(1)])

        return [lu.Program(i, partial(worker, i)) for i in range(self.workers)]


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("center", ["clone", "views"])
def test_tensors_of_a_method_are_shared_and_checkpointed(center, engine, tmp_path):
    train(method=Elastic(center), samples=48, engine=engine, save=tmp_path / "run.pt")
    result = lu.resume(tmp_path / "run.pt", task=make_task(), method=Elastic(center), samples=96, progress=False)
    assert_same(result.model, train(method=Elastic()).model)
    assert result.method == f"Elastic(workers=2, center={center!r})"


@pytest.mark.parametrize("engine", ENGINES)
def test_replacing_a_state_tensor_gives_a_warning(engine, tmp_path):
    with pytest.warns(UserWarning, match="Update it in place"):
        train(method=Elastic("rebound"), engine=engine, save=tmp_path / "run.pt", save_every=48)


def test_extra_replica_is_rejected():
    with pytest.raises(lu.ArgumentError, match=r"run\.replica\(2\).*run\.copy_of"):
        train(method=Elastic("replica"))


@dataclass(frozen=True)
class Custom(lu.Method):
    workers: int = 2
    mode: str = "layer"
    plain_backward: bool = False
    transfers: bool = False

    def programs(self, run):
        def worker(replica):
            view = run.view(replica, run.write, update=self.mode)
            for batch in run.batches(replica.worker):
                loss = view.forward(batch)
                loss.backward() if self.plain_backward else view.backward(loss)
                if self.transfers:
                    run.transfer(replica.worker, [torch.zeros(25)])

        return [lu.Program(i, partial(worker, run.replica(i))) for i in range(self.workers)]


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("mode", ["layer", "block"])
def test_plain_backward_is_rejected(mode, engine):
    with pytest.raises(lu.ArgumentError, match=r"Call view\.backward\(loss\)"):
        train(method=Custom(mode=mode, plain_backward=True), engine=engine)


def test_global_clipping_is_rejected_for_a_layerwise_view():
    with pytest.raises(lu.ArgumentError, match="max_layer_grad_norm"):
        train(method=Custom(), max_grad_norm=1.0)


def test_manual_view_cannot_bypass_clipping():
    with pytest.raises(lu.ArgumentError, match=r"run\.step"):
        train(method=Custom(mode="manual"), max_grad_norm=1.0)


def test_transfer_counts_bytes_and_takes_the_time_of_the_link():
    options = {"engine": lu.Virtual(jitter=0), "link": lu.Link(latency=5, bandwidth=50)}
    result = train(method=Custom(1, transfers=True), **options)
    assert result.bytes_put == STEPS * 100
    assert result.seconds == pytest.approx(STEPS * (3 + 5 + 2))
    with pytest.warns(UserWarning, match=r"link= had no effect.*run\.transfer"):
        train(method=Custom(1), **options)


class UncountedServer(Custom):
    def programs(self, run):
        def serve():
            run.wait_until(lambda: False)
            run.transfer(self.workers, [torch.zeros(run.samples)])

        return [*super().programs(run), lu.Program(self.workers, serve, group="server")]


class Server(UncountedServer):
    threads = 3


class QueueServer(Custom):
    def programs(self, run):
        run.replica()
        queue = run.clock.queue()
        return [lu.Program(0, queue.get), lu.Program(1, partial(queue.put, 1))]


@pytest.mark.parametrize("engine", ENGINES)
def test_server_program_sees_the_whole_run(engine):
    assert train(method=Server(), engine=engine).bytes_put == 4 * 96


def test_uncounted_server_is_reported():
    with pytest.warns(UserWarning, match="3 programs, but its `threads` is 2"):
        assert train(method=UncountedServer()).bytes_put == 4 * 96
    with pytest.raises(lu.ArgumentError, match="3 programs, but its `threads` is 2"):
        train(method=UncountedServer(), engine="processes")


def test_queue_between_processes_is_rejected():
    with pytest.raises(lu.ArgumentError, match="share a queue"):
        train(method=QueueServer(), engine="processes")


class NeverSend(Average):
    def send(self, i, j, mine):
        return None


@pytest.mark.parametrize("engine", ENGINES)
def test_layup_accepts_an_exchange_instance(engine, tmp_path):
    method = lu.LayUp(2, exchange=NeverSend(), probability=1.0)
    with pytest.warns(UserWarning, match="Gossip skipped 100%"):
        train(method=method, samples=48, engine=engine, save=tmp_path / "run.pt")
    with pytest.warns(UserWarning, match="Gossip skipped 100%"):
        result = lu.resume(tmp_path / "run.pt", task=make_task(), method=method, samples=96, progress=False)
    assert (result.skipped, result.merges) == (3 * STEPS, 0)
    assert "exchange=NeverSend()" in result.method


@dataclass(frozen=True)
class Momentum(lu.rules.Rule):
    counts_in_python: bool = False

    def begin(self, layer, memory):
        return [{"v": torch.zeros_like(x), "steps": 0, "calls": memory.integers(1)} for x in layer.tensors]

    def apply(self, tensors, grads, state, lr):
        for tensor, grad, slot in zip(tensors, grads, state):
            slot["steps"] += self.counts_in_python
            slot["calls"][0] += 1
            tensor.add_(slot["v"].mul_(0.9).add_(grad), alpha=-lr)


@pytest.mark.parametrize("engine", ENGINES)
def test_tensors_of_an_optimizer_survive_a_checkpoint(engine, tmp_path):
    result = train(rule=Momentum(0.05), engine=engine, save=tmp_path / "run.pt", save_every=48)
    assert_same(result.model, train(rule=lu.rules.SGD(0.05, momentum=0.9)).model)


def test_python_counter_of_an_optimizer_is_rejected_with_checkpoints(tmp_path):
    with pytest.raises(lu.ArgumentError, match=r"memory\.integers"):
        train(rule=Momentum(0.05, counts_in_python=True), save=tmp_path / "run.pt", save_every=48)


def test_collective_in_processes_names_the_missing_flag():
    method = Elastic()
    method.synchronous = False
    with pytest.raises(lu.ArgumentError, match="synchronous = True"):
        train(make_task(), method, engine="processes")
