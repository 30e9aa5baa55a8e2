"""``context.enumerate`` hands each of DDP's batches to one rank, and calls ``on_step`` as DDP would."""

import math
import os
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from io import StringIO

import pytest
import torch
import torch.distributed as dist
from enumerate_epoch import enumerate_epoch
from ranks import outcome
from shared_epochs import make_parts, straggle, take_step
from torch import nn
from torch.multiprocessing import ProcessRaisedException
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, TensorDataset
from tqdm import tqdm

import minilayup as lu
from minilayup.runtime.network.counter import AHEAD
from tests.loops.common import assert_same_weights, make_mlp
from tests.loops.test_step_gossip import enter_ranks, make_zeros

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore:Gossip skipped")

BATCHES = 42  # Per rank, with DDP. The last one is smaller.
RANKS = pytest.mark.parametrize(("ranks", "straggler"), [(2, 0), (3, 2)])


class Prefetching(DataLoader):
    """A loader that loads in a thread."""

    def __iter__(self):
        batches = super().__iter__()
        with ThreadPoolExecutor(1) as pool:
            pending = pool.submit(next, batches, None)
            while (batch := pending.result()) is not None:
                pending = pool.submit(next, batches, None)
                yield batch


class Preselected(DistributedSampler):
    """A sampler whose shard does not follow its attribute ``rank``."""

    def __init__(self, *args):
        super().__init__(*args)
        self.indices = list(super().__iter__())

    def __iter__(self):
        return iter(self.indices)


class Reshuffling(DataLoader):
    """A loader that sets its sampler's epoch itself."""

    epoch = 0

    def __iter__(self):
        self.batch_sampler.sampler.set_epoch(self.epoch)
        yield from super().__iter__()
        self.epoch += 1


class ShuffledBatches(BatchSampler):
    def __iter__(self):
        batches = list(super().__iter__())
        return iter(random.sample(batches, len(batches)))


def get_dataset():
    return range(dist.get_world_size() * (2 * BATCHES - 1))


LOADERS = {
    "plain": lambda data, sampler: DataLoader(data, 2, sampler=sampler, collate_fn=tuple),
    "workers": lambda data, sampler: DataLoader(data, 2, sampler=sampler, collate_fn=tuple, num_workers=1),
    "persistent": lambda data, sampler: DataLoader(
        data, 2, sampler=sampler, collate_fn=tuple, num_workers=1, persistent_workers=True
    ),
    "drop_last": lambda data, sampler: DataLoader(data, 2, sampler=sampler, collate_fn=tuple, drop_last=True),
    "batch_sampler": lambda data, sampler: DataLoader(
        data, batch_sampler=BatchSampler(sampler, 2, False), collate_fn=tuple
    ),
    "unbatched": lambda data, sampler: DataLoader(data, None, sampler=sampler),
    "subclass": lambda data, sampler: Prefetching(data, 2, sampler=sampler, collate_fn=tuple),
}


def run_epoch(loader, straggler, steps_last=True, leave=lambda index: False, accumulation=1, **options):
    """Return each batch with its index and the calls of ``on_step`` before it, all calls, and the final position."""
    model, optimizer = make_parts()
    seen, calls = [], []
    with lu.layup(model, optimizer) as context:
        batches = context.enumerate(loader, on_step=lambda: calls.append(1), accumulation=accumulation, **options)
        for index, batch in batches:
            seen.append((index, batch, len(calls)))
            if (index + 1) % accumulation == 0 or (steps_last and index + 1 == len(loader)):
                straggle(context, straggler)
                take_step(model, optimizer)
            if leave(index):
                break
    return {"seen": seen, "calls": len(calls), "position": context.position}


def run_loaders(straggler):
    dist.init_process_group("gloo")
    reports = {}
    for name, make_loader in LOADERS.items():
        sampler = DistributedSampler(get_dataset())
        loader = make_loader(get_dataset(), sampler)
        for epoch, (accumulation, steps_last) in enumerate([(1, True), (4, True), (4, False)]):
            sampler.set_epoch(epoch)
            report = run_epoch(loader, straggler, steps_last, accumulation=accumulation)
            steps = (math.ceil if steps_last else math.floor)(len(loader) / accumulation)
            reports[name, epoch] = report | {"ddp": list(enumerate(loader)), "steps": steps, "size": accumulation}
    return reports


