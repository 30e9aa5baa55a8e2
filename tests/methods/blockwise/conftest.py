"""Fashion-MNIST tasks shared by the tests of block-wise methods."""

from dataclasses import replace

import pytest
import torch

import minilayup as lu


@pytest.fixture(scope="package")
def full_task():
    """The CNN task with its complete test set, for tests that check accuracy."""
    return lu.tasks.fashion_mnist("cnn")


@pytest.fixture(scope="package")
def task(full_task):
    """The CNN task with a tiny test set, because evaluation would otherwise dominate short runs."""
    return replace(full_task, test=full_task.test.batch(torch.arange(16)))
