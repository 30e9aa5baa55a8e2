"""With any sampler, wrapper and number of contexts, ``context.enumerate`` has the batches of a plain loop."""

import copy
import multiprocessing
import os
import random
import subprocess
import sys
import threading
import warnings
import weakref
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from itertools import islice
from typing import NamedTuple

import pytest
import torch
from shared_epochs import make_parts, straggle, take_step
from torch import nn
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
)

import minilayup as lu
from minilayup.loops.paused_epoch import MAX_ITERATORS
from tests.loops.common import assert_same_weights

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore:Gossip skipped")

RANKS = pytest.mark.parametrize(("ranks", "straggler"), [(2, 1), (3, 0)])


def get_shard():
    """Return the number of ranks, and this process's rank."""
    return int(os.environ.get("WORLD_SIZE", 1)), int(os.environ.get("RANK", 0))


# Samplers


class Repeated:
    """Repeated augmentation as in timm, in a class of its own that yields tensors."""

    def __init__(self, data):
        self.size, self.epoch = len(data), 0
        self.world_size, self.rank = get_shard()

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        order = torch.randperm(self.size, generator=torch.Generator().manual_seed(self.epoch)).repeat_interleave(3)
        return iter(order[self.rank :: self.world_size][: len(self)])

    def __len__(self):
        return self.size // self.world_size


class Indices(Dataset):
    def __init__(self, sampler):
        self.sampler = sampler

    def __len__(self):
        return len(self.sampler)


class Split(DistributedSampler):
    """The shard of another sampler's order, as in Lightning."""

    def __init__(self, sampler):
        super().__init__(Indices(sampler), *get_shard(), shuffle=False)

    def __iter__(self):
        order = list(self.dataset.sampler)
        return (order[position] for position in super().__iter__())


class InPlace(DistributedSampler):
    """A sampler that shuffles its own list again in each pass."""

    def __init__(self, data):
        super().__init__(data, *get_shard())
        self.order, self.rng = list(range(len(data))), random.Random(0)

    def __iter__(self):
        self.rng.shuffle(self.order)
        return iter(self.order[self.rank :: self.num_replicas][: len(self)])

    def __len__(self):
        return len(self.order) // self.num_replicas


class Shuffled(BatchSampler):
    def __iter__(self):
        batches = list(super().__iter__())
        random.shuffle(batches)
        return iter(batches)


class Stream(IterableDataset):
    def __init__(self, data):
        self.data = data

    def __iter__(self):
        return iter(random.sample(self.data, len(self.data)))

    def __len__(self):
        return len(self.data)


def collate(samples):
    return tuple(map(int, samples))


def load(data, sampler, **options):
    return DataLoader(data, 2, sampler=sampler, collate_fn=collate, **options)


def load_shard(data, **options):
    return load(data, DistributedSampler(data, *get_shard()), **options)


