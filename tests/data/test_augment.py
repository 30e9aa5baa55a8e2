"""Flips and crops: each picture its own, the same ones for the same seed and batch, in training only."""

import copy
from functools import partial

import pytest
import torch

import minilayup as lu
from minilayup import tasks
from minilayup.data.augment import flip_and_crop, generator
from minilayup.errors import ArgumentError
from minilayup.models import cnn, mlp


def numbered(rows=200, size=6):
    """Pictures whose pixels all differ and none of which is 0, and their labels."""
    x = torch.arange(1, 1 + rows * 2 * size * size, dtype=torch.float32).view(rows, 2, size, size)
    return x, torch.arange(rows)


def test_each_picture_is_a_cut_of_the_padded_one_or_of_its_mirror_image():
    x, y = numbered()
    out, labels = flip_and_crop((x, y), seed=0, index=0, padding=2)
    assert out.shape == x.shape and out.is_contiguous() and labels is y
    found = []
    for before, after in zip(x, out, strict=True):
        padded = torch.nn.functional.pad(before, [2] * 4)
        cases = [
            (flip, i, j)
            for flip, source in ((False, padded), (True, padded.flip(2)))
            for i in range(5)
            for j in range(5)
            if torch.equal(source[:, i : i + 6, j : j + 6], after)
        ]
        assert len(cases) == 1
        found += cases
    assert {(i, j) for _, i, j in found} == {(i, j) for i in range(5) for j in range(5)}
    assert 70 < sum(flip for flip, _, _ in found) < 130


def test_a_batch_can_be_formed_again():
    batch = numbered()
    once = flip_and_crop(batch, 3, 7)[0]
    state = torch.random.get_rng_state()
    assert torch.equal(once, flip_and_crop(copy.deepcopy(batch), 3, 7)[0])
    assert torch.equal(state, torch.random.get_rng_state()) and torch.equal(batch[0], numbered()[0])
    assert not torch.equal(once, flip_and_crop(batch, 3, 8)[0]) and not torch.equal(once, flip_and_crop(batch, 4, 7)[0])
    assert generator(2**40, 2**33).initial_seed() != generator(2**40, 2**33 + 1).initial_seed()


def test_pictures_may_lie_pixel_by_pixel():
    x, y = numbered()
    turned = x.contiguous(memory_format=torch.channels_last)
    assert torch.equal(flip_and_crop((turned, y), 0, 0)[0], flip_and_crop((x, y), 0, 0)[0])


def test_a_list_stays_a_list_and_more_parts_stay():
    x, y = numbered(4)
    assert [type(part) for part in flip_and_crop([x, y, "names"], 0, 0)] == [torch.Tensor, torch.Tensor, str]


def test_a_task_augments_its_training_batches_alone():
    x, y = numbered(16)
    task = lu.Task(mlp, (x, y), (x, y), tasks.classification_loss, augment=flip_and_crop)
    rows = torch.tensor([3, 1])
    ours = task.batch(rows, torch.device("cpu"), 5, 6)
    assert torch.equal(ours[0], flip_and_crop(task.train.batch(rows), 5, 6)[0]) and ours[1].tolist() == [3, 1]
    assert torch.equal(task.test.batch(rows)[0], x[rows]) and torch.equal(task.train.batch(rows)[0], x[rows])
    assert task.skewed(0.5).augment is task.to("cpu").augment is flip_and_crop
    plain = lu.Task(mlp, (x, y), (x, y), tasks.classification_loss)
    assert torch.equal(plain.batch(rows, torch.device("cpu"), 5, 6)[0], x[rows])


def test_what_is_not_called_with_batch_seed_and_index_is_refused():
    x, y = numbered(4)
    for given in (lambda pictures: pictures, True, torch.nn.Identity()):
        with pytest.raises(ArgumentError, match=r"augment is called as augment\(batch, seed, index\), and"):
            lu.Task(mlp, (x, y), (x, y), tasks.classification_loss, augment=given)


@pytest.mark.parametrize("engine", ["threads", lu.Virtual(cost="flops")])
def test_a_model_may_fit_the_augmented_pictures_alone(engine):
    x, y = numbered()
    task = lu.Task(
        lambda: mlp(8, inputs=32, classes=200), (x / 1e3, y), (x[..., :4, :4], y), tasks.classification_loss,
        tasks.classification_accuracy, augment=lambda batch, seed, index: (batch[0][..., :4, :4], batch[1]),
    )  # fmt: skip
    assert lu.train(task, lu.SGD(), samples=32, batch_size=16, lr=1e-6, engine=engine, progress=False).samples == 32


@pytest.mark.parametrize("maker", ["cifar10", "cifar100"])
def test_cifar_is_augmented_when_asked(monkeypatch, maker):
    data = (torch.randn(8, 3, 32, 32), torch.arange(8) % 10)
    monkeypatch.setattr(tasks, "load_torchvision", lambda *given: (data, data))
    task = tasks.make(maker, "cnn", augment=True)
    assert task.augment is flip_and_crop and "augmented" in task.name
    assert getattr(tasks, maker)("cnn").augment is None
    with pytest.raises(ArgumentError, match="no augment to choose"):
        tasks.make("fashion-mnist", augment=True)


def test_a_run_with_augmented_data_replays_bit_for_bit():
    random = torch.Generator().manual_seed(0)
    x, y = torch.randn(64, 1, 28, 28, generator=random), torch.randint(10, (64,), generator=random)
    models = []
    for augment in (flip_and_crop, flip_and_crop, None):
        torch.manual_seed(1)
        task = lu.Task(partial(cnn, channels=1), (x, y), (x, y), tasks.classification_loss, augment=augment)
        result = lu.train(task, lu.LayUp(2), samples=64, batch_size=8, engine="virtual", progress=False)
        models.append(torch.cat([p.flatten() for p in result.model.parameters()]))
    assert torch.equal(models[0], models[1]) and not torch.equal(models[0], models[2])
