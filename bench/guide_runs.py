"""Run the scripts of ``docs/from-ddp.md`` with real ranks, and store each run in ``data/results/from_ddp.json``.

A run changes only the scripts' seeds, batch size and optimizer, adds a warm-up over a tenth of the steps, and evaluates
once, after the clock has stopped. The scripts still clip, and save a checkpoint after each epoch. The same settings
can also run in ``lu.train``, on the virtual clock and without clipping.
"""

import argparse
import json
import os
import re
import sys
import sysconfig
import time
import zlib
from collections.abc import Callable, Mapping
from copy import deepcopy
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import torch.nn.functional as F
from cifar10 import make_schedule
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

import minilayup as lu
from minilayup.data import load_fashion_mnist
from minilayup.data.augment import flip_and_crop
from minilayup.data.datasets import data_folder

ROOT = Path(__file__).resolve().parents[1]
GUIDE = ROOT / "docs" / "from-ddp.md"
RESULTS = ROOT / "data" / "results" / "from_ddp.json"
TUNING_SEEDS = (0, 1, 2)
WARM_UP = 0.1  # The share of a run.
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
SIMULATED = {"virtual DDP": lu.DDP, "virtual LayUp": partial(lu.LayUp, probability=1.0)}


class Setting(NamedTuple):
    """One run. The ``method`` is "DDP", "port", "exact" (which averages after every step) or a key of `SIMULATED`."""

    workload: str
    method: str
    ranks: int
    lr: float
    weight_decay: float
    steps: int  # Per rank. With a straggler, the mean over the ranks.
    slowdown: int = 1  # The forward and backward passes that the straggler computes for each batch.
    seed: int = 0
    turn: float = 0  # The seconds after which the other rank becomes the straggler. With 0, it is always the last rank.

    def scale(self, lr: float = 1, weight_decay: float = 1, steps: float = 1) -> Setting:
        """Return the setting with multiplied values. The rounding makes equal settings find the same stored run."""
        rate, decay = (float(f"{value:.3g}") for value in (lr * self.lr, weight_decay * self.weight_decay))
        return self._replace(lr=rate, weight_decay=decay, steps=round(steps * self.steps))


class Workload(NamedTuple):
    make_model: Callable[[], nn.Module]
    make_optimizer: Callable[..., torch.optim.Optimizer]
    predict: Callable[[nn.Module, Tensor], Tensor]  # Returns logits [..., classes].
    train: tuple[Tensor, Tensor]
    test: tuple[Tensor, Tensor]
    global_batch: int


Run = dict[str, float]
GetRun = Callable[[Setting], Run]


def load_cnn() -> Workload:
    """Classify the bundled images. Without flips and shifts, the CNN overfits, and more steps raise its test loss."""

    def predict(model: nn.Module, images: Tensor) -> Tensor:
        if model.training:
            (images,) = flip_and_crop([images], seed=0, index=int(torch.randint(2**31, ())), padding=2)
        return model(images)

    sgd = partial(torch.optim.SGD, momentum=0.9)
    return Workload(lu.models.cnn, sgd, predict, *load_fashion_mnist(), global_batch=256)


def load_mlp() -> Workload:
    """Classify the bundled images with large batches, whose gradients have little noise."""
    task = lu.tasks.fashion_mnist("small-mlp")
    return Workload(task.model, torch.optim.AdamW, nn.Module.__call__, *load_fashion_mnist(), global_batch=2048)


def load_gpt() -> Workload:
    """Predict the characters of Python's standard library, of which there are so many that a run needs no epochs."""
    text = b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    windows = torch.frombuffer(bytearray(text), dtype=torch.uint8).clamp(max=127).unfold(0, 33, 33).long()
    windows = windows[torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))]
    test, train = ((part[:, :-1], part[:, 1:]) for part in (windows[:2000], windows[2000:]))
    gpt = partial(lu.models.gpt, vocabulary=128, layers=2, width=64, heads=4, context=32)
    adamw = partial(torch.optim.AdamW, betas=(0.9, 0.95))
    return Workload(gpt, adamw, nn.Module.__call__, train, test, global_batch=64)


