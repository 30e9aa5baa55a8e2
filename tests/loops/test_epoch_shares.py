"""Prefetching does not unbalance the ranks of ``context.enumerate``, and its warning says why they do not share."""

import heapq
import math
import random
import threading
import warnings
from collections import Counter, deque
from itertools import chain, islice, product
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from ranks import TIMEOUT
from shared_epochs import SLOWDOWN, make_parts, take_step
from torch.utils.data import DataLoader, DistributedSampler
from tqdm import tqdm

import minilayup as lu
from minilayup.loops.epoch_claims import claim_batches
from minilayup.loops.loader_parts import LoaderParts
from minilayup.runtime.network.counter import AHEAD, SharedCounters
from tests.loops.test_epoch_order import Ahead, Resumable, Stream, Threaded, collate, collect, load_shard
from tests.loops.test_shared_epoch import Repeating, Shorter, Started

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore:Gossip skipped")

DEPTHS = (0, 1, 2, 3, 8, 9, 1000)  # Batches that a loader reads ahead.
LENGTHS = (1, 2, 3, 4, 5, 9, 10, 11, 17, 40)


# Simulated ranks


class InstantMesh:
    """A mesh that delivers each frame at once."""

    leader = 0

    def __init__(self, rank, meshes, lost):
        self.rank = rank
        self.meshes = meshes
        self.lost = lost
        self.on = {}
        self.changed = threading.RLock()

    def send(self, peer, frame):
        self.meshes[peer].on[frame.kind](self.rank, frame)

    def send_all(self, frame):
        for peer in range(len(self.meshes)):
            if peer != self.rank:
                self.send(peer, frame)

    def wait(self, is_done):
        assert is_done()


def simulate(lengths, depths, get_seconds, accumulation=1, start=0, stop=math.inf, lost=()):
    """Return each rank's number of batches and the longest wait at the end, and check that they are DDP's."""
    ranks = range(len(lengths))
    steps = range(start, min(stop, max(lengths)), accumulation)
    finished = [0 for _ in ranks]
    meshes = []
    meshes += [InstantMesh(rank, meshes, lost) for rank in ranks]
    groups = [SimpleNamespace(mesh=mesh, counters=SharedCounters(mesh)) for mesh in meshes]
    claims = [claim_batches(group, dict(enumerate(lengths)), steps, finished.__getitem__) for group in groups]
    live = [rank for rank in ranks if rank not in lost]
    waiting = {rank: deque(islice(claims[rank], depths[rank])) for rank in live}

    trained = [[] for _ in ranks]
    ends = []
    events = [(0.0, rank) for rank in live]
    while events:
        now, rank = heapq.heappop(events)
        if trained[rank] and len(trained[rank]) % accumulation == 0:
            finished[rank] += 1
            groups[rank].counters.claim_ahead()
        waiting[rank].extend(islice(claims[rank], 1))
        if waiting[rank]:
            trained[rank].append(waiting[rank].popleft())
            heapq.heappush(events, (now + get_seconds(rank, now), rank))
        else:
            ends.append(now)

    ddp = [(index, rank) for rank in ranks for index in range(start, min(stop, lengths[rank]))]
    skipped = [(start, rank) for rank in lost]
    assert sorted(sum(trained, skipped)) == sorted(ddp)
    return list(map(len, trained)), max(ends) - min(ends)


@pytest.mark.parametrize("ranks", [2, 3])
def test_equal_ranks_take_equal_shares(ranks):
    for length, first, others in product(LENGTHS, DEPTHS, DEPTHS):
        counts, _ = simulate([length] * ranks, [first] + [others] * (ranks - 1), lambda rank, now: 1)
        assert counts == [length] * ranks, (length, first, others)


@pytest.mark.parametrize(
    "seconds", [(1.1, 1), (1, 1.1), (20, 1), (1, 20), (3, 1, 1), (1, 1, 1.5), (3, 3, 1), (1, 3, 3)]
)
def test_slow_rank_takes_at_most_its_share_with_ddp(seconds):
    slow = [rank for rank, value in enumerate(seconds) if value > 1]
    for length, slow_depth, fast_depth in product(LENGTHS, DEPTHS, DEPTHS):
        depths = [slow_depth if rank in slow else fast_depth for rank in range(len(seconds))]
        counts, _ = simulate([length] * len(seconds), depths, lambda rank, now: seconds[rank])
        assert max(counts[rank] for rank in slow) <= length, (length, depths)


