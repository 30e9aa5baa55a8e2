"""Reference solutions for lesson 07."""

# %% 07.1
# Take one forward pass as the time unit. Two forward threads can start 2 batches per unit, but four backward threads
# finish only 4/3, which limits the throughput. Six Hogwild! threads finish 6 batches in 1 + 3 units, or 6/4 per unit.
# The ratio is (4/3) / (6/4) = 8/9, because the two forward threads are idle a third of the time.
answer_07_1 = (4 / 3) / (6 / 4)

# %% 07.2
# Use a paired t-test. With eight pairs, a mean difference above 2.36 standard errors is significant at the 5% level.
import statistics

from minilayup import course

threads = course.stored("lesson07")["threads"]


def says(count, larger, smaller):
    pairs = zip(threads[count][larger]["rates"], threads[count][smaller]["rates"])
    differences = [one - other for one, other in pairs]
    mean, error = statistics.mean(differences), statistics.stdev(differences) / len(differences) ** 0.5
    return "not shown" if abs(mean) <= 2.36 * error else "holds" if mean > 0 else "does not hold"


# The effect of layer-wise updates is significant at 12 threads, but "not shown" (inconclusive) at 3 Hogwild! threads.
# Decoupling is inconclusive. The effect of weight stashing is significant, although its measured staleness is higher.
answer_07_2 = {
    "a": says("t12", "hogwild_layer", "hogwild_block"),
    "b": says("t12", "pdasgd", "dasgd"),
    "c": says("t12", "pdasgd", "hogwild_layer"),
    "d": says("t3", "hogwild_layer", "hogwild_block"),
    "e": says("t12", "pdasgd_stashed", "pdasgd"),
}

# %% 07.3
# The targets need busy threads and low staleness. Layer-wise updates lower staleness at no cost in throughput, and any
# learning rate from 0.04 to 0.07 works. PDASGD(2, 4, slack=0) passes too, with a slightly lower score, because its
# threads sometimes wait for each other. Six Hogwild! threads with whole-model updates are too stale.
import minilayup as lu

answer_07_3 = (lu.Hogwild(6, update="layer"), 0.05)

# %% 07.4
# Each `View` cycles through `free`, a forward pass, `ready` and a backward pass. Four views allow at most four batches
# in flight. The forward thread must close the queue, or the backward threads would block forever.


def two_queues(run):
    replica, free, ready = run.replica(), run.queue(), run.queue()
    for _ in range(4):
        free.put(run.view(replica, run.write))

    def forward():
        for batch in run.batches(0):
            view = free.get()
            loss = view.forward(batch)
            ready.put((view, loss))
        ready.close()

    def backward():
        for view, loss in ready:
            view.backward(loss)
            free.put(view)

    return forward, backward


answer_07_4 = two_queues

# %% 07.5
# The pool of free views bounds the batches in flight, so `ready` needs no maxsize. Shutdown follows the data: first
# the forward threads end, then each backward thread gets a sentinel, which queues up behind the remaining losses.
import copy
import queue
import threading


def pd_asgd(model, loss_fn, batches, lr, num_forward, num_backward, slack):
    def on_gradient(leaf):
        leaf.data.sub_(lr * leaf.grad)
        leaf.grad = None

    todo, free, ready = queue.Queue(), queue.Queue(), queue.Queue()
    for batch in [*batches, *[None] * num_forward]:
        todo.put(batch)
    for _ in range(num_forward + num_backward + slack):
        view = copy.deepcopy(model)
        for leaf, shared in zip(view.parameters(), model.parameters()):
            leaf.data = shared.data
            leaf.register_post_accumulate_grad_hook(on_gradient)
        free.put(view)

    def forward():
        while (batch := todo.get()) is not None:
            view = free.get()  # Blocks while F + B + slack batches are in flight.
            ready.put((view, loss_fn(view, batch)))

    def backward():
        while (item := ready.get()) is not None:
            view, loss = item
            loss.backward()  # The hooks update the shared weights, last layer first.
            free.put(view)

    forward_threads = [threading.Thread(target=forward) for _ in range(num_forward)]
    backward_threads = [threading.Thread(target=backward) for _ in range(num_backward)]
    for thread in forward_threads + backward_threads:
        thread.start()
    for thread in forward_threads:
        thread.join()
    for _ in backward_threads:
        ready.put(None)
    for thread in backward_threads:
        thread.join()


answer_07_5 = pd_asgd