def count_batches(reports):
    return Counter((index, batch) for report in reports for index, batch, _ in report["seen"])


@pytest.mark.slow
@pytest.mark.sampled
@RANKS
def test_ranks_together_get_each_batch_of_ddp_once(ranks, straggler):
    launched = lu.launch(run_loaders, ranks, straggler)
    for key in launched[0]:
        reports = [each[key] for each in launched]
        assert count_batches(reports) == Counter(pair for report in reports for pair in report["ddp"]), key
        for report in reports:
            size = report["size"]
            indices = [index for index, _, _ in report["seen"]]
            assert all(calls == index // size for index, _, calls in report["seen"]), key
            assert all(index % size == 0 or previous == index - 1 for previous, index in zip([-1, *indices], indices))
            assert (report["calls"], report["position"]) == (report["steps"], len(report["ddp"])), key
        if reports[0]["size"] == 1:
            assert len(reports[straggler]["seen"]) < 0.7 * len(reports[straggler]["ddp"]), key


def run_unusual_loaders(straggler):
    """Return two epochs of each loader with what DDP would get, and an epoch whose last step rank 0 skips."""
    dist.init_process_group("gloo")
    data = get_dataset()
    reports = {}
    for name, make_loader in {
        "reshuffling": lambda: Reshuffling(data, 2, sampler=DistributedSampler(data), collate_fn=tuple),
        "shuffled": lambda: DataLoader(
            data, batch_sampler=ShuffledBatches(DistributedSampler(data), 2, False), collate_fn=tuple
        ),
    }.items():
        loader, reference = make_loader(), make_loader()
        for epoch in range(2):
            reports[name, epoch] = [batch for _, batch, _ in run_epoch(loader, straggler)["seen"]], list(reference)
    return reports, run_epoch(range(BATCHES), straggler, steps_last=dist.get_rank() > 0, accumulation=4)["calls"]


@pytest.mark.slow
@RANKS
def test_loaders_that_shuffle_by_themselves_and_a_skipped_last_step(ranks, straggler):
    launched, calls = zip(*lu.launch(run_unusual_loaders, ranks, straggler))
    for key in launched[0]:
        ported, ddp = (sorted(batch for report in launched for batch in report[key][side]) for side in (0, 1))
        assert ported == ddp, key
    assert set(calls) == {math.ceil(BATCHES / 4)}


def run_other_iterables(straggler):
    dist.init_process_group("gloo")
    rank, data = dist.get_rank(), get_dataset()
    iterables = {
        "range": range(BATCHES),
        "list": [(rank, index) for index in range(BATCHES)],
        "own dataset": DataLoader(range(1000 * rank, 1000 * rank + BATCHES), None),
        "own sampler": DataLoader(data, None, sampler=DistributedSampler(data, 1, 0, seed=rank)),
        "preselected": DataLoader(data, None, sampler=Preselected(data)),
    }
    return {name: run_epoch(items, straggler) | {"own": list(items)} for name, items in iterables.items()}


@pytest.mark.slow
@RANKS
def test_other_iterables_give_as_many_items_as_ddp_each_from_its_own(ranks, straggler):
    launched = lu.launch(run_other_iterables, ranks, straggler)
    for name in launched[0]:
        reports = [each[name] for each in launched]
        length = len(reports[0]["own"])
        indices = Counter(index for report in reports for index, _, _ in report["seen"])
        assert indices == dict.fromkeys(range(length), ranks), name
        assert len(reports[straggler]["seen"]) < length / 2, name
        for report in reports:
            assert [item for _, item, _ in report["seen"]] == (ranks * report["own"])[: len(report["seen"])], name
            assert report["calls"] == length, name


def run_parts(straggler):
    """Return DDP's batches, an epoch in two exact parts, one that a break interrupts, and one with a progress bar."""
    dist.init_process_group("gloo")
    loader = LOADERS["plain"](get_dataset(), DistributedSampler(get_dataset()))
    exact = [run_epoch(loader, straggler, stop=17), run_epoch(loader, straggler, start=17, stop=1000)]
    first = run_epoch(loader, straggler, leave=lambda index: index >= 17)
    broken = [first, run_epoch(loader, straggler, start=first["position"])]
    bar = tqdm(loader, file=StringIO())
    with_bar = [run_epoch(bar, straggler)]
    return {"ddp": list(enumerate(loader)), "exact": exact, "broken": broken, "bar": with_bar, "shown": bar.n}


@pytest.mark.slow
@RANKS
def test_epoch_resumes_from_its_position(ranks, straggler):
    launched = lu.launch(run_parts, ranks, straggler)
    ddp = Counter(pair for report in launched for pair in report["ddp"])
    for name in ("exact", "broken", "bar"):
        trained = count_batches([part for report in launched for part in report[name]])
        in_flight = ranks * (1 + AHEAD) if name == "broken" else 0
        assert (ddp - trained).total() <= in_flight
        assert not trained - ddp
        [position] = {report[name][0]["position"] for report in launched}
        assert {report[name][0]["calls"] for report in launched} == {position}
        assert {sum(part["calls"] for part in report[name]) for report in launched} == {BATCHES}
    assert launched[0]["exact"][0]["position"] == 17
    assert {report["shown"] for report in launched} == {BATCHES}


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "victim", "accumulation"), [(2, 0, 1), (3, 0, 1), (3, 1, 1), (3, 0, 4)])
def test_other_ranks_finish_the_epoch_of_a_lost_one(ranks, victim, accumulation):
    reports = outcome(ranks, str(victim), str(accumulation), script="shared_epochs")
    assert [report["code"] for report in reports] == [-9 * (rank == victim) for rank in range(ranks)], reports
    trained = Counter(sample for report in reports for sample in report["samples"])
    epoch = Counter(range(ranks * 101))
    assert (epoch - trained).total() <= AHEAD * accumulation
    assert (trained - epoch).total() <= ranks * (1 + AHEAD) * accumulation
    survivors = reports[:victim] + reports[victim + 1 :]
    assert {report["calls"] for report in survivors} == {math.ceil(101 / accumulation)}
    assert len({report["weight"] for report in survivors}) == 1


