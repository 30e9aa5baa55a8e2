"""Whole runs on a GPU: the CPU's weights, several workers, several devices, formats, memory."""

import inspect
from dataclasses import dataclass, field
from functools import partial

import pytest
import torch
from gpus import PRETENDED, TWO, gpu, real, two_gpus
from torch import nn

import minilayup as lu
from minilayup.data.augment import flip_and_crop
from minilayup.experiments.flops import Peak, utilisation
from minilayup.experiments.footprint import allocated

MANY = 200 if PRETENDED else 400  # batches of a run that is to learn something
LEARNED = 0.5  # its score; guessing gives 0.1, and a run in which other programs hold one of two workers up 0.6
STEPS = 10 if PRETENDED else 40
TOLERANCE = 1e-3  # ‖GPU's weights − CPU's‖ / ‖CPU's‖ after so many steps; sums are rounded in another order there


# -- equality with the CPU ---------------------------------------------------------------------------------------------
@dataclass(frozen=True)
class OneView(lu.PDASGD):
    """PD-ASGD's own programs with one view in the pool: forward and backward take turns."""

    forward: int = 1
    backward: int = 1
    slack: int = 0

    def programs(self, run):
        programs = super().programs(run)
        free = inspect.getclosurevars(programs[0].body).nonlocals["free"]
        while len(free._items) > 1:
            free._items.pop()
        return programs


METHODS = {
    "SGD": lu.SGD(),
    "SGD by layer": lu.SGD("layer"),
    "SyncSGD, 2 workers": lu.SyncSGD(2),
    "Hogwild, 1 worker": lu.Hogwild(1),
    "PD-ASGD, 1 view": OneView(),
    "LayUp, 1 worker": lu.LayUp(1),
}


def flat(result):
    values = [value for value in result.model.state_dict().values() if value.is_floating_point()]
    return torch.cat([value.flatten().double().cpu() for value in values])


def distance(ours, theirs):
    """Relative distance of two results' weights and buffers."""
    return float((flat(ours) - flat(theirs)).norm() / flat(theirs).norm())


def train(task, method, **settings):
    given = {"samples": STEPS * 64, "batch_size": 64, "progress": False, "evaluate_every": 10**6, **settings}
    return lu.train(task, method, **given)


@pytest.mark.parametrize("model", ["mlp", "cnn"])
@pytest.mark.parametrize("name", METHODS)
def test_the_weights_are_those_of_the_cpu(device, exact, note, name, model):
    task = lu.tasks.fashion_mnist(model)
    ours, theirs = (train(task, METHODS[name], devices=[where]) for where in (device, "cpu"))
    found = distance(ours, theirs)
    note(f"{name}, {model}: relative distance to the CPU's weights (at most {TOLERANCE:g})", f"{found:.1e}")
    assert found <= TOLERANCE and ours.updates == theirs.updates


def test_augmented_batches_are_those_of_the_cpu(device):
    random = torch.Generator().manual_seed(0)
    x, y = torch.randn(64, 3, 32, 32, generator=random), torch.arange(64)
    ours, theirs = (flip_and_crop((x.to(where), y.to(where)), 1, 2) for where in (device, "cpu"))
    assert ours[0].device == torch.device(device) and torch.equal(ours[0].cpu(), theirs[0])


# -- several workers, several devices ----------------------------------------------------------------------------------
@pytest.mark.parametrize("engine", ["threads", "processes"])
def test_two_workers_on_one_gpu(device, note, engine):
    method = lu.LayUp(2, probability=1.0)
    result = train(lu.tasks.fashion_mnist("cnn"), method, devices=[device, device], engine=engine, samples=MANY * 64)
    note(f"LayUp, 2 workers on one GPU, {engine}: samples/s", f"{result.samples_per_second:,.0f}")
    assert result.samples == MANY * 64 and result.merges > 0 and result.score > LEARNED


@two_gpus
@pytest.mark.parametrize("method", [lu.LayUp(2, probability=1.0), lu.SyncSGD(2)], ids=str)
@pytest.mark.parametrize("engine", ["threads", "processes"])
def test_two_gpus(device, note, method, engine):
    task = lu.tasks.fashion_mnist("cnn")
    result = train(task, method, devices=TWO, engine=engine, samples=MANY * 64)
    note(f"{method} on two GPUs, {engine}: samples/s", f"{result.samples_per_second:,.0f}")
    assert result.samples == MANY * 64 and result.score > LEARNED


# -- formats -----------------------------------------------------------------------------------------------------------
@dataclass(frozen=True)
class Watched(lu.SGD):
    """SGD by layer that notes the requested and reserved bytes, and the peak of each step."""

    notes: dict = field(default_factory=lambda: {"requested": [], "reserved": [], "peak": []})

    def programs(self, run):
        x = run.replica()

        def worker():
            view = run.view(x, run.write, "layer")
            for batch in run.batches(0):
                before = start()
                loss = view.forward(batch)
                view.backward(loss)
                self.notes["peak"].append(gpu.max_memory_allocated() - before)
                if hasattr(gpu, "memory_stats"):
                    self.notes["requested"].append(gpu.memory_stats()["requested_bytes.all.current"])
                    self.notes["reserved"].append(gpu.memory_reserved())

        return [lu.Program(0, worker)]


