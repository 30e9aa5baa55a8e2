"""Complete runs on GPUs: agreement with the CPU, multiple workers and devices, formats, and memory use."""

from dataclasses import dataclass, field

import pytest
import torch
from gpus import IS_SIMULATED, TWO_GPUS, engines, gpu, real_only, two_gpus
from reference import SingleViewPDASGD
from torch import nn

import minilayup as lu
from minilayup.data.augment import flip_and_crop
from minilayup.experiments.flops import Peak, utilisation

LEARNING_STEPS = 200 if IS_SIMULATED else 400  # enough batches to exceed MIN_ACCURACY
MIN_ACCURACY = 0.5  # chance is 0.1; a run reaches 0.6 even if machine load stalls one of its two workers
STEPS = 10 if IS_SIMULATED else 40
TOLERANCE = 1e-3  # relative distance to the CPU weights after STEPS steps; GPUs sum in a different order


# -- equality with the CPU ---------------------------------------------------------------------------------------------
METHODS = {
    "SGD": lu.SGD(),
    "SGD by layer": lu.SGD("layer"),
    "SyncSGD, 2 workers": lu.SyncSGD(2),
    "Hogwild, 1 worker": lu.Hogwild(1),
    "PD-ASGD, 1 view": SingleViewPDASGD(),
    "LayUp, 1 worker": lu.LayUp(1),
}


def flatten_state(result):
    values = [value for value in result.model.state_dict().values() if value.is_floating_point()]
    return torch.cat([value.flatten().double().cpu() for value in values])


def relative_distance(actual, expected):
    """Return the relative distance between two results' weights and buffers."""
    return float((flatten_state(actual) - flatten_state(expected)).norm() / flatten_state(expected).norm())


def train(task, method, **settings):
    settings = {"samples": STEPS * 64, "batch_size": 64, "progress": False, "evaluate_every": 10**6, **settings}
    return lu.train(task, method, **settings)


@pytest.mark.ci_cases("*-mlp", "LayUp*-cnn")
@pytest.mark.parametrize("model", ["mlp", "cnn"])
@pytest.mark.parametrize("name", METHODS)
def test_trained_weights_match_the_cpu(device, no_tf32, note, name, model):
    task = lu.tasks.fashion_mnist(model)
    actual = train(task, METHODS[name], devices=[device])
    expected = train(task, METHODS[name], devices=["cpu"])
    distance = relative_distance(actual, expected)
    note(f"{name}, {model}: relative distance to the CPU's weights (at most {TOLERANCE:g})", f"{distance:.1e}")
    assert distance <= TOLERANCE
    assert actual.updates == expected.updates


def test_augmentation_matches_the_cpu(device):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(64, 3, 32, 32, generator=generator)
    y = torch.arange(64)
    actual, _ = flip_and_crop((x.to(device), y.to(device)), 1, 2)
    expected, _ = flip_and_crop((x, y), 1, 2)
    assert actual.device == torch.device(device)
    assert torch.equal(actual.cpu(), expected)


# -- several workers, several devices ----------------------------------------------------------------------------------
@pytest.mark.ci_cases("processes")
@engines
def test_two_workers_learn_on_one_gpu(device, note, engine):
    method = lu.LayUp(2, probability=1.0)
    result = train(
        lu.tasks.fashion_mnist("cnn"), method, devices=[device, device], engine=engine, samples=LEARNING_STEPS * 64
    )
    note(f"LayUp, 2 workers on one GPU, {engine}: samples/s", f"{result.samples_per_second:,.0f}")
    assert result.samples == LEARNING_STEPS * 64
    assert result.merges > 0
    assert result.score > MIN_ACCURACY


@pytest.mark.ci_cases("threads-LayUp*")
@two_gpus
@pytest.mark.parametrize("method", [lu.LayUp(2, probability=1.0), lu.SyncSGD(2)], ids=str)
@engines
def test_two_workers_learn_on_two_gpus(device, note, method, engine):
    task = lu.tasks.fashion_mnist("cnn")
    result = train(task, method, devices=TWO_GPUS, engine=engine, samples=LEARNING_STEPS * 64)
    note(f"{method} on two GPUs, {engine}: samples/s", f"{result.samples_per_second:,.0f}")
    assert result.samples == LEARNING_STEPS * 64
    assert result.score > MIN_ACCURACY


# -- formats -----------------------------------------------------------------------------------------------------------
@dataclass(frozen=True)
class MemoryTrackingSGD(lu.SGD):
    """Layer-wise SGD that records the requested, reserved and peak GPU bytes of each step."""

    stats: dict = field(default_factory=lambda: {"requested": [], "reserved": [], "peak": []})

    def programs(self, run):
        replica = run.replica()

        def worker():
            view = run.view(replica, run.write, "layer")
            for batch in run.batches(0):
                before = reset_peak()
                loss = view.forward(batch)
                view.backward(loss)
                self.stats["peak"].append(gpu.max_memory_allocated() - before)
                if hasattr(gpu, "memory_stats"):
                    self.stats["requested"].append(gpu.memory_stats()["requested_bytes.all.current"])
                    self.stats["reserved"].append(gpu.memory_reserved())

        return [lu.Program(0, worker)]


def reset_peak():
    """Reset the peak memory statistic and return the bytes currently allocated."""
    gpu.reset_peak_memory_stats()
    return gpu.memory_allocated()


