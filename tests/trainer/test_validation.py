"""Invalid calls fail before any thread starts, with a message that names the argument, its value and the fix."""

import math
import threading
import warnings
from collections import OrderedDict
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import networkx as nx
import pytest
import torch
from torch import nn
from torch.utils.data import IterableDataset

import minilayup as lu
from minilayup.data import Rows
from minilayup.data.datasets import FASHION_MNIST_FILE
from minilayup.errors import ArgumentError, DataError
from minilayup.experiments.paper.exchange_rules import compare_exchanges
from minilayup.experiments.race.runner import contestants
from minilayup.experiments.race.tuned import read_tuned
from minilayup.models import mlp

X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
Y = torch.arange(64) % 3
DEFAULT_LOSS = lu.tasks.classification_loss


@pytest.fixture(autouse=True)
def forbid_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    def start(thread: threading.Thread) -> None:
        raise AssertionError(f"{thread.name} was started before the call was rejected")

    monkeypatch.setattr(threading.Thread, "start", start)


def make_task(
    model: Any = None, train: Any = (X, Y), test: Any = (X, Y), loss: Any = DEFAULT_LOSS, **options: Any
) -> lu.Task:
    model = model or partial(mlp, width=4, hidden=1, inputs=4, classes=3)
    return lu.Task(model, train, test, loss, lu.tasks.classification_accuracy, **options)


def train(task: Any = None, method: Any = None, **options: Any) -> lu.Result:
    task = make_task() if task is None else task
    method = lu.SGD() if method is None else method
    return lu.train(task, method, **{"samples": 64, "batch_size": 8, "progress": False, **options})


def compare(methods: Any, **options: Any) -> lu.Comparison:
    return lu.compare(make_task(), methods, **{"samples": 64, "seeds": 1, "progress": False, **options})


def case(name: str, call: Any, *fragments: str) -> Any:
    """Define an invalid call and the fragments that its error message must contain."""
    return pytest.param(call, fragments, id=name)


def make_named_model() -> nn.Module:
    return nn.Sequential(OrderedDict(body=nn.Linear(4, 4), head=nn.Linear(4, 3)))


def make_frozen_model() -> nn.Module:
    return nn.Linear(4, 3).requires_grad_(False)