def split(data):
    ranks, rank = get_shard()
    return data[rank::ranks][: len(data) // ranks]


SHARED = {
    "distributed": load_shard,
    "drop_last": lambda data: load_shard(data, drop_last=True),
    "repeated": lambda data: load(data, Repeated(data)),
    "split": lambda data: load(data, Split(SubsetRandomSampler(data))),
    "in place": lambda data: load(data, InPlace(data)),
    "shuffled": lambda data: DataLoader(
        data, batch_sampler=Shuffled(DistributedSampler(data, *get_shard()), 2, False), collate_fn=collate
    ),
}
OWN = {
    "shuffle=True": lambda data: load(split(data), RandomSampler(split(data))),
    "stream": lambda data: load(Stream(split(data)), None),
    "list": lambda data: [(sample,) for sample in split(data)],
}
UNSEEDED = ("split", "shuffle=True")


# Wrappers


class Ahead:
    """A wrapper that holds two batches back."""

    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        waiting = deque()
        for batch in self.loader:
            waiting.append(batch)
            if len(waiting) > 2:
                yield waiting.popleft()
        yield from waiting


class Threaded(Ahead):
    """A wrapper that starts and iterates its loader in a thread, which it joins when its iterator is freed."""

    def __iter__(self):
        with ThreadPoolExecutor(1) as pool:
            batches = pool.submit(iter, self.loader).result()
            pending = deque(pool.submit(next, batches, None) for _ in range(2))
            while (batch := pending.popleft().result()) is not None:
                pending.append(pool.submit(next, batches, None))
                yield batch


def log_every(loader):
    yield from loader


WRAPPERS = {
    "none": lambda loader: loader,
    "ahead": Ahead,
    "threaded": Threaded,
    "generator": log_every,
    "nested": lambda loader: log_every(Threaded(Ahead(loader))),
}


# The property


class Case(NamedTuple):
    loader: str
    wrapper: str
    samples: int
    accumulation: int
    interval: int  # Batches per context.
    first_step: int  # Counted in steps of `accumulation` batches.


def draw_case(seed):
    rng = random.Random(seed)
    loader = [*SHARED, *OWN][seed % (len(SHARED) + len(OWN))]
    samples = get_shard()[0] * rng.randint(40, 60) + rng.randint(0, 2)
    first_step = 0 if loader in UNSEEDED else rng.choice([0, 0, 1, 3])
    # A generator without a DataLoader does not accept start=.
    wrapper = rng.choice([name for name in WRAPPERS if loader != "list" or name not in ("generator", "nested")])
    return Case(loader, wrapper, samples, rng.randint(1, 4), rng.choice([7, 13, 99]), first_step)


def begin_epoch(loader, epoch):
    torch.manual_seed(epoch)
    random.seed(epoch)
    if isinstance(loader, DataLoader) and hasattr(loader.batch_sampler.sampler, "set_epoch"):
        loader.batch_sampler.sampler.set_epoch(epoch)


def run_case(case, straggler, is_ported):
    """Train until the end of the second epoch. Return each batch with its epoch, index and rate, and the last rate."""
    loader, wrap = (SHARED | OWN)[case.loader](list(range(case.samples))), WRAPPERS[case.wrapper]
    model, optimizer = make_parts()
    group = optimizer.param_groups[0]
    seen = []

    def on_step():
        assert threading.current_thread() is threading.main_thread()
        group["lr"] *= 0.99

    def train(epoch, index, batch):
        seen.append((epoch, index, batch, group["lr"]))
        model(torch.ones(1)).backward()
        if is_step := (index + 1) % case.accumulation == 0 or index + 1 == len(loader):
            optimizer.step()
            optimizer.zero_grad()
        return is_step

    for epoch in range(2):
        begin_epoch(loader, epoch)
        start = 0 if epoch else case.first_step * case.accumulation
        if not is_ported:
            for index, batch in islice(enumerate(wrap(loader)), start, None):
                if train(epoch, index, batch):
                    on_step()
        while is_ported and start < len(loader):
            options = {"accumulation": case.accumulation, "start": start, "stop": start + case.interval}
            with lu.layup(model, optimizer) as context:
                for index, batch in context.enumerate(wrap(loader), on_step=on_step, **options):
                    straggle(context, straggler)
                    train(epoch, index, batch)
            start = context.position
    return seen, group["lr"]


def run_cases(seeds, straggler):
    warnings.filterwarnings("ignore", "Gossip skipped|Each rank trains on its own")
    cases = map(draw_case, seeds)
    return [(case, run_case(case, straggler, True), run_case(case, straggler, False)) for case in cases]


@pytest.mark.parametrize("seed", range(18))
def test_one_process_has_the_batches_and_rates_of_a_plain_loop(seed):
    [(_, ported, plain)] = run_cases([seed], None)
    assert ported == plain


@pytest.mark.ci_cases("9-3-0")
@pytest.mark.slow
@RANKS
@pytest.mark.parametrize("cases", [9, pytest.param(90, marks=pytest.mark.exhaustive)])
def test_ranks_have_the_batches_indices_and_rates_of_plain_loops(ranks, straggler, cases):
    seeds = range(100 * ranks, 100 * ranks + cases)
    for reports in zip(*lu.launch(run_cases, ranks, seeds, straggler)):
        [case, *_], ported, plain = zip(*reports)
        assert [rate for _, rate in ported] == [rate for _, rate in plain], case
        if case.loader in OWN:
            assert ported == plain, case
        else:
            assert sorted(item for seen, _ in ported for item in seen) == sorted(
                item for seen, _ in plain for item in seen
            ), case
            if case.interval == 99 and case.accumulation <= 2:  # Otherwise the straggler's first claims are its share.
                assert len(ported[straggler][0]) < len(plain[straggler][0]), case


# Loaders that change their batches or their position


class Dropping(Ahead):
    def __iter__(self):
        return islice(self.loader, 1, None)


class Adding(Ahead):
    def __iter__(self):
        for number, batch in enumerate(super().__iter__()):
            yield from [batch] * (2 if number == 0 else 1)


class Counting(Ahead):
    def __iter__(self):
        batches = iter(self.loader)
        for _ in range(len(self)):
            yield next(batches)


class Resumable(DataLoader):
    """A loader that restores its position as torchdata's StatefulDataLoader does."""

    skip = 0

    def state_dict(self):
        return self._iterator._num_yielded

    def load_state_dict(self, state):
        self.skip = state

    def __iter__(self):
        self._iterator = self._get_iterator()
        deque(islice(self._iterator, self.skip), maxlen=0)
        self.skip = 0
        return self._iterator


class ResumableSampler(DistributedSampler):
    def __iter__(self):
        return islice(super().__iter__(), self.skip, None)

    def load_state_dict(self, state):
        self.skip = state


def collect(loader, straggler=None, until=None, **options):
    """Train in one context, and return the batches with their indices. Leave before training on ``until``."""
    model, optimizer = make_parts()
    seen = []
    with lu.layup(model, optimizer) as context:
        for index, batch in context.enumerate(loader, **options):
            if index == until:
                break
            seen.append((index, batch))
            straggle(context, straggler)
            take_step(model, optimizer)
    return seen


def run_changed_count(wrap):
    warnings.filterwarnings("ignore", "Gossip skipped")
    with pytest.raises(lu.ArgumentError, match="items than its sampler had batches"):
        collect(wrap(load_shard(range(120))), stop=6)  # No rank can get len(loader) batches, which would be right.


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [Dropping, Adding, Counting])
def test_wrapper_that_changes_the_number_of_shared_batches_is_rejected(wrap):
    assert lu.launch(run_changed_count, 3, wrap) == [None] * 3


