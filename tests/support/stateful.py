"""Models whose forward pass changes state outside the weights, in every place where people keep it."""

import logging
import random
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from enum import Enum
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn

Hidden = namedtuple("Hidden", "h c")
Phase = Enum("Phase", "WARM_UP MAIN")


@dataclass(slots=True)
class Entry:
    step: int
    mean: torch.Tensor


class Stateful(nn.Module):
    """A layer that calls a function of itself and its input in training mode, and applies the result in both modes."""

    def __init__(self, function):
        super().__init__()
        self.function = function
        self.steps = 0
        self.shift = torch.zeros(6)
        self.is_ready = False
        self.phase = Phase.WARM_UP
        self.statistics = {"mean": torch.zeros(6), "table": torch.arange(6.0)}
        self.written = self.read = {}
        self.helper = SimpleNamespace(calls=0, history=[])
        self.latest = Entry(0, torch.zeros(6))
        self.log = []
        self.window = deque(maxlen=3)
        self.array = np.zeros(6, np.float32)
        self.hidden = Hidden(torch.zeros(6), torch.zeros(6))
        self.generator = torch.Generator().manual_seed(0)
        self.rngs = [random.Random(0), np.random.default_rng(0)]
        self.views = {"table": self.statistics["table"], "row": self.statistics["table"][:2]}
        # In every layer, this list would take most of the time of a test with all functions.
        self.classes = [torch.zeros(()) for _ in range(70 if function is table_of_tensors else 0)]
        self.teacher = [nn.PReLU().requires_grad_(False)]
        self.identity = nn.Identity()
        self.register_buffer("mean", torch.zeros(6))
        self.register_buffer("grown", torch.zeros(0, 6))
        self.register_buffer("late", None)

    def forward(self, x):
        if self.training:
            self.steps += 1
            self.shift = torch.as_tensor(self.function(self, x.detach().mean(0))) * x.new_ones(6)
        return self.identity(x) + self.shift.to(x.device).tanh() / 10


def attribute(self, mean):
    return 0.8 * self.shift.to(mean.device) + 0.2 * mean


def tensor_in_dict(self, mean):
    return self.statistics["mean"].data.lerp_(mean.cpu(), 0.2).sum()


def flag(self, mean):
    if not self.is_ready:
        self.is_ready, self.first, self.name = True, mean, f"step {self.steps}"
    return self.first.sum()


def late_change(self, mean):
    if self.steps > 5:
        self.phase = Phase.MAIN
        self.since = getattr(self, "since", 0) + 1
        self.identity.eval()
    return getattr(self, "since", 0) / 10


def helper_object(self, mean):
    self.helper.calls += 1
    self.latest.step = self.steps
    self.helper.history.append(float(mean[0]))
    return sum(self.helper.history) / self.helper.calls


def aliased_dict(self, mean):
    self.written["sum"] = self.read.get("sum", 0) + float(mean[0])
    return self.read["sum"] / 10