def test_slow_rank_takes_at_most_its_share_of_any_interval_of_unequal_shards():
    rng = random.Random(0)
    for _ in range(500):
        ranks = rng.randint(2, 4)
        accumulation = rng.randint(1, 4)
        lengths = [rng.randint(18, 23) for _ in range(ranks)]
        depths = rng.choices(DEPTHS, k=ranks)
        seconds = [rng.uniform(1, 2) for _ in range(ranks)]
        start = accumulation * rng.randint(0, 4)
        stop = start + accumulation * rng.randint(1, 25)
        counts, _ = simulate(lengths, depths, lambda rank, now: seconds[rank], accumulation, start, stop)  # noqa: B023
        slow = seconds.index(max(seconds))
        assert counts[slow] <= min(stop, lengths[slow]) - start


@pytest.mark.parametrize(("ranks", "depth", "turn"), list(product([2, 3], [0, 8], [7, 70, 300, math.inf])))
def test_fast_ranks_take_over_from_a_straggler_that_may_move(ranks, depth, turn):
    for first in range(ranks):

        def get_seconds(rank, now, first=first):
            return 4 if (first + now // turn) % ranks == rank else 1

        _, wait = simulate([400] * ranks, [depth] * ranks, get_seconds)
        assert wait <= 4 * (depth + AHEAD)  # The steps that the straggler holds.


@pytest.mark.parametrize("depth", DEPTHS)
def test_other_ranks_take_the_whole_share_of_a_lost_one(depth):
    counts, _ = simulate([10] * 3, [depth] * 3, lambda rank, now: 1, lost=[2])
    assert sum(counts) == 29


# Real ranks


class Greedy(Ahead):
    def __iter__(self):
        return iter(list(self.loader))


def load_with_workers(data, **options):
    return load_shard(data, multiprocessing_context="fork", **options)


PREFETCHERS = {
    "workers": lambda data: load_with_workers(data, num_workers=2, prefetch_factor=4),
    "persistent": lambda data: load_with_workers(data, num_workers=1, prefetch_factor=5, persistent_workers=True),
    "threaded": lambda data: Threaded(Ahead(load_shard(data))),
    "only rank 0": lambda data: (Greedy if dist.get_rank() == 0 else Ahead)(load_shard(data)),
}
PARTS = {  # Of an epoch of 43 batches.
    "short": {"stop": 4},
    "interval": {"start": 4, "stop": 14},
    "remainder": {"start": 30, "stop": 43, "accumulation": 3},
    "whole": {},
}


def wait_for_others(context, steps):
    """Wait until every other rank has made a number of steps, or has left its loop."""
    group = context._group

    def is_due():
        busy = set(group.mesh.live_peers).difference(group.transport._finished_peers)
        return all(group.peer_steps[peer] >= steps for peer in busy)

    assert group.mesh.wait(is_due, TIMEOUT)


def run_prefetchers(straggler):
    """Return this rank's batches and those that DDP gives it, for each loader and part of an epoch."""
    warnings.filterwarnings("ignore", "Gossip skipped|.*fork")
    dist.init_process_group("gloo")
    data = range(85 * dist.get_world_size())
    ddp = list(enumerate(DataLoader(data, 2, sampler=DistributedSampler(data), collate_fn=collate)))
    model, optimizer = make_parts()
    reports = {}
    for name, make_loader in PREFETCHERS.items():
        loader = make_loader(data)
        for part, options in PARTS.items():
            seen = []
            with lu.layup(model, optimizer) as context:
                for index, batch in context.enumerate(loader, **options):
                    seen.append((index, batch))
                    if (index + 1) % options.get("accumulation", 1) == 0 or index + 1 == len(loader):
                        if straggler is None:
                            wait_for_others(context, context.steps)
                        elif context.rank == straggler:
                            wait_for_others(context, SLOWDOWN * (context.steps + 1))
                        take_step(model, optimizer)
            reports[name, part] = seen, ddp[options.get("start") : options.get("stop")]
    return reports


@pytest.mark.slow
@pytest.mark.ci_cases("2-0", "3-None")
@pytest.mark.parametrize(("ranks", "straggler"), [(2, None), (2, 0), (2, 1), (3, None), (3, 0), (3, 2)])
def test_prefetching_ranks_divide_the_batches_of_ddp_by_their_pace(ranks, straggler):
    launched = lu.launch(run_prefetchers, ranks, straggler)
    for name, part in launched[0]:
        seen, ddp = zip(*(reports[name, part] for reports in launched))
        assert Counter(chain(*seen)) == Counter(chain(*ddp)), (name, part)
        counts = list(map(len, seen))
        share = len(ddp[0])
        if straggler is None:
            assert counts == [share] * ranks, (name, part, counts)
        elif part == "whole" and name != "only rank 0":
            assert counts[straggler] < share / 2, (name, part, counts)
        else:
            assert counts[straggler] <= share, (name, part, counts)


def run_late_loader():
    """Return how many steps rank 0 makes before rank 1's first batch, which takes until rank 0 has to wait."""
    model, optimizer = make_parts()
    early_steps = []

    class Late(Ahead):
        def __iter__(self):
            for number, batch in enumerate(super().__iter__()):
                if number == 0 and group.rank == 1:
                    assert group.mesh.wait(lambda: group._arrivals[0] > group._arrivals[1], TIMEOUT)
                    early_steps.append(group.peer_steps[0])
                yield batch

    with lu.layup(model, optimizer) as context:
        group = context._group
        for _ in context.enumerate(Late(load_shard(range(40)))):
            take_step(model, optimizer)
    return early_steps


@pytest.mark.slow
def test_rank_gains_no_lead_while_another_loader_starts():
    assert lu.launch(run_late_loader, 2) == [[], [0]]


def run_after_earlier_steps():
    """Return the batches of a short epoch, before which the straggler has made more steps than the other rank."""
    model, optimizer = make_parts()
    with lu.layup(model, optimizer) as context:
        for _ in range(20 * (context.rank == 0)):
            take_step(model, optimizer)
        return len(list(context.enumerate(Greedy(load_shard(range(16))))))


@pytest.mark.slow
def test_steps_before_an_epoch_do_not_count():
    assert lu.launch(run_after_earlier_steps, 2) == [4, 4]


# The warning


class Pair:
    def __init__(self, *loaders):
        self.loaders = loaders

    def __iter__(self):
        return zip(*self.loaders)


class Unsized:
    def __getitem__(self, index):
        return index


DATA = range(100)
SHARD = DistributedSampler(DATA, 2, 0)


@pytest.mark.parametrize(
    ("loader", "reason"),
    [
        (enumerate(DataLoader(DATA, sampler=SHARD)), "enumerate object is an iterator"),
        (iter(DataLoader(DATA, sampler=SHARD)), "DataLoaderIter object is an iterator"),
        ([1, 2], "No DataLoader can be found in this list"),
        (Pair(DataLoader(DATA, sampler=SHARD), DataLoader(DATA, sampler=SHARD)), "Pair holds 2 DataLoaders"),
        (DataLoader(Stream(DATA)), "Stream is an IterableDataset"),
        (Ahead(Resumable(DATA, sampler=SHARD)), "Resumable has load_state_dict"),
        (DataLoader(Unsized(), sampler=SHARD), "dataset (Unsized) has no length"),
        (DataLoader(DATA, None, sampler=Repeating(SHARD)), "(Repeating around DistributedSampler) has no length"),
        (Shorter(DataLoader(DATA, sampler=SHARD)), "Shorter has the length 20, but its sampler has 50"),
        (DataLoader(DATA, shuffle=True), "RandomSampler) does not have both of the attributes"),
        (DataLoader(DATA, sampler=DistributedSampler(DATA, 1, 0)), "rank 0 of 1, but the process is rank 0 of 2"),
    ],
)
def test_each_kind_of_loader_has_its_own_reason(loader, reason):
    assert reason in LoaderParts(loader).find_obstacle(0, 2)


def collect_warnings():
    """Return the warnings of two epochs of each loader, and of one in two parts."""
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    loaders = {
        "shared": lambda: tqdm(load_shard(range(8)), disable=True),
        "enumerate": lambda: tqdm(enumerate(load_shard(range(8))), total=2, disable=True),
        "started": lambda: Started(load_shard(range(8))),
        "one rank": lambda: DataLoader(range(8), sampler=DistributedSampler(range(8), 2, 0)),
        "unequal": lambda: load_shard(range(7 + rank)),
    }
    messages = {}
    for name, make_loader in loaders.items():
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            collect(make_loader())
            collect(loader := make_loader(), **({"stop": 1} if name == "unequal" else {}))
            if name == "unequal":
                collect(loader, start=1, stop=2)
        messages[name] = [str(item.message) for item in caught if "own batches" in str(item.message)]
    return messages


@pytest.mark.slow
def test_every_rank_warns_once_with_the_actual_reason():
    reasons = {
        "enumerate": "enumerate object is an iterator",
        "started": "Started has not started a new pass",
        "one rank": "declares rank 0 of 2, but the process is rank 1 of 2",
        "unequal": "datasets differ in length (7, 8)",
    }
    launched = lu.launch(collect_warnings, 2)
    for messages in launched:
        assert not messages["shared"]
        for name, reason in reasons.items():
            [message] = messages[name]
            assert reason in message
    assert "The cause is on rank 1." in launched[0]["one rank"][0]
