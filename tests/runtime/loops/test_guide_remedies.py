"""The remedies of ``docs/from-ddp.md`` on three ranks with a straggler, each beside a control that omits it."""

import itertools
import re
import signal
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from guide_runs import read_guide
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import minilayup as lu
from tests.runtime.loops.test_guide import GUIDE, pace, read_interval_loop

RANKS = 3
STEPS = 30  # Of DDP, per epoch.
TEXT = GUIDE.read_text("utf-8")

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("straggler", [0, 2])]


def quote(start):
    """Return the inline code of the guide that begins with ``start``."""
    [code] = re.findall(rf"`({re.escape(start)}.*?)`", TEXT)
    return code


class Script:
    """One rank of a ported script. Its steps take six times as long on the straggler."""

    def __init__(self, straggler, model=None):
        if not dist.is_initialized():
            dist.init_process_group("gloo")
        self.durations = [6 if rank == straggler else 1 for rank in range(RANKS)]
        self.model = model or nn.Linear(1, 1)
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.01)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.99)
        self.sampler = DistributedSampler(range(RANKS * STEPS))
        self.loader = DataLoader(range(RANKS * STEPS), sampler=self.sampler)
        names = {}
        exec(read_guide()["shared_epoch"], names)
        self.enumerate_epoch = names["enumerate_epoch"]

    def open_context(self):
        return pace(self.durations, STEPS - 1)(self.model, self.optimizer, update="step", probability=1.0)

    def step(self, inputs=None):
        self.model(torch.randn(4, 1) if inputs is None else inputs).square().mean().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def get_names(self, **names):
        """Return the variables of the guide's loop that counts steps."""
        library = SimpleNamespace(layup=pace(self.durations))
        defaults = {"first_step": 0, "first_epoch": 0, "save_every": 1000, "save": lambda end: None}
        return vars(self) | {"lu": library, "itertools": itertools} | defaults | names


def log_mean(straggler):
    script, losses, total, count = Script(straggler), torch.linspace(0.9, 1.1, 2 * STEPS), 0, 0
    with script.open_context() as context:
        for index, loss in script.enumerate_epoch(losses, context, STEPS, accumulation=2):
            total += loss.item()
            count += 1
            if (index + 1) % 2 == 0:
                script.step()
    return total / count, total / len(losses)


def test_logged_mean_needs_the_own_count_of_the_rank(straggler):
    remedies, controls = zip(*lu.launch(log_mean, RANKS, straggler))
    assert remedies == pytest.approx(RANKS * [1], abs=0.101)
    assert controls[straggler] < 0.5
    assert max(controls) > 1.2


def count_decays(straggler, milestones):
    """Return the decays in each step of the second epoch, computed from the step number and counted at milestones."""
    script, counted, steps = Script(straggler), 0, []
    with script.open_context() as context:
        for index, _ in script.enumerate_epoch(script.loader, context, STEPS, script.scheduler):
            step = eval(quote("epoch * steps"), {"epoch": 1, "steps": STEPS, "index": index, "accumulation": 1})
            counted += step in milestones
            steps.append((script.scheduler.last_epoch, sum(step >= each for each in milestones), counted))
            script.step()
    return steps


def test_rate_follows_ddp_if_it_is_computed_from_the_step_number(straggler):
    milestones = range(STEPS + 1, 2 * STEPS, 2)
    ddp = list(itertools.accumulate(step in milestones for step in range(STEPS, 2 * STEPS)))
    ranks = lu.launch(count_decays, RANKS, straggler, milestones)
    assert all(computed == ddp[step] for steps in ranks for step, computed, _ in steps)
    assert any(counted != ddp[step] for steps in ranks for step, _, counted in steps)


def resume(straggler):
    """Return the samples before a checkpoint, and those after resuming at the rank's position or at the step number."""
    script, checkpoint = Script(straggler), STEPS - 5
    remedy = f"{quote('first_epoch, position')}\n{quote('batches = itertools')}"
    code = read_interval_loop().replace("\nends =", f"\n{remedy}\nends =")

    def train(first_step, max_steps, count):
        def train_step(batches, _):
            samples.append(next(batches).item())
            script.step()

        samples = []
        exec(code, script.get_names(train_step=train_step, first_step=first_step, max_steps=max_steps, count=count))
        return samples

    before = train(0, checkpoint, count=0)
    return before, *(train(checkpoint, 2 * checkpoint, count) for count in (len(before), checkpoint))


def test_resumed_rank_continues_its_samples_only_from_its_own_position(straggler):
    continues = []
    for rank, (before, remedy, control) in enumerate(lu.launch(resume, RANKS, straggler)):
        sampler, uninterrupted = DistributedSampler(range(RANKS * STEPS), RANKS, rank), []
        for epoch in range(2 * RANKS):
            sampler.set_epoch(epoch)
            uninterrupted += sampler
        assert before + remedy == uninterrupted[: len(before + remedy)]
        continues.append(before + control == uninterrupted[: len(before + control)])
    assert not continues[straggler]


