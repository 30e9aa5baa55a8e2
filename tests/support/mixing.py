"""The mixing experiment: replicas start apart and gossip with a learning rate of 0, on any engine and device.

Each ``mix_*`` function returns the fraction of the variance between the replicas that remains, and the number of
exchanges per layer.
"""

import math
import os
import threading
from dataclasses import dataclass
from functools import partial
from itertools import islice
from unittest import mock

import torch
from ranks import TIMEOUT, environment, free_port, map_in_threads
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import minilayup as lu
from minilayup import core
from minilayup.gossip import Average
from minilayup.runtime.network.sockets import FrameType

ROUNDS = 6
WIDTH = 256
MODEL_BYTES = 4 * WIDTH
DATA = torch.ones(8, WIDTH)
make_model = partial(nn.Linear, WIDTH, 1, bias=False)


def loss(model, batch):
    return model(batch).mean()


def make_weights(worker):
    return 1 + torch.randn(WIDTH, generator=torch.Generator().manual_seed(worker))


def get_remaining_variance(weights):
    before = torch.stack([make_weights(worker) for worker in range(len(weights))])
    after = torch.stack([weight.detach().flatten().cpu() for weight in weights])
    return float(after.var(0).sum() / before.var(0).sum())


def assert_mixes(outcome, workers, rule="average"):
    """Check that the variance fell at about the predicted rate per exchange."""
    remaining, exchanges = outcome
    assert exchanges >= 2 * workers
    # A one-way message moves one replica instead of two, so it removes about half as much.
    removed = (1 - lu.theory.pair_contraction(workers)) / (1 if rule == "average" else 2)
    if removed == 1:
        assert remaining < 1e-10, remaining
    else:
        ratio = math.log(remaining + 1e-30) / exchanges / math.log(1 - removed)
        # The theory is for instant exchanges, one at a time, and delayed ones remove less. One run also draws few
        # peers, so a small group can reach exact consensus by chance.
        assert 1 / 3 < ratio < (2 if workers >= 8 else math.inf), ratio


class Deferred(TorchDispatchMode):
    """A context that, like a busy GPU, only queues its operations in ``kernels``."""

    def __init__(self):
        super().__init__()
        self.kernels = []

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        kernel = partial(op, *args, **kwargs or {})
        if op.is_view:
            return kernel()
        if op._schema.is_mutable:
            self.kernels.append(kernel)
            return args[0]
        output = kernel()
        if op is torch.ops.aten._to_copy.default:  # It is no step of its own, as only some pairs of workers need it.
            previous = self.kernels.pop() if self.kernels else bool
            self.kernels.append(lambda: (previous(), output.copy_(kernel())))
        else:
            self.kernels.append(lambda: output.copy_(kernel()))
        return output


def prepare(run, create_threads, rounds, lockstep):
    """Create a method's threads, on replicas that differ. ``lockstep`` is None, "sends" or "kernels"."""
    batches, put = run.batches, run.put

    def put_in_lockstep(worker, peer, layer):
        if lockstep == "kernels":
            with Deferred() as queue:
                put(worker, peer, layer)
            steps = queue.kernels
        else:
            steps = [partial(put, worker, peer, layer)]
        for step in steps:
            for turn in range(run.workers):  # Turns make the result reproducible.
                run.all_reduce(worker, [layer.flat.new_zeros(1)])
                if turn == worker:
                    step()

    run.batches = lambda worker: islice(batches(worker), rounds)
    if lockstep:
        run.put = put_in_lockstep
    threads = create_threads(run)
    for replica in run.replicas:
        replica.layers[0].flat.copy_(make_weights(replica.worker))
    return threads


def mix_in_core(workers, lockstep, **options):
    flats = []

    def method(run):
        threads = prepare(run, core.layup, ROUNDS, lockstep)
        flats.extend(replica.layers[0].flat for replica in run.replicas)
        return threads

    mean = core.train(make_model(), loss, [DATA] * workers * ROUNDS, method, workers=workers, lr=0, **options)
    torch.testing.assert_close(mean.weight[0].cpu(), sum(map(make_weights, range(workers))) / workers)
    return get_remaining_variance(flats), workers * ROUNDS


@dataclass(frozen=True)
class Apart(lu.Method):
    """Another method after `prepare`."""

    method: lu.Method = None
    workers: int = 2
    rounds: int = ROUNDS
    lockstep: str | None = None
    synchronous = property(lambda self: self.lockstep is not None)

    def exchange_rule(self):
        return self.method.exchange_rule()

    def programs(self, run):
        return prepare(run, self.method.programs, self.rounds, self.lockstep)


