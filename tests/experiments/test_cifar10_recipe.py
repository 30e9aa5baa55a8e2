"""``bench/cifar10.py`` on generated images."""

import os
import signal
from dataclasses import replace
from functools import partial
from unittest import mock

import cifar10
import pytest
import torch
import torch.nn.functional as F
import torchvision
from generated_data import write_cifar, write_image_folders
from PIL import Image

import minilayup as lu
from minilayup.errors import DataError
from minilayup.experiments.paper.protocol import Study
from minilayup.experiments.paper.workloads import WORKLOADS, make_workload_rows
from tests.loops.common import assert_same_weights


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs the script with a shallow network on 40 images, in batches of 10."""
    write_image_folders(tmp_path / "images")
    monkeypatch.setattr(cifar10, "BATCH_SIZE", 10)
    monkeypatch.setattr(cifar10, "resnet20", make_shallow)

    def run(*words, out="runs"):
        return cifar10.main([*map(str, words), "--data", str(tmp_path / "images"), "--out", str(tmp_path / out)])

    return run


def make_shallow(resnet20=cifar10.resnet20):
    """Return the first block of ResNet-20 with a new head."""
    model = resnet20()
    return torch.nn.Sequential(*model[:3], *model[-3:-1], torch.nn.Linear(16, 10))


def test_resnet20_has_the_size_of_the_papers():
    model = cifar10.resnet20()
    weights = [parameter for parameter in model.parameters() if parameter.dim() > 1 and parameter.shape[-1] > 1]
    assert len(weights) == 20
    assert sum(parameter.numel() for parameter in model.parameters()) == pytest.approx(0.27e6, rel=0.02)
    assert model(torch.randn(2, 3, 32, 32)).shape == (2, 10)


@pytest.mark.sampled
@pytest.mark.parametrize("method", cifar10.RECIPES)
def test_each_method_learns_and_reports_every_epoch(run, method, capsys):
    result = run(method, "--epochs", 12)
    assert result.score > 0.5  # Chance is 0.1.
    assert result.unit == "virtual s"
    assert f"Epoch 12: test accuracy {result.score:.1%}" in capsys.readouterr().out


def test_sgd_equals_a_plain_loop(run, tmp_path):
    result = run("sgd", "--epochs", 5, "--lr", 0.05, "--momentum", 0.5)

    batches = []
    task = cifar10.make_task(make_shallow, *cifar10.load(tmp_path / "images"))
    augment = task.augment
    task = lu.Task(**vars(task) | {"augment": lambda *given: batches.append(augment(*given)) or batches[-1]})
    model = lu.train(task, lu.SGD(), epochs=5, batch_size=10, lr=0.0, engine="virtual", progress=False).model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5, weight_decay=5e-4)
    rates = [*((10 * step + 1) / 30 for step in range(3)), *((1 + (torch.arange(17) / 17 * torch.pi).cos()) / 2)]
    for (images, labels), rate in zip(batches[-20:], rates, strict=True):
        optimizer.param_groups[0]["lr"] = 0.05 * float(rate)
        optimizer.zero_grad()
        F.cross_entropy(model.train()(images), labels).backward()
        optimizer.step()
    torch.testing.assert_close(list(result.model.parameters()), list(model.parameters()), atol=1e-4, rtol=0)


@pytest.mark.slow
@pytest.mark.usefixtures("default_sigint_handler")
def test_interrupted_run_continues(run, monkeypatch, capsys):
    def interrupt(*words, **options):
        if words[0].startswith("Epoch 2"):
            os.kill(os.getpid(), signal.SIGINT)

    expected = run("ddp", "--epochs", 6, out="uninterrupted")
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(cifar10, "print", interrupt, raising=False)
        run("ddp", "--epochs", 6)
    capsys.readouterr()
    assert_same_weights(run("ddp", "--epochs", 6).model, expected.model)
    assert "Epoch 1:" not in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("method", ["ddp", "layup"])
def test_workers_and_model_have_their_own_checkpoints(run, method, tmp_path, monkeypatch):
    monkeypatch.setattr(lu.models, "resnet18", lambda channels: make_shallow().append(torch.nn.Tanh()))
    run = partial(run, method, "--epochs", 2, "--lr", 0.1)
    assert run().workers == 3
    (path,) = (tmp_path / "runs").iterdir()
    path.rename(path.with_name(f"resnet20_{method}_epochs2_lr0.1_momentum0.6_seed0.pt"))  # As in 0.7.1.
    with pytest.warns(UserWarning, match="finished"):
        run("--workers", 3, "--model", "resnet20")

    for workers, limit in {2: None, 4: 0.2, 8: 0.2}.items():
        result = run("--workers", workers)
        assert (result.workers, result.settings.get("max_layer_grad_norm")) == (workers, limit)
    assert isinstance(run("--model", "resnet18").model[-1], torch.nn.Tanh)
    assert len(os.listdir(tmp_path / "runs")) == 5


def test_batch_size_sets_the_steps_and_the_rate_and_has_its_own_checkpoint(run, tmp_path):
    updates = [run("sgd", "--epochs", 2, *words).updates for words in ([], ["--batch-size", 5])]
    assert updates == [8, 16]
    assert set(os.listdir(tmp_path / "runs")) == {
        "resnet20_sgd_epochs2_lr0.8_momentum0.6_seed0_workers1_virtual.pt",  # As in 0.7.3.
        "resnet20_sgd_epochs2_lr0.4_momentum0.6_seed0_batch5_workers1_virtual.pt",
    }


@pytest.mark.parametrize(
    ("name", "gpus", "platform", "existing", "method", "engine"),
    [
        ("layup", 8, "linux", None, lu.LayUp(8, probability=1.0), "processes"),
        ("layup", 1, "linux", None, lu.LayUp(2, probability=1.0), "threads"),
        ("layup", 4, "win32", None, lu.LayUp(4, probability=1.0), "threads"),
        ("ddp", 1, "linux", None, lu.SyncSGD(2), "threads"),
        ("ddp", 2, "win32", None, lu.SyncSGD(2), "threads"),
        ("ddp", 1, "linux", "resnet18_ddp_epochs20_lr0.8_momentum0.6_seed0.pt", lu.DDP(2), "processes"),
        ("ddp", 2, "linux", None, lu.DDP(2), "processes"),
    ],
)
def test_engine_suits_the_machine(run, name, gpus, platform, existing, method, engine, tmp_path, monkeypatch):
    monkeypatch.setattr(lu, "gpus", lambda: [f"cuda:{index}" for index in range(gpus)])
    monkeypatch.setattr(lu, "train", train := mock.Mock())
    monkeypatch.setattr(cifar10, "sys", mock.Mock(platform=platform))
    if existing:
        (tmp_path / existing).touch()
    run(name, "--gpu", out=".")
    (_, trained), options = train.call_args
    assert (trained, options["engine"], len(options["devices"])) == (method, engine, gpus)
    assert options["save"].exists() == bool(existing)


def test_folders_of_images_equal_the_download(tmp_path, monkeypatch):
    write_cifar(tmp_path, monkeypatch, count=60)
    for split in ("train", "test"):
        dataset = torchvision.datasets.CIFAR10(tmp_path, train=split == "train")
        for index, (pixels, label) in enumerate(zip(dataset.data, dataset.targets)):
            (tmp_path / "images" / split / str(label)).mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels).save(tmp_path / "images" / split / str(label) / f"{index:03}.png")

    for (images, labels), loaded in zip(cifar10.load(tmp_path), cifar10.load(tmp_path / "images")):
        order = labels.argsort(stable=True)
        torch.testing.assert_close(loaded, (images[order], labels[order]))


@pytest.mark.parametrize("name", [name for name in WORKLOADS if "cifar" in name])
def test_paper_preset_starts_from_the_recipe(name, monkeypatch):
    class FirstRun(Exception):
        pass

    def report_first_run(searches, *_):
        raise FirstRun(searches[0].propose()[1][0].options)

    monkeypatch.setattr("minilayup.experiments.paper.protocol.run_searches", report_first_run)
    study = Study(replace(WORKLOADS[name].protocol, samples=4_000), progress=False)  # As with --samples.
    with pytest.raises(FirstRun) as first:
        next(make_workload_rows(study, WORKLOADS[name], lu.tasks.fashion_mnist("small-mlp"), ["cpu"], workers=3))
    (options,), recipe = first.value.args, cifar10.RECIPES["ddp"]
    rule = options["rule"]
    assert rule.lr / (1 - rule.momentum) == pytest.approx(recipe.lr / (1 - recipe.momentum))
    assert (rule.weight_decay, options["batch_size"]) == (cifar10.WEIGHT_DECAY, cifar10.BATCH_SIZE)
    assert options["schedule"] == cifar10.make_schedule(4_000)


def test_missing_data_are_explained(tmp_path):
    with pytest.raises(DataError, match="--download"):
        cifar10.load(tmp_path)
    write_image_folders(tmp_path, count=1)
    (tmp_path / "test" / "class 9").rename(tmp_path / "test" / "other")
    with pytest.raises(DataError, match="same ten classes"):
        cifar10.load(tmp_path)
    (tmp_path / "test").rename(tmp_path / "valid")
    with pytest.raises(DataError, match="test/CLASS/"):
        cifar10.load(tmp_path)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--epochs", "0"], "at least one"),
        (["--batch-size", "0"], "at least one sample"),
        (["--gpu"], "needs a GPU"),
        (["--workers", "0"], "at least one"),
        (["--workers", "4"], "always has 1"),
    ],
)
def test_invalid_options_are_rejected(words, message, monkeypatch, capsys):
    monkeypatch.setattr(lu, "gpus", list)
    with pytest.raises(SystemExit):
        cifar10.main(["sgd", *words])
    assert message in capsys.readouterr().err
