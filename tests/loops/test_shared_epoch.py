"""``context.enumerate`` hands each of DDP's batches to one rank, and calls ``on_step`` as DDP would."""

import math
import os
import random
import re
import warnings
from collections import Counter, UserList
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from io import StringIO
from itertools import batched, cycle, islice, product
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from enumerate_epoch import enumerate_epoch
from ranks import TIMEOUT, outcome
from shared_epochs import make_parts, straggle, take_step
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, TensorDataset
from tqdm import tqdm

import minilayup as lu
from minilayup.loops import peer_group
from minilayup.runtime.network.counter import AHEAD
from minilayup.runtime.network.sockets import Frame, FrameType
from tests.loops.common import assert_same_weights, make_mlp
from tests.loops.test_layup import set_rank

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
    """A sampler that selects its shard in advance."""

    def __init__(self, data, size):
        super().__init__(data)
        self.indices = list(super().__iter__())[:size]

    def __iter__(self):
        return iter(self.indices)

    def __len__(self):
        return len(self.indices)


class Buckets(BatchSampler):
    """A sampler in which each bucket ends with a small batch, which the inherited length does not count."""

    def __iter__(self):
        order = list(self.sampler)
        for bucket in range(9):
            yield from batched(order[bucket::9], self.batch_size, strict=False)


class CountsSamples(BatchSampler):
    def __len__(self):
        return len(self.sampler)


class SplitDataset(UserList):
    def __init__(self):
        self.rank, self.world_size = dist.get_rank(), dist.get_world_size()
        self.data = [(self.rank, index) for index in range(BATCHES)]


class Repeating:
    def __init__(self, sampler):
        self.sampler = sampler

    def __iter__(self):
        return cycle(self.sampler)


class Endless(DataLoader):
    """A loader that ends the epochs of an endless sampler, as timm's MultiEpochsDataLoader does."""

    def __len__(self):
        return BATCHES

    def __iter__(self):
        return islice(super().__iter__(), BATCHES)


class Started:
    """A wrapper that has started its loader before it is iterated."""

    def __init__(self, loader):
        self.loader = loader
        self.batches = iter(loader)

    def __iter__(self):
        return self.batches


class Shorter:
    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return 20

    def __iter__(self):
        return islice(self.loader, 20)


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


@pytest.mark.ci_cases("3-2")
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
    rank, ranks, data = dist.get_rank(), dist.get_world_size(), get_dataset()
    unequal = range(len(data) + rank)
    iterables = {
        "list": lambda: [(rank, index) for index in range(BATCHES)],
        "unequal lists": lambda: [(rank, index) for index in range(BATCHES - 3 * rank)],
        "generator": lambda: ((rank, index) for index in range(BATCHES)),
        "own dataset": lambda: DataLoader(range(1000 * rank, 1000 * rank + BATCHES), None),
        "own sampler": lambda: DataLoader(data, None, sampler=DistributedSampler(data, 1, 0, seed=rank)),
        "same rank": lambda: DataLoader(data, None, sampler=DistributedSampler(data, ranks, 0)),
        "unequal datasets": lambda: DataLoader(unequal, None, sampler=DistributedSampler(unequal)),
        "dataset with a rank": lambda: DataLoader(SplitDataset(), None),
        "endless sampler": lambda: Endless(data, None, sampler=Repeating(DistributedSampler(data))),
        "started": lambda: Started(DataLoader(data, None, sampler=DistributedSampler(data))),
        "shorter": lambda: Shorter(DataLoader(data, None, sampler=DistributedSampler(data))),
    }
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        steps = run_epoch(range(BATCHES), straggler)
        assert not [item for item in caught if "own batches" in str(item.message)]
        reports = {name: run_epoch(make(), straggler) | {"own": list(make())} for name, make in iterables.items()}
    return steps, reports, [str(item.message) for item in caught if "own batches" in str(item.message)]


