"""Augmentation is drawn per image, is reproducible from the seed and batch index, and applies only to training."""

import copy
from functools import partial

import pytest
import recipes
import torch

import minilayup as lu
from minilayup import tasks
from minilayup.data.augment import flip_and_crop, generator
from minilayup.errors import ArgumentError
from minilayup.models import cnn, mlp


def make_batch(count=200, size=6):
    """Return images whose pixels are all distinct and nonzero, and their labels."""
    x = torch.arange(1, 1 + count * 2 * size * size, dtype=torch.float32).view(count, 2, size, size)
    return x, torch.arange(count)


def test_each_image_is_a_random_crop_with_a_random_flip():
    x, y = make_batch()
    out, labels = flip_and_crop((x, y), seed=0, index=0, padding=2)
    assert out.shape == x.shape
    assert out.is_contiguous()
    assert labels is y
    transforms = []
    for before, after in zip(x, out, strict=True):
        padded = torch.nn.functional.pad(before, [2] * 4)
        matches = [
            (flip, i, j)
            for flip, source in ((False, padded), (True, padded.flip(2)))
            for i in range(5)
            for j in range(5)
            if torch.equal(source[:, i : i + 6, j : j + 6], after)
        ]
        assert len(matches) == 1
        transforms += matches
    assert {(i, j) for _, i, j in transforms} == {(i, j) for i in range(5) for j in range(5)}
    assert 70 < sum(flip for flip, _, _ in transforms) < 130


def test_augmentation_depends_only_on_seed_and_index():
    batch = make_batch()
    expected = flip_and_crop(batch, 3, 7)[0]
    state = torch.random.get_rng_state()
    assert torch.equal(expected, flip_and_crop(copy.deepcopy(batch), 3, 7)[0])
    assert torch.equal(state, torch.random.get_rng_state())
    assert torch.equal(batch[0], make_batch()[0])
    assert not torch.equal(expected, flip_and_crop(batch, 3, 8)[0])
    assert not torch.equal(expected, flip_and_crop(batch, 4, 7)[0])
    assert generator(2**40, 2**33).initial_seed() != generator(2**40, 2**33 + 1).initial_seed()


def test_channels_last_gives_the_same_result():
    x, y = make_batch()
    channels_last = x.contiguous(memory_format=torch.channels_last)
    assert torch.equal(flip_and_crop((channels_last, y), 0, 0)[0], flip_and_crop((x, y), 0, 0)[0])


def test_extra_batch_items_are_passed_through():
    x, y = make_batch(4)
    assert [type(part) for part in flip_and_crop([x, y, "names"], 0, 0)] == [torch.Tensor, torch.Tensor, str]


def test_task_augments_only_training_batches():
    x, y = make_batch(16)
    task = lu.Task(mlp, (x, y), (x, y), tasks.classification_loss, augment=flip_and_crop)
    indices = torch.tensor([3, 1])
    augmented = task.batch(indices, torch.device("cpu"), 5, 6)
    assert torch.equal(augmented[0], flip_and_crop(task.train.batch(indices), 5, 6)[0])
    assert augmented[1].tolist() == [3, 1]
    assert torch.equal(task.test.batch(indices)[0], x[indices])
    assert torch.equal(task.train.batch(indices)[0], x[indices])
    assert task.skewed(0.5).augment is task.to("cpu").augment is flip_and_crop
    plain = lu.Task(mlp, (x, y), (x, y), tasks.classification_loss)
    assert torch.equal(plain.batch(indices, torch.device("cpu"), 5, 6)[0], x[indices])


def test_augmentation_with_a_wrong_signature_is_rejected():
    x, y = make_batch(4)
    for augment in (lambda images: images, True, torch.nn.Identity()):
        with pytest.raises(ArgumentError, match=r"augment=.* augment\(batch, seed, index\)"):
            lu.Task(mlp, (x, y), (x, y), tasks.classification_loss, augment=augment)


@pytest.mark.parametrize("engine", ["threads", lu.Virtual(cost="flops")])
def test_augmentation_may_change_the_input_shape(engine):
    x, y = make_batch()
    task = lu.Task(
        lambda: mlp(8, inputs=32, classes=200),
        (x / 1e3, y),
        (x[..., :4, :4], y),
        tasks.classification_loss,
        tasks.classification_accuracy,
        augment=lambda batch, seed, index: (batch[0][..., :4, :4], batch[1]),
    )
    assert lu.train(task, lu.SGD(), samples=32, batch_size=16, lr=1e-6, engine=engine, progress=False).samples == 32


@pytest.mark.parametrize("name", ["cifar10", "cifar100"])
def test_cifar_augmentation_is_opt_in(monkeypatch, name):
    data = (torch.randn(8, 3, 32, 32), torch.arange(8) % 10)
    monkeypatch.setattr(tasks, "load_torchvision", lambda *args: (data, data))
    task = tasks.make(name, "cnn", augment=True)
    assert task.augment is flip_and_crop
    assert "augmented" in task.name
    assert getattr(tasks, name)("cnn").augment is None
    with pytest.raises(ArgumentError, match=r"'fashion-mnist' does not support .*augment"):
        tasks.make("fashion-mnist", augment=True)


@pytest.mark.slow
def test_augmented_run_is_bitwise_reproducible():
    rng = torch.Generator().manual_seed(0)
    x = torch.randn(64, 1, 28, 28, generator=rng)
    y = torch.randint(10, (64,), generator=rng)
    models = []
    for augment in (flip_and_crop, flip_and_crop, None):
        torch.manual_seed(1)
        task = lu.Task(partial(cnn, channels=1), (x, y), (x, y), tasks.classification_loss, augment=augment)
        result = lu.train(task, lu.LayUp(2), samples=64, batch_size=8, engine="virtual", progress=False)
        models.append(torch.cat([p.flatten() for p in result.model.parameters()]))
    assert torch.equal(models[0], models[1])
    assert not torch.equal(models[0], models[2])


@pytest.mark.sampled
@pytest.mark.parametrize("skew", [0.0, 1.0])
@pytest.mark.parametrize("method", [lu.SyncSGD(2), lu.LocalSGD(2, steps=3), lu.LayUp(3)], ids=str)
def test_augment_receives_the_seed_and_each_batch_index_once(method, skew):
    calls = []

    def augment(batch, seed, index):
        calls.append((seed, index))
        return batch

    recipes.train(recipes.make_task(augment=augment, skew=skew), method, seed=5)
    assert sorted(calls[-recipes.STEPS :]) == [
        (5, index) for index in range(recipes.STEPS)
    ]  # Trial batches come first.
