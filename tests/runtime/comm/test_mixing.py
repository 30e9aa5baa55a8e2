"""Gossip brings the replicas together. A conserved sum and a good accuracy on IID data would also hold without that."""

import re
import threading
import warnings
from functools import partial
from pathlib import Path

import mixing
import networkx as nx
import pytest
import torch
from common import tiny_task
from mixing import assert_mixes, mix_in_core, mix_in_custom_loops, mix_in_runtime
from ranks import TIMEOUT, map_in_threads
from torch.utils._python_dispatch import TorchDispatchMode

import minilayup as lu
from minilayup.standalone import one_page

# The experiment sets the learning rate to 0, and saturates some links on purpose.
pytestmark = pytest.mark.filterwarnings("ignore:The schedule keeps", "ignore:Gossip skipped")

RULES = ("average", "push-sum", "relaxed")
METHODS = {
    **{rule: (partial(lu.LayUp, exchange=rule, probability=1.0), rule) for rule in RULES},
    "ADPSGD": (lu.ADPSGD, "average"),
    "GoSGD": (partial(lu.GoSGD, probability=1.0), "push-sum"),
}
LOCKSTEP = lu.Virtual(jitter=0)
LATENCY = {"engine": LOCKSTEP, "link": lu.Link(latency=0.01)}
CONDITIONS = {
    "no link": {"engine": LOCKSTEP},
    "latency": LATENCY,
    "bandwidth": {"engine": "virtual", "link": lu.Link(bandwidth=mixing.MODEL_BYTES / 6), "rounds": 40},
}
sizes = pytest.mark.parametrize("workers", [2, 3, 8])
methods = pytest.mark.parametrize(("method", "rule"), METHODS.values(), ids=METHODS)


@pytest.mark.sampled
@sizes
@methods
@pytest.mark.parametrize("condition", CONDITIONS)
def test_virtual_clock(condition, method, rule, workers):
    assert_mixes(mix_in_runtime(method(workers), **CONDITIONS[condition]), workers, rule)


def test_replicas_stay_apart_without_gossip():
    remaining, _ = mix_in_runtime(lu.LayUp(3, probability=0), engine=LOCKSTEP)
    assert remaining == pytest.approx(1, rel=1e-4)


def test_cycle_of_simultaneous_exchanges_contracts():
    """A round multiplies the three modes of this ring by 1/2, 1/2 and 0. Without halving, they are 0, 0 and -1."""
    remaining, _ = mix_in_runtime(lu.ADPSGD(4, nx.cycle_graph(4, nx.DiGraph)), **LATENCY)
    assert remaining == pytest.approx(2 / 3 * 0.25**mixing.ROUNDS, rel=0.15)


@pytest.mark.parametrize(("workers", "rounds"), [(2, 1), (8, 3)])
def test_sgp_reaches_the_mean_in_logarithmically_many_rounds(workers, rounds):
    class SGP(lu.SGP):
        def programs(self, run):
            return mixing.prepare(run, super().programs, rounds, None)

    task = lu.Task(mixing.make_model, mixing.DATA, mixing.DATA, mixing.loss)
    options = {"batch_size": 1, "schedule": lambda samples: 0.0, "progress": False, **LATENCY}
    assert lu.train(task, SGP(workers), samples=workers * rounds, **options).points[-1].drift < 1e-10


@pytest.mark.sampled
@sizes
@pytest.mark.parametrize("lockstep", ["sends", "kernels"])
def test_core(lockstep, workers):
    assert_mixes(mix_in_core(workers, lockstep), workers)


@pytest.mark.sampled
@methods
@pytest.mark.parametrize(("engine", "workers"), [("threads", 2), ("threads", 3), ("threads", 8), ("processes", 2)])
def test_shared_memory(engine, workers, method, rule):
    lockstep = "kernels" if rule == "average" else "sends"
    assert_mixes(mix_in_runtime(method(workers), lockstep, engine=engine), workers, rule)


