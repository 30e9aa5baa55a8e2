"""Train ResNet-20 on CIFAR-10 in the loop of ``docs/from-ddp.md``, with DDP's recipe from ``bench/cifar10.py``.

    python bench/from_ddp_cifar10.py FOLDER own_loop    # Two seeds, each of which takes about an hour on two cores

Three real ranks train, and the last one sleeps so that it is four times slower. The runs are stored in
``data/results/cifar10.json``. Repeat the command to continue after an interruption.
"""

import time
from collections.abc import Callable
from pathlib import Path

import cifar10
import cifar10_study as study
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import minilayup as lu

STAGE = "own_loop"
NAME = "ported loop with a straggler"
RECIPE = cifar10.RECIPES["ddp"]


def sleep_like_straggler(context: lu.layup, slowdown: float, epoch_start: float, step_start: float) -> None:
    """Stretch this step to a multiple of the other ranks' mean step time, however many ranks share a core."""
    now = time.perf_counter()
    peer_steps = (context.global_steps - context.steps) / (context.ranks - 1)
    peer_seconds = (now - epoch_start) / max(peer_steps, 1)
    time.sleep(max(slowdown * peer_seconds - (now - step_start), 0))


def train(
    make_model: Callable[[], nn.Module],
    data: tuple[cifar10.Images, cifar10.Images],
    epochs: int,
    batch_size: int,
    seed: int,
    checkpoint: Path,
) -> study.Run | None:
    """Train one rank, or continue from the checkpoint if it exists. Rank 0 returns the results."""
    dist.init_process_group("gloo")
    rank, task = dist.get_rank(), cifar10.make_task(make_model, *data)
    images, labels = data[0]
    torch.manual_seed(seed)
    model = make_model().to(memory_format=torch.channels_last)
    sampler = DistributedSampler(range(len(images)), seed=seed)
    loader = DataLoader(range(len(images)), batch_size, sampler=sampler, drop_last=True)
    steps = len(loader)
    optimizer = torch.optim.SGD(model.parameters(), RECIPE.lr, RECIPE.momentum, weight_decay=cifar10.WEIGHT_DECAY)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, cifar10.make_schedule(epochs * steps))
    parts = model, optimizer, scheduler

    start, counts = 0, torch.zeros(dist.get_world_size(), dtype=torch.long)
    if checkpoint.exists():
        start, counts, states = torch.load(checkpoint, weights_only=False)  # The scheduler saves its schedule.
        for part, state in zip(parts, states):
            part.load_state_dict(state)

    for epoch in range(start, epochs):
        sampler.set_epoch(epoch)
        with lu.layup(model, optimizer, seed=100 * seed + epoch) as context:
            epoch_start = time.perf_counter()
            for _, indices in context.enumerate(loader, on_step=scheduler.step):
                step_start = time.perf_counter()
                (inputs,) = task.augment([images[indices]], 1000 * seed + rank, 10_000 * epoch + context.steps)
                F.cross_entropy(model(inputs.contiguous(memory_format=torch.channels_last)), labels[indices]).backward()
                if rank in study.STRAGGLER:
                    sleep_like_straggler(context, study.STRAGGLER[rank], epoch_start, step_start)
                optimizer.step()
                optimizer.zero_grad()

        new_steps = torch.zeros_like(counts)
        new_steps[rank] = context.steps
        dist.all_reduce(new_steps)
        counts += new_steps
        if rank == 0:
            temporary = checkpoint.with_suffix(".tmp")
            torch.save((epoch + 1, counts, [part.state_dict() for part in parts]), temporary)
            temporary.replace(checkpoint)
            print(f"Epoch {epoch + 1}: the ranks made {new_steps.tolist()} steps.", flush=True)

    dist.destroy_process_group()
    if rank == 0:
        return {"steps": counts.tolist(), "steps_of_ddp": epochs * steps, "accuracy": study.score(task, model)}
    return None


def run_own_loop(*data: cifar10.Images) -> None:
    for seed in study.SEEDS:
        key = f"{NAME}, lr {RECIPE.lr:g}, momentum {RECIPE.momentum:g}, seed {seed}"
        with study.lock(key) as is_held:
            if is_held and key not in study.read().get(STAGE, {}):
                print(f"{STAGE}: {key}", flush=True)
                settings = cifar10.EPOCHS, cifar10.BATCH_SIZE, seed, study.CHECKPOINTS / f"{key}.pt"
                results, *_ = lu.launch(train, cifar10.WORKERS, cifar10.resnet20, data, *settings)
                run = {"name": NAME, "lr": RECIPE.lr, "momentum": RECIPE.momentum, "epochs": cifar10.EPOCHS}
                run |= {"engine": "own loop", "seed": seed, "slow": study.STRAGGLER, "torch": torch.__version__}
                study.store(STAGE, key, run | results)


if __name__ == "__main__":
    study.main({STAGE: run_own_loop}, __doc__)
