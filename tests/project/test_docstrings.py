"""The examples in docstrings run. One follows ``Example::``, a line with only ``::``, or ``>>>``."""

import ast
import doctest
import re
import textwrap
from importlib import import_module

import pytest
import torch
from ranks import environment, free_port
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import minilayup as lu
from tests.project.test_imports import FILES

FRAGMENTS = {"runtime.gpu.streams:PooledSideStreams"}  # An internal class, whose example only outlines a use.
BLOCK = re.compile(r"^(?:Example)?::\n((?:\n|    .*\n?)+)", re.MULTILINE)


def find_examples():
    examples = {}
    for module, path in FILES.items():
        text = path.read_text(encoding="utf-8")
        for node in ast.walk(ast.parse(text)) if re.search(r"::\n|>>> ", text) else ():
            if isinstance(node, (ast.Module, ast.ClassDef, ast.FunctionDef)):
                docstring = ast.get_docstring(node) or ""
                parts = [example.source for example in doctest.DocTestParser().get_examples(docstring)]
                if code := "".join([*parts, *map(textwrap.dedent, BLOCK.findall(docstring))]):
                    examples[f"{module}:{getattr(node, 'name', '')}"] = code
    return examples


EXAMPLES = find_examples()


def make_namespace():
    """Return the imports, the data and the model that a reader is assumed to have."""
    inputs = torch.randn(256, 784, generator=torch.Generator().manual_seed(0))
    labels = inputs[:, :10].argmax(1)
    dataset = TensorDataset(inputs, labels)
    model = lu.models.mlp(8, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return {
        **{"lu": lu, "core": lu.core, "torch": torch, "F": torch.nn.functional, "mlp": lu.models.mlp},
        **{"epochs": 1, "sampler": DistributedSampler(dataset, 1, 0), "DataLoader": DataLoader},
        **dict.fromkeys(("inputs", "train_x", "test_x"), inputs),
        **dict.fromkeys(("labels", "train_y", "test_y"), labels),
        "dataset": dataset,
        "loader": DataLoader(dataset, batch_size=64),
        "model": model,
        "optimizer": optimizer,
        "scheduler": torch.optim.lr_scheduler.LinearLR(optimizer),
        "task": lu.Task(model, dataset, dataset, lu.tasks.classification_loss),
    }


def test_examples_are_found_in_each_notation():
    assert {"__init__:", "core:", "loops.layup:layup", *FRAGMENTS} <= set(EXAMPLES)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.exhaustive] * ("claims" in name))
        for name in sorted(EXAMPLES.keys() - FRAGMENTS)
    ],
)
def test_example_runs(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for variable, value in environment(0, 1, free_port()).items():
        monkeypatch.setenv(variable, value)
    module = import_module(f"minilayup.{name.partition(':')[0]}".removesuffix(".__init__"))
    code = EXAMPLES[name] if torch.cuda.device_count() > 1 else re.sub(r"cuda:\d", "cpu", EXAMPLES[name])
    exec(compile(code, name, "exec"), vars(module) | make_namespace())