def mix_in_runtime(method, lockstep=None, rounds=ROUNDS, **options):
    workers = method.workers
    options |= {"samples": 2 * workers * rounds, "batch_size": 1, "evaluate_every": 10**9, "progress": False}
    task = lu.Task(make_model, DATA, DATA, loss)
    result = lu.train(task, Apart(method, workers, rounds, lockstep), schedule=lambda samples: 0.0, **options)
    start = torch.stack([make_weights(worker) for worker in range(workers)])
    mean = result.model.weight.detach()[0].cpu()
    if isinstance(method.exchange_rule(), Average):
        torch.testing.assert_close(mean, start.mean(0))
    remaining = result.points[-1].drift * mean.square().sum() / start.var(0, correction=0).sum()
    return float(remaining), workers * rounds - result.skipped


def enter_contexts(models, **options):
    """Enter `lu.layup` for ranks that all live in this process, and return the contexts."""
    port = free_port()
    contexts = []
    for rank, model in enumerate(models):
        with mock.patch.dict(os.environ, environment(rank, len(models), port)):
            contexts.append(lu.layup(model, probability=1.0, average=False, **options))
    return map_in_threads(lambda context: context.__enter__(), contexts)


def exit_contexts(contexts):
    map_in_threads(lambda context: context.__exit__(None, None, None), contexts)


def delay_layers(contexts):
    """Return an event that must be set for any layer to arrive."""
    is_open = threading.Event()
    for context in contexts:
        handlers = context._group.mesh.on
        merge = handlers[FrameType.LAYER]
        handlers[FrameType.LAYER] = lambda *args, merge=merge: (is_open.wait(TIMEOUT), merge(*args))
    return is_open


def mix_in_custom_loops(workers, rule, devices=("cpu",)):
    """Gossip through sockets. In each round, all ranks send before any layer arrives."""
    models = [make_model(device=devices[rank % len(devices)]) for rank in range(workers)]
    contexts = enter_contexts(models, exchange=rule, schedule=lambda samples: 0.0, batch_size=1)
    is_open = delay_layers(contexts)
    for rank, model in enumerate(models):
        model.weight.data.copy_(make_weights(rank))
    for _ in range(ROUNDS):
        is_open.clear()
        for model in models:
            loss(model, DATA.to(model.weight.device)).backward()
        core.gpu.synchronize(map(torch.device, devices))
        is_open.set()
        for context in contexts:
            context._group.transport.flush()
    exit_contexts(contexts)
    return get_remaining_variance([model.weight for model in models]), workers * ROUNDS


def assert_large_layer_is_averaged(dtype, devices=("cpu", "cpu")):
    """Exchange a layer whose message and reply each take several frames, twice, and check every element."""
    models = [nn.Linear(1501, 1501, bias=False, dtype=dtype, device=device) for device in devices]
    contexts = enter_contexts(models, schedule=lambda samples: 0.0, batch_size=1)
    try:
        for seed in range(2):  # The second exchange reuses the buffers of the first.
            weights = torch.randint(32, (2, 1501, 1501), generator=torch.Generator().manual_seed(seed)).to(dtype)
            for model, weight in zip(models, weights):
                model.weight.data.copy_(weight)
            models[0](weights[0, 0].to(devices[0])).sum().backward()
            contexts[0]._group.transport.flush()
            core.gpu.synchronize(map(torch.device, devices))
            assert all(torch.equal(model.weight.cpu(), weights.mean(0)) for model in models)
    finally:
        exit_contexts(contexts)


def assert_sockets_keep_small_updates(dtype, devices=("cpu", "cpu")):
    """Let one rank raise its weights by their last bit eight times. Each rank must end with half of that."""
    unit = torch.finfo(dtype).eps
    models = [make_model(dtype=dtype, device=device) for device in devices]
    for model in models:
        nn.init.ones_(model.weight)
    contexts = enter_contexts(models, rule=lu.rules.SGD(lr=unit))
    for _ in range(8):
        (-loss(models[0], DATA.to(devices[0], dtype))).backward()
        contexts[0]._group.transport.flush()
        core.gpu.synchronize(map(torch.device, devices))
    exit_contexts(contexts)
    assert [model.weight.cpu().unique().item() for model in models] == [1 + 4 * unit] * 2
