"""`context.enumerate` rejects the built-in's ``start``, and a schedule that has stayed in the loop's body."""

import warnings
from array import array
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch
import torch.distributed as dist
from ranks import TIMEOUT, map_in_threads
from shared_epochs import make_parts, straggle, take_step
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler

import minilayup as lu
from minilayup.loops.rate_check import check_reports
from tests.loops.test_layup import make_contexts

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore:Gossip skipped")

STEPS = 6
SCHEDULERS = {
    "StepLR": partial(lr_scheduler.StepLR, step_size=1000),  # The rate never changes.
    "SequentialLR": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.9)], [3]
    ),
    "CosineAnnealingWarmRestarts": partial(lr_scheduler.CosineAnnealingWarmRestarts, T_0=5),
    "ReduceLROnPlateau": lr_scheduler.ReduceLROnPlateau,
}


@pytest.mark.parametrize("start", [0, 1])
def test_start_without_stop_is_rejected(start):
    with lu.layup(*make_parts()) as context:
        for arguments, options in [([start], {}), ([], {"start": start}), ([], {"start": start, "stop": None})]:
            with pytest.raises(lu.ArgumentError, match=rf"start={start} needs stop=.*index \+ 1.*stop=len\(loader\)"):
                context.enumerate("abc", *arguments, **options)
        assert list(context.enumerate("abc", start=start, stop=3)) == list(enumerate("abc"))[start:]


def run_ranks(monkeypatch, loop, ranks=2, **options):
    """Run ``loop(context, optimizer, step)`` on each rank, and return each rank's error message or None."""

    def run(rank):
        model, optimizer = parts[rank]
        try:
            with contexts[rank] as context:
                loop(context, optimizer, partial(take_step, model, optimizer))
        except lu.ArgumentError as error:
            return str(error)
        return None

    parts = [make_parts() for _ in range(ranks)]
    contexts = make_contexts(monkeypatch, [model for model, _ in parts], lambda r: {"rule": parts[r][1], **options})
    original = lr_scheduler.LRScheduler.step
    messages = map_in_threads(run, range(ranks))
    assert lr_scheduler.LRScheduler.step is original
    return messages


@pytest.mark.parametrize("name", SCHEDULERS)
def test_scheduler_in_the_body_ends_the_loop_after_one_batch(name, monkeypatch):
    def loop(context, optimizer, step):
        scheduler = SCHEDULERS[name](optimizer)
        for _ in context.enumerate(range(STEPS)):
            step()
            scheduler.step(*[1.0] * (name == "ReduceLROnPlateau"))
        assert context.steps == 1

    for message in run_ranks(monkeypatch, loop):
        assert f"{name}.step()" in message
        assert "on_step=scheduler.step" in message


@pytest.mark.parametrize("update", ["step", "layer"])
def test_all_ranks_stop_before_the_next_epoch_if_only_one_has_stepped_its_scheduler(update, monkeypatch):
    def loop(context, optimizer, step):
        scheduler = SCHEDULERS["StepLR"](optimizer)
        for epoch in range(2):
            for _ in context.enumerate(range(STEPS)):
                assert epoch == 0
                step()
                if context.rank == 1:
                    scheduler.step()

    assert all("StepLR.step()" in message for message in run_ranks(monkeypatch, loop, ranks=3, update=update))


@pytest.mark.parametrize("is_in_body", [True, False])
def test_thread_that_fetches_the_batches_tells_the_body_from_the_code_after_a_break(is_in_body, monkeypatch):
    def loop(context, optimizer, step):
        scheduler = SCHEDULERS["StepLR"](optimizer)
        batches = context.enumerate(range(STEPS))
        with ThreadPoolExecutor(1) as pool:
            for count, _ in enumerate(iter(lambda: pool.submit(next, batches, None).result(), None)):
                step()
                if is_in_body or count == 0:
                    scheduler.step()
                context._group.mesh.barrier(TIMEOUT)  # Each rank needs a second batch.
                if count == 1:
                    pool.submit(next, batches, None).result()
                    break

    assert [message is not None for message in run_ranks(monkeypatch, loop)] == [is_in_body] * 2


def step_in_on_step(context, optimizer, step):
    scheduler = SCHEDULERS["SequentialLR"](optimizer)
    for _ in context.enumerate(range(STEPS), on_step=scheduler.step):
        step()
    assert scheduler.last_epoch > 0


def step_between_epochs(context, optimizer, step):
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.5)
    for _ in range(2):
        batches = context.enumerate(range(STEPS))
        for index, _ in batches:
            step()
            if index >= 3:
                break
        scheduler.step()


def pass_the_position(context, optimizer, step):
    scheduler = SCHEDULERS["CosineAnnealingWarmRestarts"](optimizer)
    for index, _ in context.enumerate(range(STEPS)):
        step()
        scheduler.step(index / STEPS)