def load_encoder() -> Workload:
    """Classify the sentiment of the first 24 tokens of SST-2's sentences, with frozen embeddings."""
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(ENCODER)

    def read(name: str) -> tuple[Tensor, Tensor]:
        lines = (data_folder() / "SST2" / name).read_text("utf-8").splitlines()
        texts, labels = zip(*(line.split("\t") for line in lines))
        tokens = tokenizer(list(texts), padding=True, truncation=True, max_length=24, return_tensors="pt").input_ids
        return tokens, torch.tensor(list(map(int, labels)))

    pretrained = AutoModelForSequenceClassification.from_pretrained(ENCODER)
    pretrained.base_model.embeddings.requires_grad_(False)

    def make_model() -> nn.Module:
        model = deepcopy(pretrained)
        model.classifier.reset_parameters()
        return model

    def predict(model: nn.Module, tokens: Tensor) -> Tensor:
        return model(tokens, tokens != tokenizer.pad_token_id).logits

    adamw = partial(torch.optim.AdamW, fused=True)
    return Workload(make_model, adamw, predict, read("train.tsv"), read("dev.tsv"), global_batch=32)


@cache
def load_workload(name: str) -> Workload:
    return {"CNN": load_cnn, "MLP": load_mlp, "GPT": load_gpt, "encoder": load_encoder}[name]()


def read_guide() -> dict[str, str]:
    """Return the source of each file that the guide shows, by its name."""
    return dict(re.findall(r"```python\n# (\w+)\.py\n(.*?)```", GUIDE.read_text("utf-8"), flags=re.DOTALL))


def read_script(is_ported: bool, replacements: Mapping[str, str]) -> str:
    """Return the guide's DDP or LayUp script without its evaluation, and with some of its text replaced."""
    source = read_guide()["with_layup" if is_ported else "with_ddp"]
    source = re.sub(r".*(print\(|with torch.no_grad).*\n", "", source)
    for old, new in replacements.items():
        if old not in source:
            raise ValueError(f"The script in {GUIDE.name} no longer contains {old!r}. Update this benchmark.")
        source = source.replace(old, new)
    return source


def cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(logits.flatten(0, -2), targets.flatten())


def make_scheduler(optimizer: torch.optim.Optimizer, steps: int) -> torch.optim.lr_scheduler.LambdaLR:
    return torch.optim.lr_scheduler.LambdaLR(optimizer, make_schedule(steps, WARM_UP))


def average_after_steps(model: nn.Module, optimizer: torch.optim.Optimizer) -> nn.Module:
    """Average the replicas exactly after each step. Unlike in DDP, each optimizer sees one rank's gradients."""
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]

    @torch.no_grad()
    def average(*_: Any) -> None:
        weights = parameters_to_vector(parameters)
        dist.all_reduce(weights)
        vector_to_parameters(weights / dist.get_world_size(), parameters)

    optimizer.register_step_post_hook(average)
    return model


