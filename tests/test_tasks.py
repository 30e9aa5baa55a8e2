"""The built-in tasks and their loss and accuracy functions."""

import inspect
import math
import pickle
import sysconfig
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import minilayup as lu
from minilayup import tasks
from minilayup.data.datasets import PYTHON_TEST, PYTHON_TRAIN
from minilayup.errors import ArgumentError, DataError
from minilayup.models import gpt
from minilayup.tasks import Task, classification_accuracy, classification_loss, language_model_loss, quadratic

# Losses and accuracy


def test_classification_metrics_match_known_values() -> None:
    module = nn.Identity()
    batch = (torch.tensor([[2.0, 1.0], [0.0, 3.0], [1.0, 0.0]]), torch.tensor([0, 1, 1]))
    assert classification_accuracy(module, batch).item() == pytest.approx(2 / 3)
    expected = (math.log1p(math.exp(-1)) + math.log1p(math.exp(-3)) + math.log1p(math.exp(1))) / 3
    assert classification_loss(module, batch).item() == pytest.approx(expected, rel=1e-6)


def test_language_model_loss_predicts_the_next_token() -> None:
    class PerfectPredictor(nn.Module):
        def forward(self, tokens: Tensor) -> Tensor:
            return 50.0 * F.one_hot((tokens + 1) % 8, 8).float()

    tokens = (torch.arange(3)[:, None] + torch.arange(6)) % 8
    assert language_model_loss(PerfectPredictor(), tokens).item() < 1e-6
    assert language_model_loss(PerfectPredictor(), tokens.flip(1)).item() > 10
    model = gpt(vocabulary=8, layers=1, width=8, heads=2, context=5)
    assert torch.equal(language_model_loss(model, tokens), language_model_loss(model, (tokens,)))
    task = Task(lambda: gpt(8, 1, 8, 2, 5), tokens, tokens, language_model_loss)
    assert task.loss(task.model(), task.train.batch(torch.tensor([0, 2]))).item() > 1


# Image tasks


@pytest.mark.sampled
@pytest.mark.parametrize("model", ["mlp", "cnn", "resnet18"])
def test_fashion_mnist_supports_each_model(model: str) -> None:
    task = tasks.fashion_mnist(model, skew=0.25)
    assert len(task.train) == 10_000
    assert len(task.test) == 2_000
    assert task.skew == 0.25
    assert task.name == f"Fashion-MNIST subset, {model}"
    loss = task.loss(task.model(), task.train.batch(torch.arange(4)))
    loss.backward()
    assert 0.5 < loss.item() < 10


@pytest.mark.slow
def test_cnn_learns_fashion_mnist() -> None:
    torch.manual_seed(0)
    task = tasks.fashion_mnist("cnn")
    model = task.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for step in range(100):
        task.loss(model, task.train.batch(torch.arange(64) + 64 * step)).backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        assert task.accuracy is not None
        assert task.accuracy(model, task.test.batch(torch.arange(2_000))).item() > 0.65


def test_invalid_options_and_missing_data_are_reported(tmp_path: Path) -> None:
    with pytest.raises(ArgumentError, match=r"model='cnm' is not known\. Did you mean 'cnn'"):
        tasks.fashion_mnist("cnm")
    with pytest.raises(ArgumentError, match="Allowed: 'resnet18', 'resnet50', 'cnn'"):
        tasks.cifar10("mlp")
    with pytest.warns(UserWarning, match="Nothing is downloaded"):
        assert len(tasks.make("fashion-mnist", download=True).train) == 10_000
    with pytest.raises(DataError, match=r"FashionMNIST is not in .*download=True"):
        tasks.fashion_mnist(full=True, folder=tmp_path)
    with pytest.raises(DataError, match=r"CIFAR100 is not in .*download=True"):
        tasks.cifar100(folder=tmp_path)


def test_cifar_models_have_one_logit_per_class(monkeypatch: pytest.MonkeyPatch) -> None:
    samples = (torch.randn(8, 3, 32, 32), torch.arange(8))
    monkeypatch.setattr(tasks, "load_torchvision", lambda name, folder, download: (samples, samples))
    for task, classes in ((tasks.cifar10("cnn"), 10), (tasks.cifar100("cnn"), 100), (tasks.cifar100(), 100)):
        assert task.model()(samples[0][:2]).shape == (2, classes)


def test_registry_lists_all_tasks_with_explicit_parameters() -> None:
    assert tasks.by_name == {
        "fashion-mnist": tasks.fashion_mnist,
        "cifar10": tasks.cifar10,
        "imdb": tasks.imdb,
        "cifar100": tasks.cifar100,
        "quadratic": tasks.quadratic,
        "python-source": tasks.python_source,
        "shakespeare": tasks.shakespeare,
    }
    assert not any(
        p.kind is p.VAR_KEYWORD for f in tasks.by_name.values() for p in inspect.signature(f).parameters.values()
    )


def test_built_in_tasks_are_picklable() -> None:
    for task in (tasks.fashion_mnist("cnn"), quadratic(), tasks.python_source("small-gpt")):
        task.train = task.train.batch(torch.arange(4))  # Keeps the pickle small.
        copied = pickle.loads(pickle.dumps(task))
        assert isinstance(copied.model(), nn.Module)
        assert copied.loss is task.loss


# Text tasks