@pytest.mark.ci_cases("3-2")
@pytest.mark.slow
@RANKS
def test_rank_trains_on_its_own_batches_once_unless_they_are_a_shard_or_a_range(ranks, straggler):
    steps, launched, messages = zip(*lu.launch(run_other_iterables, ranks, straggler))
    for name in launched[0]:
        reports = [each[name] for each in launched]
        longest = max(len(report["own"]) for report in reports)
        for report in reports:
            assert report["seen"] == [(index, item, index) for index, item in enumerate(report["own"])], name
            assert report["calls"] == report["position"] == longest, name
    for texts in messages:
        assert texts
        assert all("range(steps)" in text for text in texts)

    assert Counter(index for report in steps for index, _, _ in report["seen"]) == dict.fromkeys(range(BATCHES), ranks)
    assert len(steps[straggler]["seen"]) < BATCHES / 2
    for report in steps:
        assert [item for _, item, _ in report["seen"]] == (ranks * [*range(BATCHES)])[: len(report["seen"])]
        assert report["calls"] == BATCHES


def run_unequal_shards(straggler):
    """Return epochs of samplers whose length is inexact, or differs between the ranks."""
    dist.init_process_group("gloo")
    data = get_dataset()
    samplers = {
        "buckets": Buckets(DistributedSampler(data), 4, False),
        "counts samples": CountsSamples(DistributedSampler(data), 4, False),
        "unequal": BatchSampler(Preselected(data, size=43 + 18 * dist.get_rank()), 2, False),
    }
    reports = {}
    for (name, sampler), size in product(samplers.items(), (1, 4)):
        loader = DataLoader(data, batch_sampler=sampler, collate_fn=tuple)
        report = run_epoch(loader, straggler, steps_last=False, accumulation=size)
        reports[name, size] = report | {"ddp": list(enumerate(loader))}
        if name != "unequal":
            with pytest.raises(lu.ArgumentError, match=r"need an exact len\(loader\)"):
                run_epoch(loader, None, stop=4)
    return reports


