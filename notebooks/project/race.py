"""Race your trainers with and without a straggler:

    torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2 race.py

All methods start from the same weights and train on the same batches. Synchronous ranks take turns. With gossip, a rank
takes the next batch whenever it is free. The curves show the mean of the replicas, evaluated after the race.
"""

import argparse
import faulthandler
import json
import os
import statistics
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from mylayup import adapters
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

METHODS = {"sync": adapters.make_sync, "overlap": adapters.make_overlap, "gossip": adapters.make_gossip}
PHASES = {"straggling": "#bbbbbb", "forward": "#56b4e9", "backward": "#0072b2", "after backward": "#e69f00"}
MOMENTUM = 0.9
TARGET = 0.75  # Test accuracy.
NUM_SNAPSHOTS = 12
DEADLOCK_SECONDS = 30

Split = tuple[Tensor, Tensor]  # Images and labels.
Result = dict[str, Any]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--batches", type=int, default=600, help="batches per run, over all ranks (default: 600)")
    parser.add_argument("--batch-size", type=int, default=64, help="samples per batch (default: 64)")
    parser.add_argument("--lr", type=float, default=0.02, help="learning rate of every method (default: 0.02)")
    parser.add_argument("--slowdown", type=float, default=4, help="how much slower the straggler computes (default: 4)")
    parser.add_argument("--seed", type=int, default=0, help="seed of the initial weights and the batches (default: 0)")
    parser.add_argument("--synthetic", action="store_true", help="train on easy generated images, as the test does")
    parser.add_argument("--out", type=Path, default=Path("race.png"), help="the figure; a .json file goes next to it")
    args = parser.parse_args()

    if "WORLD_SIZE" not in os.environ:
        parser.error("start the race with: torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2 race.py")
    world_size = int(os.environ["WORLD_SIZE"])
    if args.batches < world_size or args.batch_size < 1 or args.lr <= 0 or args.slowdown < 1:
        parser.error("use at least one batch per rank, a positive batch size and lr, and a slowdown of at least 1")
    args.batches -= args.batches % world_size  # Synchronous ranks must take equally many steps.
    args.out.parent.mkdir(parents=True, exist_ok=True)
    return args


def load_data(is_synthetic: bool) -> tuple[Split, Split]:
    """Return the training set and the test set."""
    if not is_synthetic:
        from minilayup.data import load_fashion_mnist

        return load_fashion_mnist()
    torch.manual_seed(0)
    labels = torch.arange(600) % 10
    images = F.interpolate(torch.randn(10, 1, 4, 4), size=28)[labels] + 0.3 * torch.randn(600, 1, 28, 28)
    return (images[100:], labels[100:]), (images[:100], labels[:100])


def make_model(seed: int, device: torch.device) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Conv2d(1, 16, 5, stride=2, padding=2),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(32 * 7 * 7, 192),  # Fills a bucket of part 2, which is sent during the convolutions' backward pass.
        nn.ReLU(),
        nn.Linear(192, 10),
    ).to(device)


def read_clock(device: torch.device) -> float:
    """Return the time in seconds, once the device has finished the computation that was launched so far."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()
    return time.perf_counter()


def measure_batch_seconds(args: argparse.Namespace, train: Split) -> float:
    """Return the median time of a forward and a backward pass, without communication."""
    device = train[0].device
    model = make_model(args.seed, device)
    durations = []
    for indices in torch.randint(len(train[1]), (30, args.batch_size)):
        start = read_clock(device)
        F.cross_entropy(model(train[0][indices]), train[1][indices]).backward()
        durations.append(read_clock(device) - start)
    return statistics.median(durations)


def train_rank(method: str, delay: float, args: argparse.Namespace, train: Split, store: dist.Store) -> Result:
    """Train this rank's replica, sleeping ``delay`` seconds per step. Return its timeline and snapshots."""
    images, labels = train
    device = images.device
    rank, world_size = dist.get_rank(), dist.get_world_size()
    model = make_model(args.seed, device)
    batches = torch.randint(len(labels), (args.batches, args.batch_size))
    steps: list[list[float]] = []  # For each step, the start of each phase and the end of the last.
    snapshots: list[tuple[float, Tensor]] = []

    def mark(*_: object) -> None:
        steps[-1].append(read_clock(device) - start)

    def loss_fn(outputs: Tensor, targets: Tensor) -> Tensor:
        loss = F.cross_entropy(outputs, targets)
        mark()
        return loss

    def take_snapshots(num_batches: int) -> None:
        while len(snapshots) <= NUM_SNAPSHOTS * num_batches // args.batches:
            snapshots.append((read_clock(device) - start, parameters_to_vector(model.parameters()).detach().cpu()))

    model[0].weight.register_hook(mark)  # The backward pass ends with this gradient.
    faulthandler.dump_traceback_later(DEADLOCK_SECONDS, exit=True)
    trainer = METHODS[method](model, loss_fn, args.lr, MOMENTUM)
    dist.barrier()
    start = read_clock(device)
    while True:
        faulthandler.dump_traceback_later(DEADLOCK_SECONDS + args.slowdown, exit=True)
        index = store.add("batches", 1) - 1 if method == "gossip" else len(steps) * world_size + rank
        if index >= args.batches:
            break
        take_snapshots(index)
        steps.append([read_clock(device) - start])
        if delay:
            time.sleep(delay)
        mark()
        trainer.step(images[batches[index]], labels[batches[index]])
        mark()
    trainer.close()
    take_snapshots(args.batches)
    faulthandler.cancel_dump_traceback_later()
    return {"steps": steps, "snapshots": snapshots}