def start():
    """A step begins: the bytes allocated so far; the peak counts from here."""
    gpu.reset_peak_memory_stats()
    return gpu.memory_allocated()


def test_autocast(device, note):
    task = lu.tasks.fashion_mnist("cnn")
    plain, method = train(task, lu.SGD("layer"), devices=[device], samples=200 * 64), Watched()
    result = train(task, method, devices=[device], samples=200 * 64, autocast="bfloat16")
    note("CNN, 200 steps: accuracy in float32, under autocast", f"{plain.score:.1%}, {result.score:.1%}")
    assert result.settings["weights"] == "stashed (autocast)"
    assert abs(result.score - plain.score) < 0.1 and next(result.model.parameters()).dtype == torch.float32


def test_weights_in_bfloat16_stay_live(device):
    task = lu.tasks.fashion_mnist("mlp")

    def loss(module, batch):
        return nn.functional.cross_entropy(module(batch[0].bfloat16()).float(), batch[1])

    def accuracy(module, batch):
        return (module(batch[0].bfloat16()).argmax(1) == batch[1]).float().mean()

    model = lu.tasks.fashion_mnist("mlp").model().bfloat16()
    method, task = Watched(), lu.Task(model, task.train, task.test, loss, accuracy)
    result = train(task, method, devices=[device], samples=200 * 64, autocast="bfloat16")
    assert result.settings["weights"] == "live" and result.score > LEARNED


def test_channels_last(device, exact, note):
    task = lu.tasks.fashion_mnist("cnn")
    ours, theirs = (train(task, lu.SGD("layer"), devices=[device], channels_last=last) for last in (True, False))
    found = distance(ours, theirs)
    note(f"channels-last: relative distance to the contiguous weights (at most {TOLERANCE:g})", f"{found:.1e}")
    assert found <= TOLERANCE


# -- memory ------------------------------------------------------------------------------------------------------------
def wide(count=8, width=512 if PRETENDED else 2048):
    """A model of which almost everything is weights, with random rows."""
    layers = [layer for _ in range(count) for layer in (nn.Linear(width, width), nn.ReLU())]
    x, y = torch.randn(256, width), torch.randint(10, (256,))
    make = partial(nn.Sequential, *layers, nn.Linear(width, 10))
    return lu.Task(make(), (x, y), (x, y), lu.tasks.classification_loss)


@real
def test_memory_is_allocated_once(device, note):
    method = Watched()
    train(lu.tasks.fashion_mnist("cnn"), method, devices=[device], samples=200 * 64, trace=False)
    requested, reserved = method.notes["requested"][5:], method.notes["reserved"][100:]
    note("bytes requested after each of 195 steps: lowest, highest", f"{min(requested):,}, {max(requested):,}")
    assert len(set(requested)) == 1 and len(set(reserved)) == 1


def test_what_a_run_allocates_and_makes_of_the_gpu(device, note):
    task = wide()
    options = {"samples": 40 * 64, "batch_size": 64, "evaluate_every": 10**6}
    most = allocated(task, lu.SGD(), [device], **options)[device]
    weights = sum(p.nbytes for p in task.model().parameters())
    assert most > 3 * weights  # the weights, the copy that is evaluated, and the gradients
    run = train(task, lu.SGD(), devices=[device], **options)
    found = utilisation(run, task, Peak(1e15, "more than any GPU here"))
    note(
        "MB allocated by SGD on a wide perceptron; its operations a second", f"{most / 1e6:,.0f}; {found.achieved:.3g}"
    )
    assert 0 < found.mfu < 1


def test_layer_wise_gradients_take_less_memory(device, note):
    task, method = wide(), Watched()
    train(task, method, devices=[device], samples=10 * 64, trace=False)
    model, batch = task.model().to(device), task.train.on(torch.device(device)).batch(torch.arange(64))
    optimizer, peaks = torch.optim.SGD(model.parameters(), lr=0.01), []
    for _ in range(10):
        optimizer.zero_grad()
        before = start()
        task.loss(model, batch).backward()
        optimizer.step()
        peaks.append(gpu.max_memory_allocated() - before)
    ours, theirs = max(method.notes["peak"][5:]), max(peaks[5:])
    gradients = sum(p.nbytes for p in model.parameters())
    note("MB above what lies there before a step: layer-wise, plain loop, all gradients",
         ", ".join(f"{size / 1e6:,.0f}" for size in (ours, theirs, gradients)))  # fmt: skip
    assert theirs >= gradients and ours < 0.5 * theirs