def schedule_an_inner_loop(context, optimizer, step):
    for _ in context.enumerate(range(STEPS)):
        inner = torch.optim.SGD([torch.zeros(1)])
        scheduler = SCHEDULERS["SequentialLR"](inner)
        inner.step()
        scheduler.step()
        step()


def set_a_rate_for_each_rank(context, optimizer, step):
    for index, _ in context.enumerate(range(STEPS)):
        optimizer.param_groups[0]["lr"] = (1 + context.rank) / (1 + index)
        step()


@pytest.mark.parametrize(
    "loop",
    [step_in_on_step, step_between_epochs, pass_the_position, schedule_an_inner_loop, set_a_rate_for_each_rank],
    ids=lambda loop: loop.__name__,
)
def test_schedule_that_does_not_count_the_ranks_steps_is_accepted(loop, monkeypatch):
    assert run_ranks(monkeypatch, loop) == [None, None]


@pytest.mark.parametrize("options", [{}, {"rule": lu.rules.SGD(0.01)}], ids=["optimizer", "rule"])
def test_scheduler_that_the_context_steps_is_accepted(options, monkeypatch):
    def loop(context, optimizer, step):
        for _ in context.enumerate(range(30)):
            straggle(context, 1)
            context._model(torch.ones(1, 1)).sum().backward() if options else step()

    scheduler = partial(lr_scheduler.ExponentialLR, gamma=0.9)
    assert run_ranks(monkeypatch, loop, scheduler=scheduler, **options) == [None, None]


@pytest.mark.parametrize(
    ("fast", "slow", "is_rejected"),
    [
        ([0, 1, 2, 3, 4, 5], [0, 1], True),
        ([0, 1, 1, 1, 1, 1], [0, 1], False),  # A warm-up that is too short to differ from DDP's.
        ([0, 1, 2, 2, 2, 1], [0, 1], True),  # The final rates are equal.
        ([0, 1, 1, 2, 2, 3], [0, 2], False),  # The index.
        ([0, 2, 3, 4, 5, 7], [1, 6], False),  # The clock.
        ([0, 0, 0, 0, 1, 1], [0, 0], False),  # One rank has lowered its rate after a NaN.
        ([0, 0, 1, 1, 1, 1], [0, 1], False),  # A warm-up that ends at a time.
    ],
)
def test_rates_are_rejected_only_if_they_follow_the_ranks_own_steps(fast, slow, is_rejected):
    histories = [([0, 1, 1, 2, 2, 3], fast), ([0, 2], slow)]
    reports = [(None, *(array("q", values).tobytes() for values in history)) for history in histories]
    if is_rejected:
        with pytest.raises(lu.ArgumentError, match="from a counter"):
            check_reports(reports)
    else:
        check_reports(reports)


def train_with_schedule(way, straggler):
    """Return the error of the first context, or else the rate of each index in two epochs."""
    model, optimizer = make_parts()
    group = optimizer.param_groups[0]
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
    data = range(40 * dist.get_world_size())
    loader = DataLoader(data, sampler=DistributedSampler(data))
    rates = set()
    for epoch in range(2):
        try:
            with lu.layup(model, optimizer) as context:
                for index, _ in context.enumerate(loader, on_step=scheduler.step if way == "on_step" else None):
                    if way in ("index", "counter"):
                        group["lr"] = 0.01 * (1 / (1 + 40 * epoch + (index if way == "index" else context.steps)))
                    rates.add((40 * epoch + index, group["lr"]))
                    straggle(context, straggler if context.steps >= 2 else None)
                    take_step(model, optimizer)
                    if way == "body":
                        scheduler.step()
                    if way == "counter" and context.steps <= 2:  # Each rank needs two steps to show a change.
                        context._group.mesh.barrier(TIMEOUT)
                if way == "body":
                    dist.barrier()  # This would hang if a rank had already raised the error.
        except lu.ArgumentError as error:
            return epoch, str(error)
    return rates


def train_in_all_ways(straggler):
    warnings.filterwarnings("ignore", "Gossip skipped")
    dist.init_process_group("gloo")
    return {way: train_with_schedule(way, straggler) for way in ("body", "counter", "on_step", "index")}


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "straggler"), [(2, 0), (3, 2)])
def test_ranks_have_the_rates_of_plain_pytorch_or_all_stop_in_the_first_context(ranks, straggler):
    _, optimizer = make_parts()
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
    expected = set()
    for step in range(80):
        expected.add((step, optimizer.param_groups[0]["lr"]))
        optimizer.step()
        scheduler.step()

    reports = lu.launch(train_in_all_ways, ranks, straggler)
    for way in ("on_step", "index"):
        assert set().union(*(report[way] for report in reports)) == expected
    for way, text in [("body", "LambdaLR.step()"), ("counter", "from a counter")]:
        assert all(report[way][0] == 0 and text in report[way][1] for report in reports)