@torch.no_grad()
def evaluate(ranks: list[Result], test: Split) -> Result:
    """Return the time and the test accuracy of the mean model at each snapshot."""
    images, labels = test
    model = make_model(0, images.device)
    seconds, accuracies = [], []
    for snapshots in zip(*(rank["snapshots"] for rank in ranks)):
        times, weights = zip(*snapshots)
        vector_to_parameters(torch.stack(weights).mean(dim=0).to(images.device), model.parameters())
        seconds.append(max(times))
        predictions = torch.cat([model(batch).argmax(dim=1) for batch in images.split(100)])
        accuracies.append((predictions == labels).float().mean().item())
    return {"seconds": seconds, "accuracies": accuracies, "steps": [rank["steps"] for rank in ranks]}


def format_row(result: Result) -> str:
    reached = (f"{t:.2f} s" for t, accuracy in zip(result["seconds"], result["accuracies"]) if accuracy >= TARGET)
    batches = " + ".join(str(len(steps)) for steps in result["steps"])
    return (
        f"{result['condition']:<16}{result['method']:<9}{result['seconds'][-1]:>6.2f} s{next(reached, 'never'):>9}"
        f"{result['accuracies'][-1]:>10.1%}   {batches}"
    )


def plot(results: list[Result], file: Path) -> None:
    """Draw one column per condition: the accuracy curves above, and a few steps from the middle of each run below."""
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    figure = Figure(figsize=(11, 7), layout="constrained")
    conditions = list(dict.fromkeys(result["condition"] for result in results))
    for condition, (curves, timeline) in zip(conditions, figure.subplots(2, len(conditions), squeeze=False).T):
        runs = [result for result in results if result["condition"] == condition]
        window = 6 * runs[0]["seconds"][-1] / len(runs[0]["steps"][0])  # Six synchronous steps.
        rows = []
        for run, style in zip(runs, ("s-C2", "^--C4", "o-C3")):
            curves.plot(run["seconds"], [100 * value for value in run["accuracies"]], style, label=run["method"])
            start = run["seconds"][-1] / 2
            for rank, steps in enumerate(run["steps"]):
                for phase, color in enumerate(PHASES.values()):
                    bars = [(1000 * (step[phase] - start), 1000 * (step[phase + 1] - step[phase])) for step in steps]
                    timeline.broken_barh(bars, (len(rows) - 0.4, 0.8), facecolor=color)
                rows.append(f"{run['method']}, rank {rank}")
        curves.axhline(100 * TARGET, color="gray", linestyle=":", label="target")
        curves.set(title=condition, xlabel="Wall-clock time (s)", ylabel="Test accuracy (%)")
        curves.legend(loc="lower right")
        timeline.set(xlim=(0, 1000 * window), xlabel="Time from the middle of each run (ms)")
        timeline.set_yticks(range(len(rows)), rows)
        timeline.invert_yaxis()
    handles = [Patch(color=color, label=phase) for phase, color in PHASES.items()]
    figure.legend(handles=handles, loc="outside lower center", ncols=len(handles))
    figure.savefig(file, dpi=120)


def main() -> None:
    args = parse_arguments()
    torch.set_num_threads(1)
    device = torch.device("cpu")
    if torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"]):  # NCCL needs one GPU per rank.
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
    store, rank, world_size = next(dist.rendezvous("env://"))
    dist.init_process_group(
        "cpu:gloo,cuda:nccl" if device.type == "cuda" else "gloo",
        store=dist.PrefixStore("group", store),
        rank=rank,
        world_size=world_size,
        device_id=device if device.type == "cuda" else None,  # NCCL ignores the current device.
    )

    train, test = ((images.to(device), labels.to(device)) for images, labels in load_data(args.synthetic))
    dist.barrier()
    batch_seconds = measure_batch_seconds(args, train)
    if rank == 0:
        print(
            f"{world_size} ranks on {device.type}, seed {args.seed}, {1000 * batch_seconds:.1f} ms of compute per batch"
        )
        print(f"{'condition':<16}{'method':<9}{'total':>8}{f'to {TARGET:.0%}':>9}{'accuracy':>10}   batches per rank")

    warmup = argparse.Namespace(**vars(args) | {"batches": 2 * world_size})
    for method in METHODS:  # Otherwise, the first method would pay for loading kernels and opening connections.
        train_rank(method, 0, warmup, train, dist.PrefixStore(f"warmup/{method}", store))
        dist.barrier()

    results = []
    for condition, slowdown in (("Equal ranks", 1), (f"{args.slowdown:g}× straggler", args.slowdown)):
        delay = (slowdown - 1) * batch_seconds if rank == world_size - 1 else 0
        for method in METHODS:
            own = train_rank(method, delay, args, train, dist.PrefixStore(f"{condition}/{method}", store))
            ranks: list[Any] = [None] * world_size
            dist.all_gather_object(ranks, own)
            if rank == 0:
                results.append({"condition": condition, "method": method, **evaluate(ranks, test)})
                print(format_row(results[-1]), flush=True)
            dist.barrier()
    dist.destroy_process_group()

    if rank == 0:
        args.out.with_suffix(".json").write_text(json.dumps(results))
        plot(results, args.out)
        print(f"Wrote {args.out}")


if __name__ == "__main__":
    main()