def log(self, mean):
    self.log += [mean[0] + index for index in range(20)]
    return self.log[len(self.log) // 2] / 100


def window(self, mean):
    self.window.append(mean)
    return self.window[0].sum()


def array(self, mean):
    self.array += mean.cpu().numpy()
    self.scalar = self.array.max()
    return float(self.scalar) / 10


def named_tuple(self, mean):
    self.hidden = Hidden(*(0.9 * state + mean.cpu() for state in self.hidden))
    return self.hidden.h.sum() / 10


def new_containers(self, mean):
    if not self.is_ready:
        self.is_ready = True
        self.groups, self.counts, self.seen = defaultdict(list), Counter(), set()
        self.recent = OrderedDict()
        self.key = (torch.float32, torch.device("cpu"), mean.shape, 1j, b"key", float("inf"))
    largest = int(mean.argmax())
    self.groups[largest, "mean"].append(mean)
    self.counts[largest] += 1
    self.seen.add(largest)
    self.recent[largest] = self.steps
    self.recent.move_to_end(largest)
    return (self.counts[largest] + len(self.groups[largest, "mean"]) + next(iter(self.recent))) / 20


def new_objects(self, mean):
    if not self.is_ready:
        self.is_ready, self.meter = True, SimpleNamespace(total=0.0)
    self.meter.total += float(mean[0])
    self.log.append(Entry(self.steps, mean))
    return self.meter.total / 10 + self.log[-min(2, len(self.log))].mean[0]


def aliased_tensor(self, mean):
    self.statistics["table"] += mean.cpu()
    return (self.views["table"].sum() + self.views["row"].sum()) / 100


def table_of_tensors(self, mean):
    for index in (0, 69):
        self.classes[index] += float(mean[0])
    return self.classes[69]


def teacher_in_a_list(self, mean):
    return self.teacher[0].weight.lerp_(mean[:1].cpu(), 0.1).sum()


def stamps(self, mean):
    self.log.append((datetime(2020, 1, self.steps, tzinfo=UTC), Path(f"step {self.steps}")))
    self.logger = logging.getLogger("stateful")
    return self.log[-min(2, len(self.log))][0].day / 10


def generators(self, mean):
    return torch.rand((), generator=self.generator) + sum(float(rng.random()) for rng in self.rngs)


def new_hook(self, mean):
    if not self.is_ready:
        self.is_ready = True
        self.identity.register_forward_hook(lambda module, inputs, output: 2 * output)
    return 0.0


def buffer_in_place(self, mean):
    return self.mean.lerp_(mean, 0.2).sum()


def assigned_buffer(self, mean):
    self.mean = 0.8 * self.mean + 0.2 * mean
    return self.mean.sum()


def assigned_buffer_data(self, mean):
    self.mean.data = 0.8 * self.mean + 0.2 * mean
    return self.mean.sum()


def growing_buffer(self, mean):
    self.grown = torch.cat([self.grown, mean[None]])
    return self.grown.mean()


def resized_buffer(self, mean):
    self.grown.resize_(self.steps, 6)[-1] = mean
    return self.grown.mean()


def new_buffers(self, mean):
    self.late = mean if self.late is None else self.late + mean
    self.register_buffer("cache", 2 * mean, persistent=False)
    return self.late.sum() / 10


FUNCTIONS = [
    attribute,
    tensor_in_dict,
    flag,
    late_change,
    helper_object,
    aliased_dict,
    log,
    window,
    array,
    named_tuple,
    new_containers,
    new_objects,
    aliased_tensor,
    table_of_tensors,
    teacher_in_a_list,
    stamps,
    generators,
    new_hook,
    buffer_in_place,
    assigned_buffer,
    assigned_buffer_data,
    growing_buffer,
    resized_buffer,
    new_buffers,
]


def create_model(*functions):
    """Return a model whose stateful layers come first, so that their state depends only on the batches."""
    return nn.Sequential(*map(Stateful, functions), nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


def describe(value):
    """Return the state of a model or another value in a form that ``==`` compares."""
    if isinstance(value, nn.Sequential):
        return [describe(layer) for layer in value if isinstance(layer, Stateful)]
    if isinstance(value, Stateful):
        own = {key: item for key, item in vars(value).items() if not key.startswith("_") and key != "function"}
        parts = value.state_dict(), dict(value.named_buffers()), len(value.identity._forward_hooks)
        return describe([dict(sorted(own.items())), *parts, value.identity.training, value.written is value.read])
    if isinstance(value, (torch.Tensor, np.ndarray, np.generic)):
        return type(value), value.dtype, value.tolist()
    if isinstance(value, dict):
        return type(value), [(key, describe(item)) for key, item in value.items()]
    if isinstance(value, (list, tuple, deque)):
        return type(value), list(map(describe, value))
    if isinstance(value, nn.Module):
        return describe(dict(value.named_parameters()))
    if isinstance(value, (SimpleNamespace, Entry)):
        return type(value), describe(asdict(value) if isinstance(value, Entry) else vars(value))
    if isinstance(value, torch.Generator):
        return value.get_state().tolist()
    if isinstance(value, random.Random):
        return value.getstate()
    return value.bit_generator.state if isinstance(value, np.random.Generator) else value


def replay(functions, inputs):
    """Return the state that plain PyTorch leaves after forward passes on the inputs."""
    model = create_model(*functions)
    for x in inputs:
        model(x)
    return describe(model)


class Quantizer(nn.Module):
    """A codebook that is initialized from the first batch, and that the mean of two workers would ruin."""

    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(6, momentum=1.0)
        self.linear = nn.Linear(6, 3)
        self.register_buffer("running_mean", torch.zeros(8, 6))  # The name does not make it a statistic.

    def forward(self, x):
        if self.training and not self.running_mean.any():
            self.running_mean.copy_(x)
        return self.linear(self.norm(x))