def run_extra_steps(straggler):
    """Count the batches of a loop with two steps per batch, with the method and with the earlier guide's generator."""
    model, optimizer = make_parts()
    counts = []
    for is_old, steps_per_batch in ((False, 2), (True, 2), (True, 1)):
        counts.append(0)
        with lu.layup(model, optimizer, update="step", probability=1.0, seed=0) as context:
            loader = range(BATCHES)
            for _ in enumerate_epoch(loader, context, BATCHES) if is_old else context.enumerate(loader):
                counts[-1] += 1
                straggle(context, straggler)
                for _ in range(steps_per_batch):
                    take_step(model, optimizer)
    return counts


@pytest.mark.slow
@RANKS
def test_batches_count_instead_of_steps_and_the_copied_generator_keeps_working(ranks, straggler):
    new, control, old = map(sum, zip(*lu.launch(run_extra_steps, ranks, straggler)))
    assert new == ranks * BATCHES
    assert control < 0.8 * ranks * BATCHES
    assert ranks * (BATCHES - 1) <= old < 1.5 * ranks * BATCHES


def find_collective_errors():
    dist.init_process_group("gloo")
    wrapped = nn.Linear(1, 1)
    messages = []
    for model, forward in ((wrapped, nn.parallel.DistributedDataParallel(wrapped)), (nn.SyncBatchNorm(1), None)):
        with lu.layup(model, torch.optim.SGD(model.parameters())) as context:
            with pytest.raises(lu.ArgumentError, match="collective in every step") as caught:
                [forward(torch.ones(1)) for _ in context.enumerate(range(3))]
        messages.append(str(caught.value).split()[0])
    return messages


