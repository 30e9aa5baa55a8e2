"""Most tests train a `Counter`, whose weights show exactly which updates and exchanges have happened."""

import threading

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from models import Counter, PausedWrite, count, flatten, make_batches, make_irregular_mlp, make_mlp
from network import HeldMessages
from ranks import Barrier, Event, expect, make_trainer, run_ranks, wait_until, wait_until_idle
from reference import check_equals_pytorch, check_no_hook_remains, check_no_thread_remains, is_close

pytestmark = pytest.mark.usefixtures("requires_gossip")

SUM_HINT = (
    "Add a change on one rank and subtract the same change on the other, because assigning the mean overwrites "
    "updates. Apply every reply before close() returns."
)
SKIP_HINT = "Start no exchange of a layer while its last one is unfinished."
STEP_HINT = "A step must not wait for another rank."


def make_counter(size=4):
    model = Counter(size)
    return model, make_trainer("gossip", model, Counter.loss_fn, lr=1.0)


def describe(replicas, index):
    return ", ".join(f"{weights[index]:.4g} on rank {rank}" for rank, weights in enumerate(replicas))


def check_sum(replicas, total, hint=SUM_HINT):
    error, index = (sum(replicas) - total).abs().max(dim=0)
    expect(
        error < 0.01, f"the copies of a weight add up to {total:g}, like its updates", describe(replicas, index), hint
    )


def check_has_arrived(replicas):
    weight, index = replicas[1].abs().min(dim=0)
    hint = "Send every layer, and finish each exchange before close() returns."
    expect(weight > 0, "rank 0's update reaches rank 1 after a network outage", describe(replicas, index), hint)


def test_one_rank_equals_sgd():
    hint = "Without a peer, this trainer is that of part 3."
    check_equals_pytorch("gossip", make_irregular_mlp, world_size=1, hint=hint)


def test_exchange_averages_both_copies():
    def schedule(rank):
        model, trainer = make_counter()
        if rank == 0:
            count(trainer)
        trainer.close()
        return flatten(model)

    replicas = run_ranks(schedule, world_size=3, hint=STEP_HINT)
    for index, copies in enumerate(torch.stack(replicas).T):
        hint = "Move both copies by half of their difference, and finish the exchange before close() returns."
        if is_close(copies, torch.tensor([1.0, 0.0, 0.0])):
            hint = "No update reached a peer. Send each layer after its update, and finish the exchange in close()."
        elif is_close(copies, torch.tensor(1 / 3)):
            hint = "Exchange with one peer per step, and do not average the replicas in close()."
        expect(
            is_close(copies[0], torch.tensor(0.5)) and is_close(copies[1:].sort().values, torch.tensor([0.0, 0.5])),
            "after rank 0 alone has updated a weight from 0 to 1, it is 0.5 on rank 0 and on one peer",
            describe(replicas, index),
            hint,
        )


def test_every_peer_is_drawn():
    is_reached = {1: Event(), 2: Event()}

    def schedule(rank):
        model, trainer = make_counter()
        if rank == 0:
            wait_until(lambda: count(trainer) or all(event.is_set() for event in is_reached.values()))
        else:
            wait_until(lambda: flatten(model).all())
            is_reached[rank].set()
        trainer.close()

    run_ranks(
        schedule,
        world_size=3,
        expected="while rank 0 keeps training, all of its layers reach both of its idle peers",
        hint="Draw a new peer in each step, receive in a background thread, and send again once a reply has arrived.",
    )


def test_layers_are_sent_during_the_backward_pass():
    has_arrived = Event()

    def schedule(rank):
        model = make_mlp(seed=0)
        before = flatten(model[-1])
        trainer = make_trainer("gossip", model, F.cross_entropy, lr=0.1)
        if rank == 0:
            model[1].on_backward = has_arrived.wait
            trainer.step(*make_batches(rank, 1)[0])
        else:
            wait_until(lambda: not torch.equal(flatten(model[-1]), before))
            has_arrived.set()
        trainer.close()

    run_ranks(
        schedule,
        world_size=2,
        expected="the last layer's update reaches an idle peer while the backward pass is paused before the first layer",
        hint="Start each exchange in the layer's hook, after its update, and receive in a background thread.",
    )


def test_rank_answers_in_the_middle_of_its_step():
    is_between_passes = Event()

    def schedule(rank):
        model = make_mlp(seed=0)
        before = model[-1].weight.detach().clone()

        def loss_fn(outputs, targets):
            if rank == 1:
                is_between_passes.set()
                wait_until(lambda: not torch.equal(model[-1].weight, before))
            return F.cross_entropy(outputs, targets)

        trainer = make_trainer("gossip", model, loss_fn, lr=0.1)
        if rank == 0:
            is_between_passes.wait()
        trainer.step(*make_batches(rank, 1)[0])
        trainer.close()

    run_ranks(
        schedule,
        world_size=2,
        expected="rank 0's update reaches rank 1, which is paused between its forward and its backward pass",
        hint="Apply messages in a background thread, and do not hold a lock for a whole step.",
    )


