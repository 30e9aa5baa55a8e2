"""Train ResNet-20 on half-size CIFAR-10 in a custom loop with real ranks, to check the stability of ``update="step"``.

    python bench/from_ddp_accuracy.py FOLDER accuracy     # Four ranks, 300 steps of 64 samples, at two rates
    python bench/from_ddp_accuracy.py FOLDER stability    # Eight ranks, 20 steps of 128 samples, warming up to 6.4

The runs have the schedule, momentum and weight decay of ``bench/cifar10.py``, but no augmentation or clipping.
"""

import argparse
from contextlib import nullcontext
from pathlib import Path
from statistics import fmean

import cifar10
import torch
import torch.distributed as dist
import torch.nn.functional as F

import minilayup as lu
from minilayup.loops import step_mode

MODES = {"accuracy": ["step", "step without the wait", "DDP"], "stability": ["step", "block"]}
SEEDS = {"accuracy": 6, "stability": 10}


def train(mode, data, seed, lr, batch_size, steps, warm_up):
    """Return the test accuracy in percent and the largest weight of the final model."""
    (images, labels), (test_images, test_labels) = data
    dist.init_process_group("gloo")
    torch.manual_seed(seed)
    model = cifar10.resnet20().to(memory_format=torch.channels_last)
    optimizer = torch.optim.SGD(model.parameters(), lr, momentum=0.6, weight_decay=cifar10.WEIGHT_DECAY)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, cifar10.make_schedule(round(warm_up / cifar10.WARM_UP)))
    if mode == "step without the wait":
        step_mode.WAIT_FRACTION = 0.0
    if mode == "DDP":
        model, context = torch.nn.parallel.DistributedDataParallel(model), nullcontext()
    else:
        context = lu.layup(model, optimizer, update=mode.split()[0], probability=1.0, seed=seed)

    torch.manual_seed(1000 * seed + dist.get_rank())
    with context:
        for indices in torch.randint(len(images), (steps, batch_size)):
            F.cross_entropy(model(images[indices]), labels[indices]).backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()

    model = model.module if mode == "DDP" else model
    share = slice(dist.get_rank(), None, dist.get_world_size())
    with torch.no_grad():
        predictions = torch.cat([model.eval()(batch).argmax(1) for batch in test_images[share].split(250)])
    largest = torch.stack([parameter.abs().max() for parameter in model.parameters()]).max()
    return 100 * (predictions == test_labels[share]).float().mean().item(), largest.item()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="torchvision's folder, or one with train/CLASS/ and test/CLASS/")
    parser.add_argument("stage", choices=MODES)
    arguments = parser.parse_args()
    data = [(F.avg_pool2d(images, 2), labels) for images, labels in cifar10.load(arguments.folder)]

    def run_seeds(mode, ranks, *settings):
        return [lu.launch(train, ranks, mode, data, seed, *settings) for seed in range(SEEDS[arguments.stage])]

    for mode in MODES[arguments.stage]:
        if arguments.stage == "stability":
            largest = [f"{ranks[0][1]:.2g}" for ranks in run_seeds(mode, 8, 6.4, 128, 20, 20)]
            print(f"{mode}: largest weights {', '.join(largest)}", flush=True)
            continue
        for lr in (0.8, 1.6):
            scores = [round(fmean(score for score, _ in ranks), 1) for ranks in run_seeds(mode, 4, lr, 64, 300, 45)]
            print(f"{mode}, rate {lr}: mean accuracy {fmean(scores):.1f} of {scores}", flush=True)


if __name__ == "__main__":
    main()
