"""Run the LoRA example of docs/recipes.md, and compare it with a plain PyTorch loop for one worker.

Needs transformers and peft, and downloads DistilBERT.
"""

import copy
import os
import re
import tempfile
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

import minilayup as lu

PAGE = Path(__file__).resolve().parents[1] / "docs" / "recipes.md"


def train_plain(model: nn.Module, samples: Any, options: dict[str, Any]) -> nn.Module:
    """Train a copy of the model with the example's options, without minilayup."""
    model = copy.deepcopy(model)
    batches = list(DataLoader(samples, options["batch_size"])) * options["epochs"]
    optimizer = options["optimizer"](model)
    scheduler = options["scheduler"](optimizer, len(batches))
    torch.manual_seed(0)
    for batch in batches:
        optimizer.zero_grad()
        model(**batch).loss.backward()
        for module in model.modules():
            nn.utils.clip_grad_norm_(list(module.parameters(recurse=False)), options["max_layer_grad_norm"])
        optimizer.step()
        scheduler.step()
    return model


def main() -> None:
    section = PAGE.read_text(encoding="utf-8").split("## Fine-tuning with LoRA")[1]
    example: dict[str, Any] = {}
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        exec(re.findall(r"```py\n(.*?)```", section, flags=re.DOTALL)[0], example)
        os.chdir(PAGE.parent)

    torch.set_num_threads(1)  # As in a worker. The thread count affects rounding.
    task = example["task"]
    result = lu.train(task, lu.LayUp(workers=1), shuffle=False, progress=False, **example["options"])
    expected = train_plain(example["model"], example["data"][: len(task.train)], example["options"])
    torch.testing.assert_close(result.model.state_dict(), expected.state_dict(), rtol=0, atol=0)
    print(
        f"One worker equals plain PyTorch. Its test loss fell from {result.points[0].score:.3f} to {result.score:.3g}."
    )


if __name__ == "__main__":
    main()