def test_generator_is_checked_against_the_length_of_its_loader():
    with pytest.raises(lu.ArgumentError, match="need an exact len"):
        collect(log_every(Dropping(load_shard(range(20)))), stop=10)


class Caching(Ahead):
    cache = None

    def __iter__(self):
        if self.cache is not None:
            yield from self.cache
            return
        self.cache = []
        for batch in self.loader:
            self.cache.append(batch)
            yield batch


class Forking(Ahead):
    def __iter__(self):
        reader, writer = multiprocessing.Pipe()
        process = multiprocessing.get_context("fork").Process(target=lambda: writer.send(list(self.loader)))
        process.start()
        batches = reader.recv()
        process.join()
        return iter(batches)


def run_unusual_wrappers(straggler):
    """Return the numbers of batches from a wrapper that holds a module, after checking two that cannot share."""
    warnings.filterwarnings("ignore", "Gossip skipped|Each rank trains on its own|.*fork")
    loader = load_shard(range(40 * get_shard()[0]))
    assert collect(Forking(loader), straggler) == list(enumerate(loader))
    augmenting = Ahead(loader)
    augmenting.transform = nn.Sequential(nn.Identity())
    count = len(collect(augmenting, straggler))

    caching = Caching(loader)
    collect(caching, straggler)
    with pytest.raises(lu.ArgumentError, match="once per epoch"):
        collect(caching)
    return count


@pytest.mark.slow
def test_wrappers_that_fork_hold_a_module_or_cache_their_batches():
    fast, slow = lu.launch(run_unusual_wrappers, 2, 1)
    assert slow < fast == 40 - slow