@pytest.mark.slow
def test_model_that_would_hang_is_rejected():
    assert lu.launch(find_collective_errors, 2) == 2 * [["DistributedDataParallel", "SyncBatchNorm"]]


class Logged:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        return iter(self.loader)

    def __len__(self):
        return len(self.loader)


@pytest.mark.parametrize("ranks", [1, 2])
def test_wrapper_that_would_lose_a_stragglers_batches_is_rejected(ranks, monkeypatch):
    with enter_ranks(monkeypatch, make_zeros(ranks)) as contexts:
        shared = DataLoader(range(8), sampler=DistributedSampler(range(8), ranks, 0))
        for wrapper in (Logged(shared), Logged(Logged(shared)), Logged(tqdm(shared, disable=True))):
            with pytest.raises(lu.ArgumentError, match="Logged hides") if ranks > 1 else nullcontext():
                contexts[0].enumerate(wrapper)
        for context in contexts:
            assert len(context.enumerate(Logged(DataLoader(range(8))))) == 8


class OnePass:
    def __init__(self):
        self.items = iter(range(BATCHES))

    def __iter__(self):
        return self.items

    def __len__(self):
        return BATCHES


@pytest.mark.slow
def test_iterable_that_cannot_restart_does_not_lose_steps_silently():
    with pytest.raises(ProcessRaisedException, match="iterating that again gave none"):
        lu.launch(run_one_pass, 2)


def run_one_pass():
    run_epoch(OnePass(), straggler=1)


# One process


@pytest.fixture(autouse=True)
def no_launcher(monkeypatch):
    for name in os.environ.keys() & {"RANK", "WORLD_SIZE"}:
        monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("accumulation", "steps_last", "limit"), [(1, True, 99), (4, True, 99), (4, False, 99), (1, True, 5), (2, True, 5)]
)
@pytest.mark.parametrize("is_distributed", [True, False])
def test_one_rank_equals_a_plain_loop(is_distributed, accumulation, steps_last, limit):
    def run(is_ported):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Dropout(), make_mlp())
        data = TensorDataset(torch.randn(40, 12))
        order = {"sampler": DistributedSampler(data, 1, 0)} if is_distributed else {"shuffle": True}
        loader = DataLoader(data, 4, generator=torch.Generator().manual_seed(0), **order)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        for _ in range(3):
            with lu.layup(model, optimizer) if is_ported else nullcontext() as context:
                options = {"on_step": scheduler.step, "accumulation": accumulation}
                for index, (x,) in context.enumerate(loader, **options) if is_ported else enumerate(loader):
                    model(x).square().mean().backward()
                    if (index + 1) % accumulation == 0 or (steps_last and index + 1 == len(loader)):
                        optimizer.step()
                        optimizer.zero_grad()
                        if not is_ported:
                            scheduler.step()
                    if index == limit:
                        break
        return model

    assert_same_weights(run(is_ported=True), run(is_ported=False))


@pytest.mark.parametrize(
    ("loader", "options", "message"),
    [
        (iter([]), {}, "has no length"),
        (range(8), {"on_step": 3}, "not a function"),
        (range(8), {"accumulation": 0}, "accumulation"),
        (range(8), {"start": 9}, "start=9"),
        (range(8), {"start": 3, "accumulation": 2}, "start=3"),
        (range(8), {"stop": -1}, "stop"),
    ],
)
def test_bad_arguments_are_rejected_by_the_call(loader, options, message):
    with lu.layup(*make_parts()) as context, pytest.raises(lu.ArgumentError, match=message):
        context.enumerate(loader, **options)


def test_context_must_be_open():
    with lu.layup(*make_parts()) as context:
        assert list(context.enumerate([])) == list(context.enumerate(range(4), start=4)) == []
        assert len(context.enumerate(range(9), start=2)) == 7
    with pytest.raises(lu.ArgumentError, match="open context"):
        context.enumerate(range(4))