def test_steps_continue_during_a_network_outage():
    is_restored = Event()

    def schedule(rank):
        model, trainer = make_counter()
        if rank == 0:
            outage = HeldMessages()
            for _ in range(20):
                count(trainer)
            outage.release()
            is_restored.set()
        is_restored.wait()
        trainer.close()
        return flatten(model)

    replicas = run_ranks(
        schedule,
        world_size=2,
        expected="rank 0 takes 20 steps while none of its messages gets through, and then both ranks close",
        hint="Neither send nor wait for a reply in the training thread. Put the message into an unbounded queue.",
    )
    check_sum(replicas, 20, hint=f"{SUM_HINT} {SKIP_HINT}")
    check_has_arrived(replicas)
    lead, index = (replicas[0] - replicas[1]).min(dim=0)
    expect(
        lead > -0.01,
        "after rank 0 alone has updated a weight from 0 to 20, averaging does not move rank 1 past rank 0",
        describe(replicas, index),
        f"Outdated copies piled up during the outage. {SKIP_HINT}",
    )


def test_crossed_exchanges_average():
    barrier = Barrier(2)

    def schedule(rank):
        model, trainer = make_counter()
        outage = HeldMessages()
        count(trainer, amount=[1.0, 5.0][rank])
        wait_until(lambda: outage.messages)
        for _ in range(6):  # Messages travel in rounds, so that no reply overtakes the other rank's request.
            barrier.wait()
            if rank == 0:
                wait_until_idle()
            barrier.wait()
            messages = list(outage.messages)
            barrier.wait()
            outage.deliver(messages)
        outage.release()
        trainer.close()
        return flatten(model)

    replicas = run_ranks(
        schedule,
        world_size=2,
        expected="two ranks that send to each other at the same moment both finish",
        hint=f"{STEP_HINT} Send with dist.send or dist.isend, in a background thread.",
    )
    check_sum(replicas, 6)
    # Depending on the order of its messages, a correct design may average only halfway.
    distance, index = (replicas[0] - replicas[1]).abs().max(dim=0)
    expect(
        distance < 2.01,
        "copies of 1 and 5 that two ranks send to each other at the same moment approach their mean, 3",
        describe(replicas, index),
        "Two full exchanges swap the copies, and none leaves them apart. Let one count, for example the lower rank's.",
    )


def check_message_waits_for_update(sender):
    """Let an exchange that ``sender`` has started proceed while rank 0 is paused inside an optimizer's write."""
    barrier = Barrier(2)
    is_writing = Event()

    def on_write(weights):
        before = weights.clone()
        is_writing.set()
        wait_until_idle()
        expect(
            torch.equal(weights, before),
            "one thread at a time writes to a layer",
            f"a {'request' if sender else 'reply'} changed it in the middle of the optimizer's write",
            "Hold the same lock for each write to a layer: for its update, for a request and for a reply.",
        )

    def schedule(rank):
        model, trainer = make_counter()
        outage = HeldMessages() if rank == 1 else None
        barrier.wait()
        if rank == sender:
            count(trainer, amount=4.0)
        barrier.wait()
        if rank == 0:
            with PausedWrite(model, on_write):
                count(trainer)
            is_writing.set()  # A trainer may leave all writes to another thread.
        else:
            is_writing.wait()
            outage.release()
        trainer.close()
        return flatten(model)

    check_sum(run_ranks(schedule, world_size=2, hint=STEP_HINT), 5)


def test_no_update_is_lost():
    check_message_waits_for_update(sender=0)
    check_message_waits_for_update(sender=1)

    def schedule(rank):
        model, trainer = make_counter(size=100_000)
        for _ in range(20 * (rank + 1)):
            count(trainer, amount=[1.0, -1.0, 1.0][rank])
        trainer.close()
        return flatten(model)

    replicas = run_ranks(schedule, world_size=3, expected="ranks finish after 20, 40 and 60 steps", hint=STEP_HINT)
    check_sum(replicas, 20 - 40 + 60, hint=f"{SUM_HINT} Hold a lock for each write, including the optimizer's.")


def check_close_waits_for_messages(sender):
    """Hold back the messages of ``sender`` until both ranks have gone as far into close() as they can."""
    barrier = Barrier(2)

    def schedule(rank):
        model, trainer = make_counter()
        outage = HeldMessages() if rank == sender else None
        barrier.wait()
        if rank == 0:
            count(trainer)
        barrier.wait()
        if outage:
            threading.Thread(target=lambda: wait_until_idle() or outage.release()).start()
        trainer.close()
        return flatten(model)

    replicas = run_ranks(schedule, world_size=2, hint=STEP_HINT)
    check_has_arrived(replicas)
    check_sum(replicas, 1)


def test_close_leaves_nothing_behind():
    check_close_waits_for_messages(sender=0)
    check_close_waits_for_messages(sender=1)

    def schedule(rank):
        threads = threading.enumerate()
        for _ in range(2):  # A message that is left over from the first trainer would reach the second.
            model = make_irregular_mlp(seed=rank)
            trainer = make_trainer("gossip", model, F.cross_entropy, lr=0.1, momentum=0.9)
            expect(
                torch.equal(flatten(model), flatten(make_irregular_mlp(seed=0))),
                "rank 0's initial weights on every rank",
                f"rank {rank} starts with other weights",
                "Broadcast every parameter, including the frozen ones, before you start a thread.",
            )
            dist.barrier()
            for inputs, targets in make_batches(rank, 3 * rank):
                trainer.step(inputs, targets)
            trainer.close()
            check_no_thread_remains(threads)
            check_no_hook_remains(model)
            dist.barrier()

    hint = "Every rank must create the same groups, and no message may outlast close()."
    run_ranks(schedule, world_size=3, expected="two trainers run and close, one after the other", hint=hint)