def select_data(workload: Workload, steps: int) -> tuple[TensorDataset, int]:
    """Return the samples and the number of epochs for a run: one pass over a part of the data, or whole epochs."""
    inputs, targets = (tensor[: steps * workload.global_batch] for tensor in workload.train)
    epochs, rest = divmod(steps, -(-len(inputs) // workload.global_batch))
    if rest:
        raise ValueError(f"{steps} steps are not a whole number of epochs.")
    return TensorDataset(inputs, targets), epochs


def is_straggler(setting: Setting, rank: int, seconds: float) -> bool:
    """Return whether a rank is slow, ``seconds`` after the launch. A rank that trains alone has the turns of rank 0."""
    if not setting.turn:
        return rank == setting.ranks - 1
    # Five consecutive seeds start evenly spread over a cycle of two turns, so that no rival gains from a lucky start.
    return int(seconds / setting.turn + 2 * setting.seed / 5) % 2 == rank


@torch.no_grad()
def score(workload: Workload, model: nn.Module) -> Run:
    inputs, targets = workload.test
    logits = torch.cat([workload.predict(model.eval(), batch) for batch in inputs.split(250)])
    accuracy = (logits.argmax(dim=-1) == targets).float().mean()
    return {"loss": round(cross_entropy(logits, targets).item(), 4), "accuracy": round(accuracy.item(), 4)}


def train(setting: Setting, folder: str, launched: float) -> Run:
    """Train one rank, and return its seconds. Rank 0 also returns the test loss and accuracy of the final model."""
    os.chdir(folder)  # The scripts save checkpoints.
    workload, rank = load_workload(setting.workload), int(os.environ["RANK"])
    spare = workload.make_model()

    def compute_loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
        if is_straggler(setting, rank, time.time() - launched):
            for _ in range(setting.slowdown - 1):
                cross_entropy(workload.predict(spare, batch[0]), batch[1]).backward()
        return cross_entropy(workload.predict(model, batch[0]), batch[1])

    replacements = {
        "manual_seed(0)": f"manual_seed({setting.seed})",
        "DistributedSampler(dataset)": f"DistributedSampler(dataset, seed={setting.seed})",
        "batch_size=32": f"batch_size={workload.global_batch // setting.ranks}",
        "torch.optim.AdamW(": "make_optimizer(",
        "lr=1e-3": f"lr={setting.lr}, weight_decay={setting.weight_decay}",
        "CosineAnnealingLR(": "make_scheduler(",
    }
    if setting.method == "exact":
        replacements["torch.nn.parallel.DistributedDataParallel(model)"] = "average_after_steps(model, optimizer)"
    if setting.method == "port":
        replacements["lu.layup(model, optimizer"] = f"lu.layup(model, optimizer, seed={100 * setting.seed} + epoch"
    sys.modules["script"] = SimpleNamespace(compute_loss=compute_loss, make_model=workload.make_model, test_set=None)
    script = {"make_optimizer": workload.make_optimizer, "make_scheduler": make_scheduler}
    script["average_after_steps"] = average_after_steps
    exec(read_script(setting.method == "port", replacements), script)

    data = select_data(workload, setting.steps)
    start = time.perf_counter()
    model = script["train"](*data)
    run = {"seconds": round(time.perf_counter() - start, 2)}
    return run | score(workload, model) if rank == 0 else run


def launch(setting: Setting) -> Run:
    """Train with real ranks, and return the scores and the seconds of the slowest rank."""
    # Forked ranks inherit the data, and the module that the first optimizer would otherwise import on the clock.
    load_workload(setting.workload)
    import_module("torch._dynamo")
    with TemporaryDirectory() as folder:
        ranks = lu.launch(train, setting.ranks, setting, folder, time.time(), start="fork")
    return ranks[0] | {"seconds": max(rank["seconds"] for rank in ranks)}


def simulate(setting: Setting) -> Run:
    """Train equal workers with `lu.train` on the virtual clock, and return the scores."""
    if setting.slowdown != 1 or setting.turn:
        raise ValueError(f"{setting} has a straggler, which is not simulated. Use the method 'DDP' or 'port'.")
    workload = load_workload(setting.workload)
    samples = setting.steps * workload.global_batch

    def compute_loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
        return cross_entropy(workload.predict(model, batch[0]), batch[1])

    result = lu.train(
        lu.Task(workload.make_model, workload.train, workload.test, compute_loss),
        SIMULATED[setting.method](setting.ranks),
        samples=samples,
        batch_size=workload.global_batch // setting.ranks,
        optimizer=lambda model: workload.make_optimizer(
            model.parameters(), lr=setting.lr, weight_decay=setting.weight_decay
        ),
        schedule=make_schedule(samples, WARM_UP),
        engine="virtual",
        seed=setting.seed,
        evaluate_every=samples,
        progress=False,
    )
    return score(workload, result.model)


def read() -> dict[Setting, Run]:
    rows = json.loads(RESULTS.read_text("utf-8")) if RESULTS.exists() else []
    return {Setting(*(row.pop(field) for field in Setting._fields)): row for row in rows}


def check_text() -> Run:
    """Return the checksum of the GPT's text, which depends on the Python version. Exit if stored runs have another."""
    checksum = zlib.crc32(load_workload("GPT").train[0].contiguous().numpy())
    if any(run.get("text") != checksum for setting, run in read().items() if setting.workload == "GPT"):
        sys.exit(f"The GPT's runs in {RESULTS} have used another Python's standard library. Delete them first.")
    return {"text": checksum}


def measure(setting: Setting) -> Run:
    """Return a stored run, after training and storing it if it is missing."""
    if setting not in read():
        text = check_text() if setting.workload == "GPT" else {}
        run = text | (simulate(setting) if setting.method in SIMULATED else launch(setting))
        print(*setting, run, flush=True)
        rows = [json.dumps(key._asdict() | value) for key, value in sorted((read() | {setting: run}).items())]
        temporary = RESULTS.with_name(f".{RESULTS.name}")
        temporary.write_text("[\n" + ",\n".join(rows) + "\n]\n", "utf-8")
        temporary.replace(RESULTS)
    return read()[setting]


def get_mean(get: GetRun, setting: Setting, key: str = "loss") -> float:
    return fmean(get(setting._replace(seed=seed))[key] for seed in TUNING_SEEDS)


def main(stages: Mapping[str, Callable[[GetRun], Any]], description: str | None) -> None:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stages", nargs="+", choices=stages)
    torch.set_num_threads(1)  # A forked rank cannot use its parent's thread pool.
    for stage in parser.parse_args().stages:
        print(stages[stage](measure))