def test_autocast_keeps_accuracy_and_float32_weights(device, note):
    task = lu.tasks.fashion_mnist("cnn")
    steps = 60 if IS_SIMULATED else 200  # bfloat16 convolutions are slow on a CPU
    plain = train(task, lu.SGD("layer"), devices=[device], samples=steps * 64)
    method = MemoryTrackingSGD()
    result = train(task, method, devices=[device], samples=steps * 64, autocast="bfloat16")
    note(f"CNN, {steps} steps: accuracy in float32, under autocast", f"{plain.score:.1%}, {result.score:.1%}")
    assert result.settings["weights"] == "stashed (autocast)"
    assert abs(result.score - plain.score) < 0.1
    assert next(result.model.parameters()).dtype == torch.float32


def test_bfloat16_weights_stay_live(device):
    task = lu.tasks.fashion_mnist("mlp")

    def loss(module, batch):
        return nn.functional.cross_entropy(module(batch[0].bfloat16()).float(), batch[1])

    def accuracy(module, batch):
        return (module(batch[0].bfloat16()).argmax(1) == batch[1]).float().mean()

    model = lu.tasks.fashion_mnist("mlp").model().bfloat16()
    method = MemoryTrackingSGD()
    task = lu.Task(model, task.train, task.test, loss, accuracy)
    result = train(task, method, devices=[device], samples=200 * 64, autocast="bfloat16")
    assert result.settings["weights"] == "live"
    assert result.score > MIN_ACCURACY


def test_channels_last_matches_contiguous_training(device, no_tf32, note):
    task = lu.tasks.fashion_mnist("cnn")
    actual = train(task, lu.SGD("layer"), devices=[device], channels_last=True)
    expected = train(task, lu.SGD("layer"), devices=[device], channels_last=False)
    distance = relative_distance(actual, expected)
    note(f"channels-last: relative distance to the contiguous weights (at most {TOLERANCE:g})", f"{distance:.1e}")
    assert distance <= TOLERANCE


# -- memory ------------------------------------------------------------------------------------------------------------
def make_wide_task(count=8, width=512 if IS_SIMULATED else 2048):
    """Create a task with random samples whose memory use is dominated by the weights."""
    layers = [layer for _ in range(count) for layer in (nn.Linear(width, width), nn.ReLU())]
    x = torch.randn(256, width)
    y = torch.randint(10, (256,))
    model = nn.Sequential(*layers, nn.Linear(width, 10))
    return lu.Task(model, (x, y), (x, y), lu.tasks.classification_loss)


@real_only
def test_memory_use_is_constant_after_warm_up(device, note):
    method = MemoryTrackingSGD()
    train(lu.tasks.fashion_mnist("cnn"), method, devices=[device], samples=200 * 64, trace=False)
    requested = method.stats["requested"][5:]
    reserved = method.stats["reserved"][100:]
    note("bytes requested after each of 195 steps: lowest, highest", f"{min(requested):,}, {max(requested):,}")
    assert len(set(requested)) == 1
    assert len(set(reserved)) == 1


def test_peak_memory_and_mfu_are_plausible(device, note):
    task = make_wide_task()
    options = {"samples": 40 * 64, "batch_size": 64, "evaluate_every": 10**6}
    before = reset_peak()
    result = train(task, lu.SGD(), devices=[device], **options)
    peak_bytes = gpu.max_memory_allocated() - before
    weights = sum(p.nbytes for p in task.model().parameters())
    assert 2 * weights < peak_bytes < 3 * weights  # the weights, and either the gradients or the evaluated copy

    usage = utilisation(result, task, Peak(1e15, "more than any GPU here"))
    note("MB allocated by SGD on a wide MLP; FLOP/s", f"{peak_bytes / 1e6:,.0f}; {usage.achieved:.3g}")
    assert 0 < usage.mfu < 1


def test_layerwise_updates_need_less_memory_than_a_plain_loop(device, note):
    task = make_wide_task()
    method = MemoryTrackingSGD()
    train(task, method, devices=[device], samples=10 * 64, trace=False)

    model = task.model().to(device)
    batch = task.train.on(torch.device(device)).batch(torch.arange(64))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    peaks = []
    for _ in range(10):
        optimizer.zero_grad()
        before = reset_peak()
        task.loss(model, batch).backward()
        optimizer.step()
        peaks.append(gpu.max_memory_allocated() - before)

    layerwise_peak = max(method.stats["peak"][5:])
    plain_peak = max(peaks[5:])
    gradients = sum(p.nbytes for p in model.parameters())
    note(
        "Peak extra MB during a step: layer-wise, plain loop, all gradients",
        ", ".join(f"{size / 1e6:,.0f}" for size in (layerwise_peak, plain_peak, gradients)),
    )
    assert plain_peak >= gradients
    assert layerwise_peak < 0.5 * plain_peak


@pytest.mark.filterwarnings("error:The model is on")
def test_model_on_a_gpu_does_not_train_on_the_cpu_unannounced():
    device = TWO_GPUS[0]
    data = (torch.randn(64, 2), torch.randint(2, (64,)))
    task = lu.Task(nn.Linear(2, 2).to(device), data, data, lu.tasks.classification_loss)
    with pytest.warns(UserWarning, match=f"The model is on {device}.*devices="):
        train(task, lu.SGD(), samples=64)
    for devices in (["cpu"], [device]):
        assert train(task, lu.SGD(), samples=64, devices=devices).settings["devices"] == devices