@pytest.mark.slow
@RANKS
def test_listed_batches_count_instead_of_the_length(ranks, straggler):
    launched = lu.launch(run_unequal_shards, ranks, straggler)
    for name, size in launched[0]:
        reports = [each[name, size] for each in launched]
        longest = max(len(report["ddp"]) for report in reports)
        assert count_batches(reports) == Counter(pair for report in reports for pair in report["ddp"]), name
        assert {(report["calls"], report["position"]) for report in reports} == {(longest // size, longest)}, name


def run_breaks(straggler):
    """Return the calls of on_step and the positions after two epochs in one context, and after an incomplete step."""
    model, optimizer = make_parts()
    dist.init_process_group("gloo")
    loader = LOADERS["plain"](get_dataset(), DistributedSampler(get_dataset()))
    positions, steps = [], []
    with lu.layup(model, optimizer) as context:
        for epoch in range(2):
            for index, _ in context.enumerate(loader, on_step=lambda: positions.append(context.position)):
                steps.append((epoch, len(positions) - index))
                take_step(model, optimizer)
                if epoch == 0 and context.steps == (1 if context.rank == straggler else 9):
                    break
    leave = lambda index: index == 3 and dist.get_rank() == straggler  # noqa: E731
    last = run_epoch(range(10), None, steps_last=False, leave=leave, accumulation=4)
    return positions, {lag for epoch, lag in steps if epoch == 1}, last["calls"], last["position"]


@pytest.mark.slow
@RANKS
def test_ranks_agree_on_each_epoch_after_a_break(ranks, straggler):
    first, *others = lu.launch(run_breaks, ranks, straggler)
    assert others == [first] * (ranks - 1)
    positions, [lag], calls, position = first
    assert positions == [*range(1, lag + 1), *range(1, BATCHES + 1)]
    assert (calls, position) == (2, 10)


def run_parts(straggler):
    """Return DDP's batches, an epoch in two exact parts, one that a break interrupts, and one with a progress bar."""
    dist.init_process_group("gloo")
    loader = LOADERS["plain"](get_dataset(), DistributedSampler(get_dataset()))
    exact = [run_epoch(loader, straggler, stop=17), run_epoch(loader, straggler, start=17, stop=1000)]
    first = run_epoch(loader, straggler, leave=lambda index: index >= 17)
    broken = [first, run_epoch(loader, straggler, start=first["position"], stop=BATCHES)]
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


def call_unequally(make_options):
    model, optimizer = make_parts()
    with pytest.raises(lu.ArgumentError) as caught, lu.layup(model, optimizer) as context:
        for options in make_options(context.rank):
            list(context.enumerate(range(4), **options))
    return str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make_options", "message"),
    [
        (lambda rank: [{}] * (1 + rank), "equally often"),
        (lambda rank: [{"start": rank, "stop": 4}], "differ in start= (0, 1)"),
    ],
)
def test_ranks_that_call_differently_get_an_error_instead_of_hanging(make_options, message):
    assert [message in error for error in lu.launch(call_unequally, 2, make_options)] == [True, True]


def stall(has_collective):
    """Let rank 1 enter a collective that rank 0 joins only once it has reported the wait."""
    dist.init_process_group("gloo")
    model, optimizer = make_parts()
    messages = []

    def report(message):
        messages.append(message)
        dist.barrier()

    peer_group.warn = report
    peer_group.STALL_SECONDS = 0.05 if has_collective and dist.get_rank() == 0 else TIMEOUT
    with lu.layup(model, optimizer) as context:
        take_step(model, optimizer)
        if context.rank == 1 and has_collective:
            dist.barrier()
    return messages


@pytest.mark.slow
def test_rank_that_waits_for_a_stalled_one_names_the_usual_cause_once():
    [message], [] = lu.launch(stall, 2, True)
    assert re.search("waiting to exit.*rank 1 has made no step.*collective inside the loop", message)
    assert lu.launch(stall, 2, False) == [[], []]


def test_wait_for_a_rank_that_keeps_stepping_is_not_reported(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(peer_group, "time", clock)

    def wait(predicate, seconds):
        if clock.now < 500:
            clock.now += seconds - 1
            group._on_progress(1, Frame(FrameType.PROGRESS, 0))
            clock.now += 1
        else:
            clock.now += seconds

    set_rank(monkeypatch, 0, 2, 1)
    group = peer_group.PeerGroup("average", 1.0, 0)
    group.mesh = Mock(live_peers=[1], wait=wait, decide=lambda report, combine, _: combine({0: report}))
    with pytest.warns(UserWarning, match="no step for 60 seconds"):
        group.gather("exit", None)
    assert 500 + 59 <= clock.now <= 500 + 2 * 60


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
        (iter(range(8)), {"start": 2, "stop": 8}, "can restart"),
        (DataLoader(range(8), shuffle=True), {"start": 2, "stop": 8}, "RandomSampler now draws another order"),
        (range(8), {"on_step": 3}, "not a function"),
        (range(8), {"accumulation": 0}, "accumulation"),
        (range(8), {"start": 9, "stop": 9}, "start=9 does not begin"),
        (range(8), {"start": 3, "stop": 8, "accumulation": 2}, "start=3 does not begin"),
        (range(8), {"stop": -1}, "stop"),
    ],
)
def test_bad_arguments_are_rejected_by_the_call(loader, options, message):
    with lu.layup(*make_parts()) as context, pytest.raises(lu.ArgumentError, match=message):
        context.enumerate(loader, **options)


def test_context_must_be_open():
    with lu.layup(*make_parts()) as context:
        assert list(context.enumerate([])) == list(context.enumerate(range(4), start=4, stop=4)) == []
        assert len(context.enumerate(range(9), start=2, stop=9)) == 7
    with pytest.raises(lu.ArgumentError, match="open context"):
        context.enumerate(range(4))