@pytest.mark.parametrize("wrap", [Dropping, Adding])
def test_such_a_wrapper_works_on_a_ranks_own_batches_unless_the_loop_relies_on_its_length(wrap):
    loader = wrap(load_shard(range(20)))
    assert collect(loader) == list(enumerate(loader))
    for stop in (10, 11):
        with pytest.raises(lu.ArgumentError, match="need an exact len"):
            collect(loader, stop=stop)


def run_resumable(straggler):
    warnings.filterwarnings("ignore", "Gossip skipped|Each rank trains on its own")
    data = range(40 * get_shard()[0])

    def make(state=0):
        loader = Resumable(data, 2, sampler=DistributedSampler(data, *get_shard()), collate_fn=collate)
        loader.load_state_dict(state)
        return loader

    plain = list(enumerate(make()))
    loader = make()
    assert collect(loader, straggler, stop=8) == plain[:8]
    assert loader.state_dict() == 8
    for resumed in (loader, make(), make(8)):
        assert collect(resumed, straggler, start=8, stop=20) == plain[8:]
    assert collect(make(8), straggler) == list(enumerate(make(8)))

    sampler = ResumableSampler(data, *get_shard())
    sampler.load_state_dict(16)
    if get_shard()[0] > 1:  # Only then is the sampler listed, which changes the position that it saves.
        with pytest.raises(lu.ArgumentError, match="has restored a position"):
            collect(load(data, sampler))
    for resumed in (make(4), Ahead(make(8)), load(data, sampler)):
        with pytest.raises(lu.ArgumentError, match="start="), lu.layup(*make_parts()) as context:
            next(context.enumerate(resumed, start=8, stop=20))
    return True


@pytest.mark.parametrize(
    ("ranks", "straggler"),
    [(1, None), pytest.param(2, 1, marks=pytest.mark.slow), pytest.param(3, 0, marks=pytest.mark.slow)],
)
def test_loader_that_restores_its_position_is_right_or_rejected_before_its_first_step(ranks, straggler):
    assert all(lu.launch(run_resumable, ranks, straggler) if ranks > 1 else [run_resumable(None)])


class NominalLength(DistributedSampler):
    def __iter__(self):
        while True:
            yield from super().__iter__()


def test_endless_sampler_with_a_length_is_not_listed_forever():
    with pytest.raises(lu.ArgumentError, match=r"has not ended.*range\(steps\)"):
        collect(load(range(8), NominalLength(range(8), 1, 0)), start=1, stop=4)


# Continuing an epoch


def run_parts_of_two_epochs(straggler):
    """Return an epoch whose older iterator is freed late, and the rest of an epoch after ``set_epoch``."""
    warnings.filterwarnings("ignore", "Gossip skipped")
    loader = load_shard(range(40 * get_shard()[0]), num_workers=1, persistent_workers=True)
    model, optimizer = make_parts()
    with lu.layup(model, optimizer) as context:
        older = context.enumerate(loader)
        next(older)
        seen = []
        for item in context.enumerate(loader):
            older = None
            seen.append(item)
    reports = [(seen, list(enumerate(loader)))]

    collect(loader, straggler, stop=8)
    loader.sampler.set_epoch(1)
    return [*reports, (collect(loader, straggler, start=8, stop=20), list(enumerate(loader))[8:])]


@pytest.mark.ci_cases("1-None", "2-1")
@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "straggler"), [(1, None), (2, 1), (3, 0)])
def test_unfinished_epoch_does_not_affect_another_one(ranks, straggler):
    for reports in zip(*lu.launch(run_parts_of_two_epochs, ranks, straggler)):
        ported, plain = (Counter(item for report in reports for item in report[side]) for side in (0, 1))
        assert ported == plain


def test_epoch_continues_with_the_batch_before_which_the_loop_has_left():
    loader = DataLoader(range(20), shuffle=True, collate_fn=collate)
    seen = collect(loader, until=7) + collect(loader, start=7, stop=20)
    assert [index for index, _ in seen] == sorted(sample for _, (sample,) in seen) == list(range(20))


