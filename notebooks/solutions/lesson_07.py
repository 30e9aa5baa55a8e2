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
# Six Hogwild! threads process more samples (7,600 versus 6,400), but at learning rates that converge in time, their
# staleness makes accuracy vary by ten percentage points between seeds. Layer-wise updates reduce staleness. So does
# slack=0, which allows only one batch in flight per thread.
import minilayup as lu

answer_07_3 = (lu.PDASGD(forward=2, backward=4, slack=0), 0.06)

# %% 07.4
# Each `View` cycles through `free`, a forward pass, `ready` and a backward pass. Four views allow at most four batches
# in flight. The forward thread must close the queue, or the backward threads would block forever.


def two_queues(run):
    weights, free, ready = run.replica(), run.clock.queue(), run.clock.queue()
    for _ in range(4):
        free.put(run.view(weights, run.write))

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