@pytest.mark.slow
def test_small_gpt_learns_python_source() -> None:
    task = tasks.python_source("small-gpt")
    library = Path(sysconfig.get_path("stdlib"))
    for samples, names in ((task.train, PYTHON_TRAIN), (task.test, PYTHON_TEST)):
        assert len(samples) == sum((len((library / f"{name}.py").read_text("utf-8")) - 1) // 64 for name in names)
    assert task.name == "Python source, small-gpt"
    run = lu.train(
        task,
        lu.LayUp(2),
        samples=640,
        batch_size=8,
        rule=lu.rules.AdamW(lr=0.01),
        engine="virtual",
        layers="block",
        evaluate_every=640,
        progress=False,
    )
    assert run.trace.layers == ["tokens", "positions", "blocks.0", "blocks.1", "norm", "head"]
    assert run.points[0].score == pytest.approx(math.log(128), abs=0.1)  # Uniform over the vocabulary.
    assert run.perplexity == math.exp(run.score) < 30
    with pytest.raises(ArgumentError, match=r"(?i)perplexity.*accuracy"):
        replace(run, metric="accuracy").perplexity  # noqa: B018


def test_skewed_text_is_sharded_by_file() -> None:
    task = tasks.python_source("small-gpt", skew=1.0)
    files = task.train.labels()
    assert files is not None
    assert files.unique().tolist() == list(range(15))
    files_by_shard = [set(files[shard].tolist()) for shard in task.shards(4, seed=0)]
    assert sum(map(len, files_by_shard)) <= 15 + 3  # Each of the three shard boundaries can split a file.


def test_gpt_models_accept_the_text_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    samples = tasks.load_python_source()[1][0]
    monkeypatch.setattr(tasks, "load_shakespeare", lambda folder, download: (samples, samples))
    for task in (tasks.python_source(), tasks.shakespeare("small-gpt")):
        assert 4 < task.loss(task.model(), task.train.batch(torch.arange(2))).item() < 6
    with pytest.raises(ArgumentError, match=r"model='small_gpt' is not known\. Did you mean 'small-gpt'"):
        tasks.python_source("small_gpt")


# Quadratic task


@pytest.mark.parametrize("eigenvalues", [tasks.EIGENVALUES, (3.0,), (0.0, 0.5, 2.0)])
def test_quadratic_hessian_has_the_requested_eigenvalues(eigenvalues: tuple[float, ...]) -> None:
    model = quadratic(eigenvalues).model()
    hessian = model.hessian
    assert isinstance(hessian, Tensor)
    assert torch.equal(hessian, hessian.mT)
    torch.testing.assert_close(torch.linalg.eigvalsh(hessian), torch.tensor(sorted(eigenvalues)), atol=1e-6, rtol=1e-5)
    assert [name for name, _ in model.named_parameters()] == ["theta"]
    if len(eigenvalues) > 1:
        assert not torch.allclose(hessian, hessian.diag().diag(), atol=0.05)  # The eigenbasis is rotated.


def test_quadratic_gradient_is_exact() -> None:
    task = quadratic(noise=0.3, rows=64, seed=2)
    model = task.model()
    xi = task.train.batch(torch.arange(10))
    task.loss(model, xi).backward()
    theta = model.get_parameter("theta")
    hessian = model.get_buffer("hessian")
    torch.testing.assert_close(theta.grad, hessian @ theta.detach() + 0.3 * xi.mean(0))


def test_quadratic_noise_cancels_on_the_full_training_and_test_sets() -> None:
    task = quadratic(noise=5.0, rows=64)
    model = task.model()
    theta = model.get_parameter("theta").detach()
    hessian = model.get_buffer("hessian")
    exact = 0.5 * theta @ hessian @ theta
    torch.testing.assert_close(task.loss(model, task.train.batch(torch.arange(64))), exact)
    torch.testing.assert_close(task.loss(model, task.test.batch(torch.arange(1))), exact)
    assert task.accuracy is None
    samples = task.train.batch(torch.arange(64))
    assert abs(samples.std().item() - 1) < 0.1


def test_quadratic_depends_only_on_its_seed_argument() -> None:
    a = quadratic(seed=1)
    b = quadratic(seed=1)
    c = quadratic(seed=2)
    torch.manual_seed(9)
    thetas = [task.model().get_parameter("theta") for task in (a, a, b, c)]
    assert torch.equal(thetas[0], thetas[1])
    assert torch.equal(thetas[0], thetas[2])
    assert not torch.equal(thetas[0], thetas[3])
    assert thetas[0].data_ptr() != thetas[1].data_ptr()
    assert torch.equal(a.train.batch(torch.arange(9)), b.train.batch(torch.arange(9)))


@pytest.mark.parametrize(("lr", "shrinks"), [(1.9, True), (2.1, False)])
def test_quadratic_gradient_descent_is_stable_up_to_two_over_the_largest_eigenvalue(lr: float, shrinks: bool) -> None:
    model = quadratic().model()
    theta = model.get_parameter("theta")
    start = theta.detach().norm()
    for _ in range(200):
        (gradient,) = torch.autograd.grad(model(torch.zeros(1, 20)), theta)
        theta.data -= lr * gradient
    assert bool(theta.norm() < start) is shrinks


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"eigenvalues": ()}, r"len\(eigenvalues\)=0"),
        ({"eigenvalues": (1.0, -1.0)}, "eigenvalues=-1.0"),
        ({"noise": -1}, "noise=-1"),
        ({"rows": 0}, "rows=0"),
        ({"seed": -1}, "seed=-1"),
    ],
)
def test_quadratic_rejects_invalid_arguments(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ArgumentError, match=message):
        quadratic(**arguments)


def test_exported_names_have_docstrings() -> None:
    assert all(getattr(tasks, name).__doc__ for name in tasks.__all__)