def test_contexts_draw_the_random_numbers_of_a_plain_loop():
    def run(starts):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Dropout(), nn.Linear(4, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        loader = DataLoader(torch.randn(24, 4), 2, shuffle=True)
        for start in starts:
            with nullcontext() if start is None else lu.layup(model, optimizer) as context:
                for _, batch in (
                    context.enumerate(loader, start=start, stop=start + 5) if context else enumerate(loader)
                ):
                    model(batch).square().mean().backward()
                    optimizer.step()
                    optimizer.zero_grad()
        return model

    assert_same_weights(run([0, 5, 10] * 2), run([None] * 2))


def test_resumed_loader_does_not_load_the_batches_that_it_skips():
    loaded = []
    collect(DataLoader(range(20), collate_fn=loaded.extend), start=15, stop=20)
    assert loaded == list(range(15, 20))


@pytest.mark.parametrize("kind", UNSEEDED)
def test_start_is_rejected_for_an_order_that_is_certainly_another(kind):
    loader = (SHARED | OWN)[kind](range(20))
    collect(loader, stop=4)
    with pytest.raises(lu.ArgumentError, match="draws another order"):
        collect(Ahead(copy.deepcopy(loader)), start=4, stop=10)


def test_epoch_continues_if_the_loop_seeds_a_lazy_sampler_again():
    generator = torch.Generator()
    loader = load(range(1000), RandomSampler(range(1000), True, 200, generator))
    seen = []
    for start in range(0, 100, 20):
        generator.manual_seed(0)
        seen += collect(loader, start=start, stop=start + 20)
    generator.manual_seed(0)
    assert seen == list(enumerate(loader))


def test_epoch_continues_through_new_wrappers_around_any_iterable():
    stream = Stream(range(1, 21))
    seen = [item for start in (0, 10) for _, item in collect(Ahead(stream), start=start, stop=start + 10)]
    assert sorted(seen) == list(range(1, 21))


def test_set_epoch_takes_effect_between_two_calls_in_one_context():
    loader = load_shard(range(20))
    with lu.layup(*make_parts()) as context:
        list(context.enumerate(loader, stop=5))
        loader.sampler.set_epoch(1)
        assert list(context.enumerate(loader, start=5, stop=10)) == list(enumerate(loader))[5:]


def test_epoch_whose_iterator_was_freed_is_not_continued_in_another_order():
    loaders = [Stream(range(20)) for _ in range(MAX_ITERATORS + 1)]
    first_parts = [collect(loader, stop=10) for loader in loaders]
    with pytest.raises(lu.ArgumentError, match="paused at a time"):
        collect(loaders[0], start=10, stop=20)
    assert sorted(item for _, item in first_parts[1] + collect(loaders[1], start=10, stop=20)) == list(range(20))


def count_abandoned_loaders():
    """Leave the epochs of five wrapped loaders, and return how many of them are still alive."""
    warnings.filterwarnings("ignore", "Gossip skipped")
    references = []
    for _ in range(5):
        loader = load_shard(range(40))
        references.append(weakref.ref(loader))
        collect(log_every(loader), until=0)
    del loader
    return sum(reference() is not None for reference in references)


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_abandoned_loaders_do_not_pile_up(ranks):
    counts = lu.launch(count_abandoned_loaders, ranks) if ranks > 1 else [count_abandoned_loaders()]
    assert counts == ([MAX_ITERATORS] if ranks == 1 else [0, 0])


@pytest.mark.slow
def test_paused_prefetcher_does_not_keep_the_process_alive():
    code = """
import threading, torch, minilayup as lu
class Prefetcher:
    def __iter__(self):
        stop = threading.Event()
        threading.Thread(target=stop.wait).start()
        try:
            yield from range(9)
        finally:
            stop.set()
model, loader = torch.nn.Linear(1, 1), Prefetcher()
with lu.layup(model) as context:
    print(len(list(context.enumerate(loader, stop=4))))
"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True, timeout=120) == "4\n"


def test_iterators_work_in_turn_but_not_together():
    with lu.layup(*make_parts()) as context:
        first, second = context.enumerate("ab"), context.enumerate("cd")
        assert [*first, *second] == [*enumerate("ab"), *enumerate("cd")]
        with pytest.raises(lu.ArgumentError, match="one at a time"):
            list(zip(context.enumerate("ab"), context.enumerate("cd")))