def stop_on_signal(straggler, signaled_ranks, has_remedy, max_steps=200):
    """Send SIGTERM to some ranks at step 20, and return what each rank would save."""
    script = Script(straggler)

    def train_step(*_):
        script.step()
        if dist.get_rank() in signaled_ranks and names["context"].global_steps >= 20 * RANKS:
            signal.raise_signal(signal.SIGTERM)

    names = script.get_names(train_step=train_step, max_steps=max_steps, stop=False)
    signal.signal(signal.SIGTERM, lambda *_: names.update(stop=True))
    code = read_interval_loop()
    exec(re.sub(r"( +)train_step", rf"\1{quote('if stop')}\n\g<0>", code) if has_remedy else code, names)
    flag = torch.tensor(int(names["stop"]))
    dist.all_reduce(flag)
    weight = script.model.weight.item()
    return SimpleNamespace(flags=flag.item(), end=names["end"], scheduler=script.scheduler.last_epoch, weight=weight)


@pytest.mark.parametrize(
    ("signaled_ranks", "has_remedy", "is_prompt"),
    [((0, 1, 2), True, True), ((1,), True, False), ((0, 1, 2), False, False)],
    ids=["all ranks", "one rank", "control"],
)
def test_signal_ends_the_interval_with_a_consistent_checkpoint(straggler, signaled_ranks, has_remedy, is_prompt):
    ranks = lu.launch(stop_on_signal, RANKS, straggler, signaled_ranks, has_remedy)
    assert all(rank.flags and rank.weight == ranks[0].weight and rank.end == rank.scheduler for rank in ranks)
    assert (ranks[0].end < 100) == is_prompt


class Quantizer(nn.Module):
    """A codebook that takes its codes from the first batch, in the order of that batch."""

    def __init__(self):
        super().__init__()
        self.decoder = nn.Linear(8, 8)
        self.register_buffer("codes", torch.zeros(8, 8))

    def quantize(self, inputs):
        return self.codes[torch.cdist(inputs, self.codes).argmin(dim=1)]

    def forward(self, inputs):
        if not self.codes.any():
            self.codes.copy_(inputs)
        return self.decoder(self.quantize(inputs)) - inputs


def train_codebook(straggler, has_remedy):
    script = Script(straggler, Quantizer())
    inputs = torch.eye(8).roll(dist.get_rank(), dims=0)
    with script.open_context() as context:
        for _ in script.enumerate_epoch(script.loader, context, STEPS):
            script.step(inputs)
        if has_remedy:
            exec(quote("for buffer in"), {"quantizer": script.model, "dist": dist})
    return script.model.codes, (script.model.quantize(inputs) - inputs).square().sum(dim=1).mean().item()


def test_codebook_survives_the_exit_only_with_a_broadcast(straggler):
    for codes, error in lu.launch(train_codebook, RANKS, straggler, True):
        assert codes.equal(torch.eye(8))
        assert error == 0
    assert all(error == pytest.approx(2 / 3) for _, error in lu.launch(train_codebook, RANKS, straggler, False))


def train_with_accelerate(straggler, has_data_seed):
    """Train without a common seed. Return the rank's shard, the batches of each step, and its weight."""
    from accelerate import Accelerator, utils

    torch.seed()
    settings = quote("DataLoaderConfiguration")
    loading = eval(settings if has_data_seed else settings.replace(", data_seed=0", ""), vars(utils).copy())
    plugin = eval(quote("GradientAccumulationPlugin"), vars(utils) | {"accumulation": 2})
    options = eval(f"dict({quote('rng_types')})")
    accelerator = Accelerator(cpu=True, dataloader_config=loading, gradient_accumulation_plugin=plugin, **options)
    script = Script(straggler)
    loader = DataLoader(range(RANKS * (2 * STEPS + 1)), shuffle=True)  # The last step is incomplete.
    model, script.optimizer, loader = accelerator.prepare(script.model, script.optimizer, loader)
    script.model = accelerator.unwrap_model(model)

    loader.set_epoch(1)
    shard, steps = [batch.item() for batch in loader], [[]]
    loader.set_epoch(1)
    with script.open_context() as context:
        for index, _ in script.enumerate_epoch(loader, context, STEPS, accumulation=2):
            with accelerator.accumulate(script.model):
                script.step()
            steps[-1].append(index)
            if accelerator.sync_gradients:
                steps.append([])
    assert context.steps == len(steps) - 1
    return shard, steps[:-1], script.model.weight.item()


def test_settings_for_accelerate_divide_the_data_and_complete_every_step(straggler):
    launch = partial(lu.launch, train_with_accelerate, RANKS, straggler)
    shards, steps, weights = zip(*launch(True))
    assert sorted(itertools.chain(*shards)) == list(range(RANKS * (2 * STEPS + 1)))
    assert all(first % 2 == 0 and second == first + 1 for first, second in itertools.chain(*steps))
    assert len(steps[straggler]) < STEPS / 2
    assert len(set(weights)) == 1

    overlapping = [sample for shard, _, _ in launch(False) for sample in shard]
    assert len(set(overlapping)) < 0.9 * len(overlapping)