def test_large_layers_in_chunks(monkeypatch):
    monkeypatch.setattr("minilayup.gossip.CPU_CHUNK", 60)
    assert_mixes(mix_in_runtime(lu.ADPSGD(2), "kernels"), 2)


def test_link_on_the_real_clock():
    """Both requests are delivered when the run ends."""
    remaining, _ = mix_in_runtime(lu.ADPSGD(2), rounds=1, link=lu.Link(latency=1e4))
    assert remaining < 1e-10


@pytest.mark.sampled
@sizes
@pytest.mark.parametrize("rule", RULES)
def test_sockets(rule, workers):
    assert_mixes(mix_in_custom_loops(workers, rule), workers, rule)


def test_one_page_script(monkeypatch):
    barrier = threading.Barrier(2, timeout=TIMEOUT)

    class Lockstep(TorchDispatchMode):
        def __torch_dispatch__(self, op, types, args=(), kwargs=None):
            barrier.wait()
            return op(*args, **kwargs or {})

    def work(i):
        with Lockstep():
            one_page.worker(i, replicas, mixing.loss, iter([mixing.DATA]), lr=0)

    monkeypatch.setattr("random.Random.random", lambda self: 0.0)  # Every batch gossips.
    replicas = [mixing.make_model() for _ in range(2)]
    for i, replica in enumerate(replicas):
        replica.weight.data.copy_(mixing.make_weights(i))
    map_in_threads(work, range(2))
    assert mixing.get_remaining_variance([replica.weight for replica in replicas]) < 1e-10


def test_exchange_rule_of_the_manual():
    page = (Path(__file__).parents[3] / "docs/writing-a-method.md").read_text("utf-8")
    namespace = {"__name__": "manual"}
    exec(re.search(r"from minilayup.gossip .*?(?=result =)", page, re.DOTALL)[0], namespace)
    remaining, _ = mix_in_runtime(lu.LayUp(2, namespace["TopK"](), probability=1.0), rounds=11, **LATENCY)
    assert remaining < 1e-10  # Each round averages another tenth.


@pytest.mark.slow
def test_label_sorted_shards_are_learned_only_with_gossip():
    task = lu.tasks.fashion_mnist("small-mlp").skewed(1.0)
    train = partial(lu.train, task, samples=12_800, batch_size=32, lr=0.1, evaluate_every=10**9, progress=False)
    alone = train(lu.LayUp(2, probability=0), engine=LOCKSTEP)
    free, crossed = (train(lu.LayUp(2, probability=1.0), **CONDITIONS[name]) for name in ("no link", "latency"))
    assert min(free.score, crossed.score) > 0.65 > alone.score + 0.05


# Skipped sends


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["average", "push-sum", "GoSGD"])
@pytest.mark.parametrize(("latency", "shares"), [(0.1, []), (2.0, []), (7.0, ["80%"])])
def test_run_warns_once_if_most_sends_are_skipped(name, latency, shares, tmp_path):
    options = {"samples": 40, "batch_size": 1, "save": tmp_path / "run.pt", "save_every": 20, "progress": False}
    options["evaluate_every"] = 20
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        lu.train(tiny_task(), METHODS[name][0](2), engine=LOCKSTEP, link=lu.Link(latency), **options)
    assert re.findall(r"Gossip skipped (\d+%)", " ".join(str(warning.message) for warning in warned)) == shares


def test_context_warns_once_if_most_sends_are_skipped():
    models = [mixing.make_model() for _ in range(2)]
    contexts = mixing.enter_contexts(models)
    is_open = mixing.delay_layers(contexts)
    for model in [models[0]] * 10 + [models[1]]:
        mixing.loss(model, mixing.DATA).backward()
    is_open.set()
    with pytest.warns(UserWarning, match="Gossip skipped 90%") as warned:
        mixing.exit_contexts(contexts)
    assert len(warned) == 1


@pytest.mark.sampled
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_layer_in_several_frames_is_averaged(dtype):
    mixing.assert_large_layer_is_averaged(dtype)