class Sparse(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(10, 3, sparse=True)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.table(x.long().clamp(0, 9)).mean(1)


def make_legacy_weight_norm_model() -> nn.Module:
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*weight_norm` is deprecated")
        return nn.utils.weight_norm(nn.Linear(4, 3))


class StreamingDataset(IterableDataset):
    def __iter__(self) -> Any:
        yield X[0], 0


class MixedDtypeLinear(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 3)
        self.bias = nn.Parameter(torch.zeros(3, dtype=torch.float64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x @ self.weight.T + self.bias


EXTERNAL_PARAMETER = nn.Parameter(torch.ones(3))
X_WITH_NAN = torch.cat([X[:20], torch.full((1, 4), math.nan), X[21:]])  # The NaN is outside the first batch.
TWO_PAIRS = nx.Graph([(0, 1), (2, 3)])
THREE_NODES = nx.path_graph(3)
ONE_WAY = nx.DiGraph([(0, 1)])

METHOD_CASES = [
    case("0 workers", partial(lu.LayUp, workers=0), "workers=0", "integer, at least 1"),
    case("workers=True", partial(lu.SyncSGD, workers=True), "workers=True", "integer"),
    case("workers='2'", partial(lu.Hogwild, workers="2"), "workers='2'", "integer"),
    case("workers=2.0", partial(lu.Hogwild, workers=2.0), "workers=2.0", "integer"),
    case("update", partial(lu.Hogwild, update="layers"), "update='layers'", "Did you mean 'layer'?"),
    case("update of SGD", partial(lu.SGD, update="blok"), "Did you mean 'block'? Allowed: 'layer', 'block'"),
    case("weights", partial(lu.PDASGD, weights="stash"), "weights='stash'", "Did you mean 'stashed'?"),
    case("exchange", partial(lu.LayUp, exchange="pushsum"), "exchange='pushsum'", "Did you mean 'push-sum'?"),
    case("peer", partial(lu.LayUp, peer="by_rate"), "peer='by_rate'", "Did you mean 'by-rate'?"),
    case("draw", partial(lu.LayUp, draw="Layer"), "draw='Layer'", "Did you mean 'layer'?"),
    case(
        "probability", partial(lu.LayUp, probability=1.5), "probability=1.5", "finite number, at least 0 and at most 1"
    ),
    case("topology name", partial(lu.LayUp, topology="rign"), "topology='rign'", "Did you mean 'ring'?"),
    case("disconnected graph", partial(lu.LayUp, 4, topology=TWO_PAIRS), "topology", "connected"),
    case("one-way graph", partial(lu.LayUp, 2, topology=ONE_WAY), "topology", "connected"),
    case("graph nodes", partial(lu.LayUp, 4, topology=THREE_NODES), "[0, 1, 2]", "4 workers", "0 to 3"),
    case("topology type", partial(lu.LayUp, topology=[[1], [0]]), "topology", "networkx graph", "[[1], [0]]"),
    case("no backward thread", partial(lu.PDASGD, 2, 0), "backward=0", "integer, at least"),
    case("slack", partial(lu.PDASGD, slack=-1), "slack=-1", "integer, at least 0"),
    case("race with 1 worker", partial(contestants, 1), "race", "workers", "2", "SGD"),
    case("race with 0 workers", partial(contestants, 0), "workers=0"),
    case("exchanges with 1 worker", partial(compare_exchanges, workers=1), "workers=1", "integer, at least 2"),
    case("exchanges, few samples", partial(compare_exchanges, samples=3), "samples=3"),
]

BUDGET_CASES = [
    case("no stopping condition", partial(train, samples=None), "epochs=", "samples=", "seconds=", "target="),
    case("samples=0", partial(train, samples=0), "samples=0", "integer, at least 1"),
    case("samples=-5", partial(train, samples=-5), "samples=-5", "integer, at least 1"),
    case("samples=1.5", partial(train, samples=1.5), "samples=1.5", "integer"),
    case("seconds=0", partial(train, seconds=0), "seconds=0", "finite number, above 0"),
    case("seconds=NaN", partial(train, seconds=math.nan), "seconds=nan", "finite number"),
    case("target='85%'", partial(train, target="85%"), "target='85%'", "finite number, above 0"),
    case("target=0", partial(train, target=0), "target=0", "finite number, above 0"),
    case("target=85", partial(train, target=85), "target=85", "finite number, above 0 and at most 1"),
    case("batch exceeds dataset", partial(train, batch_size=65), "batch_size=65", "64 samples"),
    case("batch exceeds shard", partial(train, make_task(skew=1), lu.SyncSGD(16)), "batch_size=8", "4 samples"),
    case("batch_size=0", partial(train, batch_size=0), "batch_size=0", "integer, at least 1"),
    case("micro_batches", partial(train, micro_batches=3), "batch_size=8", "micro_batches=3", "divisor"),
    case("micro_batches=0", partial(train, micro_batches=0), "micro_batches=0"),
    case("evaluate_every=0", partial(train, evaluate_every=0), "evaluate_every=0", "integer"),
]

RUNTIME_CASES = [
    case("engine name", partial(train, engine="virtaul"), "engine='virtaul'", "Did you mean 'virtual'?"),
    case("engine type", partial(train, engine=2), "engine=2", "'threads', 'virtual', 'processes', 'torchrun'"),
    case(
        "engine class", partial(train, engine=lu.Virtual), "Virtual'>", "'threads', 'virtual', 'processes'", "instance"
    ),
    case("cost", partial(lu.Virtual, cost="flop"), "cost='flop'", "Did you mean 'flops'?"),
    case("jitter", partial(lu.Virtual, jitter=-1), "jitter=-1", "finite number, at least 0"),
    case("per", partial(lu.Virtual, per="batches"), "per='batches'", "Did you mean 'batch'?"),
    case("forward", partial(lu.Virtual, forward=0), "forward=0", "finite number, above 0"),
    case("devices=[]", partial(train, devices=[]), "devices=[]", "empty", "'cpu'"),
    case("devices=2", partial(train, devices=2), "devices=2", "type int", "['cpu']"),
    case("unknown device", partial(train, devices=["gpu"]), "'gpu'", "this machine"),
    case("device type", partial(train, devices=[None]), "None", "this machine"),
    case("virtual on meta", partial(train, devices=["meta"], engine="virtual"), "virtual", "CPU", "'meta'"),
    case("threads on meta", partial(train, devices=["meta"]), "'meta' tensors", "'cpu'"),
    case("latency", partial(lu.Link, latency=-1), "latency=-1", "finite number, at least 0"),
    case("message loss", partial(lu.Link, loss=2), "loss=2", "finite number, at least 0 and"),
    case("lost", partial(lu.Link, lost="return"), "lost='return'", "Did you mean 'returned'?"),
    case("bandwidth", partial(lu.Link, bandwidth=0), "bandwidth=0", "finite number, above 0"),
    case("link=0.1", partial(train, link=0.1), "link=0.1", "type float", "Link(latency=0.1)"),
    case("slow, worker", partial(train, slow={3: 2}), "key 3 of slow=", "0 to 0"),
    case(
        "slow, group",
        partial(train, method=lu.PDASGD(), slow={"forwards": 2}),
        "Did you mean 'forward'? Allowed: 'backward', 'forward'",
    ),
    case("slow, factor", partial(train, slow={0: 0.5}), "slow[0]=0.5", "finite number, at least 1"),
    case("slow=4", partial(train, slow=4.0), "slow=4.0", "type float", "{0: 4.0}"),
    case("seed=-1", partial(train, seed=-1), "seed=-1", "integer, at least 0"),
    case("seed=1.5", partial(train, seed=1.5), "seed=1.5", "integer, at least 0"),
]

CONFIGURATION_CASES = [
    case("method class", partial(train, method=lu.LayUp), "method=", "is a class", "LayUp(workers=2)"),
    case("method name", partial(train, method="layup"), "method='layup'", "type str", "LayUp(workers=2)"),
    case(
        "task and method swapped", partial(train, lu.SGD(), make_task()), "task=", "type SGD", "tasks.fashion_mnist()"
    ),
    case("rule=0.1", partial(train, rule=0.1), "rule=0.1", "type float", "rules.SGD(lr=0.05)"),
    case("rule=0", partial(train, rule=0), "rule=0", "type int", "rules.SGD(lr=0.05)"),
    case("lr", partial(lu.rules.SGD, lr=-1), "lr=-1", "finite number, at least 0"),
    case("momentum", partial(lu.rules.SGD, momentum=1.5), "momentum=1.5", "finite number, at least 0"),
    case("nesterov", partial(lu.rules.SGD, nesterov=True), "nesterov=True", "momentum", "dampening"),
    case("betas", partial(lu.rules.AdamW, betas=0.9), "betas=0.9", "two numbers"),
    case("beta=1", partial(lu.rules.AdamW, betas=(0.9, 1)), "betas=1", "finite number, at least 0 and below 1"),
    case("schedule", partial(train, schedule=0.5), "schedule=0.5", "type float", "function"),
    case("schedule value", partial(train, schedule=lambda samples: math.nan), "schedule(0)=nan"),
    case("warm-up", partial(lu.rules.WarmUp, 0), "samples=0", "integer, at least 1"),
    case(
        "block name",
        partial(train, make_task(make_named_model), layers=["heads"]),
        "layers='heads'",
        "Did you mean 'head'?",
    ),
    case("no such block", partial(train, layers=["nope"]), "layers='nope'", "Allowed: '"),
    case("layers='modul'", partial(train, layers="modul"), "layers='modul'", "Did you mean 'module'?"),
    case(
        "layers='blocks'",
        partial(train, layers="blocks"),
        "layers='blocks'",
        "'module', 'parameter', 'block' or a list",
    ),
    case("layers=3", partial(train, layers=3), "layers=3", "'module', 'parameter', 'block' or a list"),
    case("no methods", partial(compare, []), "methods", "empty", "SyncSGD(2)"),
    case("method without list", partial(compare, lu.SGD()), "methods=SGD()", "[SGD()]"),
    case("string in methods", partial(compare, [lu.SGD(), "layup"]), "methods", "'layup'", "such as"),
    case("duplicate method", partial(compare, [lu.LayUp(2), lu.LayUp()]), "LayUp()", "twice", "{name: method}"),
    case("seeds=0", partial(compare, [lu.SGD()], seeds=0), "seeds=0", "integer, at least 1"),
    case("seeds=[]", partial(compare, [lu.SGD()], seeds=[]), "seeds=[]", "empty"),
    case("seeds='3'", partial(compare, [lu.SGD()], seeds="3"), "seeds='3'", "integer"),
    case("compare, samples", partial(compare, [lu.SGD()], samples="9"), "samples='9'"),
    case(
        "compare, rule", partial(compare, {"plain": lu.SGD()}, rule={"plan": lu.rules.SGD()}), "Did you mean 'plain'?"
    ),
    case("compare, rates", partial(compare, [lu.SGD()], rates=[0.1, -1]), "rates=-1"),
    case("compare, tuning seeds", partial(compare, [lu.SGD()], tuning_seeds=[]), "seeds=[] is empty"),
    case("compare, slow", partial(compare, [lu.SGD(), lu.LayUp()], slow={2: 2}), "key 2 of slow=", "0 to 1"),
]

TASK_CASES = [
    case("no parameters", partial(train, make_task(nn.Flatten)), "no trainable parameters"),
    case("all frozen", partial(train, make_task(make_frozen_model)), "no trainable parameters", "requires_grad"),
    case("lazy", partial(train, make_task(lambda: nn.LazyLinear(3))), "lazy modules", "one batch"),
    case(
        "sparse", partial(train, make_task(Sparse), lu.SyncSGD(2)), "'table.weight'", "sparse gradients", "sparse=False"
    ),
    case("sparse backup", partial(train, make_task(Sparse), lu.BackupSGD(2)), "sparse gradients", "BackupSGD"),
    case(
        "weight_norm",
        partial(train, make_task(make_legacy_weight_norm_model)),
        "torch.nn.utils.parametrizations.weight_norm",
    ),
    case("two dtypes", partial(train, make_task(MixedDtypeLinear)), "dtype", "layer"),
    case("NumPy arrays", partial(make_task, train=(X.numpy(), Y.numpy())), "train:", "NumPy", "torch.as_tensor"),
    case("no module", partial(train, make_task(lambda: 3)), "model()", "nn.Module, not int"),
    case(
        "loss not a scalar", partial(train, make_task(loss=lambda m, b: m(b[0]).sum(1))), "scalar tensor", "shape (8,)"
    ),
    case("loss not a tensor", partial(train, make_task(loss=lambda m, b: 1.0)), "scalar tensor, not float"),
    case("loss without model", partial(train, make_task(loss=lambda m, b: b[0].sum())), "does not depend on the model"),
    case(
        "external parameter",
        partial(train, make_task(loss=lambda m, b: (m(b[0]) * EXTERNAL_PARAMETER).sum())),
        "outside the model",
        "shape (3,)",
    ),
    case(
        "loss takes logits", partial(make_task, loss=nn.CrossEntropyLoss()), "loss(module, batch)", "CrossEntropyLoss"
    ),
    case("NaN in the data", partial(train, make_task(train=(X_WITH_NAN, Y))), "train data", "NaN", "sample 20"),
    case("NaN in the test data", partial(train, make_task(test=(X_WITH_NAN, Y))), "test data", "NaN"),
    case(
        "loss not finite",
        partial(train, make_task(loss=lambda m, b: m(b[0]).sum() / 0)),
        "first batch",
        "data is finite",
    ),
    case(
        "IterableDataset",
        partial(make_task, train=StreamingDataset()),
        "train:",
        "StreamingDataset is an IterableDataset",
    ),
    case("lengths", partial(make_task, train=(X, Y[:-1])), "train:", "same number of samples", "[63, 64]"),
    case("no samples", partial(make_task, train=(X[:0], Y[:0])), "train:", "empty"),
    case(
        "skew, no labels",
        partial(train, make_task(train=X, loss=lambda m, b: m(b).sum(), skew=0.5), lu.LayUp()),
        "skew=0.5 needs labels",
    ),
    case("skew=2", partial(make_task, skew=2), "skew=2", "finite number, at least 0 and at most 1"),
    case("task name", partial(lu.tasks.make, "fashion_mnist"), "Did you mean 'fashion-mnist'?"),
    case("model name", partial(lu.tasks.fashion_mnist, model="cnm"), "model='cnm'", "Did you mean 'cnn'?"),
]

CASES = [*METHOD_CASES, *BUDGET_CASES, *RUNTIME_CASES, *CONFIGURATION_CASES, *TASK_CASES]


@pytest.mark.parametrize(("call", "fragments"), CASES)
def test_invalid_call_fails_before_any_thread_starts(call: Any, fragments: tuple[str, ...]) -> None:
    with pytest.raises(ArgumentError) as caught:
        call()

    message = str(caught.value)
    for fragment in fragments:
        assert fragment in message
    assert "\n" not in message


def test_validation_cases_are_present_and_uniquely_named() -> None:
    assert len(CASES) >= 45
    assert len({entry.id for entry in CASES}) == len(CASES)


def test_unknown_and_missing_arguments_raise_type_errors() -> None:
    with pytest.raises(TypeError, match="sample"):
        train(sample=10)
    with pytest.raises(TypeError, match="worker"):
        lu.LayUp(worker=2)  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="methods"):
        lu.compare(make_task(), samples=10)  # type: ignore[call-arg]


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has CUDA")
@pytest.mark.parametrize("engine", ["threads", "virtual"])
def test_unavailable_cuda_device_is_rejected(engine: str) -> None:
    with pytest.raises(ArgumentError, match=r"'cuda' .*this machine \(.+\).*'cpu'"):
        train(devices=["cuda"], engine=engine)


@pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA on this machine")
def test_virtual_engine_rejects_cuda() -> None:
    with pytest.raises(ArgumentError, match=r"virtual.*CPU.*'cuda'"):
        train(devices=["cuda"], engine="virtual")


def test_missing_or_corrupt_dataset_raises_data_error(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"is missing\..* python data/make_fashion_mnist\.py"):
        lu.tasks.fashion_mnist(folder=tmp_path)
    (tmp_path / FASHION_MNIST_FILE).write_bytes(b"PK not really")
    with pytest.raises(DataError, match=r"is corrupt\. SHA-256 of its contents"):
        lu.tasks.fashion_mnist(folder=tmp_path)


def test_cifar10_is_not_downloaded_by_default(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"CIFAR10 is not in .*download=True"):
        lu.tasks.cifar10(folder=tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_missing_tuned_learning_rates_raise_data_error(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"learning rates.*bench/tune_race\.py"):
        read_tuned(tmp_path / "race_rates.json", contestants(2), 2, "equal")


def test_exception_in_the_loss_propagates_unwrapped() -> None:
    def loss(module: nn.Module, batch: Any) -> torch.Tensor:
        raise ZeroDivisionError("in the loss")

    with pytest.raises(ZeroDivisionError, match="in the loss"):
        train(make_task(loss=loss))


def test_exception_in_a_metric_is_annotated_with_batch_shapes() -> None:
    with pytest.raises(IndexError, match="out of bounds") as caught:
        train(make_task(train=(X, Y + 1)))
    assert "the loss of the first batch" in caught.value.__notes__[0]
    assert "(float32 [8, 4], int64 [8])" in caught.value.__notes__[0]
    with pytest.raises(ValueError, match="not enough values") as caught:
        train(make_task(test={"x": X}))
    assert "the accuracy of 8 test samples" in caught.value.__notes__[0]
    assert "{'x': float32 [8, 4]}" in caught.value.__notes__[0]


def test_accuracy_must_be_a_fraction() -> None:
    task_with_count = replace(make_task(), accuracy=lambda m, b: (m(b[0]).argmax(1) == b[1]).sum())
    with pytest.raises(ArgumentError, match=r"accuracy.*fraction"):
        train(task_with_count)


def test_rejected_call_preserves_the_rng_state() -> None:
    before = torch.get_rng_state()
    with pytest.raises(ArgumentError):
        train(make_task(loss=lambda m, b: m(b[0]).sum() / 0))
    assert torch.equal(before, torch.get_rng_state())


def test_wrapping_a_dataset_twice_preserves_its_length() -> None:
    assert len(Rows(Rows(X))) == 64
