"""The mistakes that the checks of lesson 12 must tell apart."""

import torch
import torch.nn.functional as F

import minilayup as lu

FINDINGS = []  # its figure lives in the browser


def learning(given=lambda x: x.detach(), compared=lambda h: h, told=lambda w: w, lower=True, times=1, **loss):
    """The function of exercise 12.2 with some of the faults."""

    def learn(blocks, feedback, x, y):
        for k, block in enumerate(blocks):
            x = block(given(x))
            last = k + 1 == len(blocks)
            if last or lower:
                logits = x if last else compared(x) @ told(feedback[k].weight)
                for _ in range(times):
                    F.cross_entropy(logits, y, **loss).backward(retain_graph=times > 1)

    return learn


def all_losses_at_once(blocks, feedback, x, y):
    """One graph for all blocks: torch does not complain."""
    total = 0
    for k, block in enumerate(blocks):
        x = block(x)
        total = total + F.cross_entropy(x @ feedback[k].weight if k + 1 < len(blocks) else x, y)
    total.backward()


def backpropagation(blocks, feedback, x, y):
    F.cross_entropy(torch.nn.Sequential(*blocks)(x), y).backward()


def imitating(blocks, feedback, x, y):
    """The feedback layer says what the output for a label is; both come closer."""
    for k, block in enumerate(blocks):
        x = block(x.detach())
        if k + 1 < len(blocks):
            F.mse_loss(x, feedback[k](F.one_hot(y, feedback[k].in_features).float())).backward()
        else:
            F.cross_entropy(x, y).backward()


def with_steps(blocks, feedback, x, y):
    learning()(blocks, feedback, x, y)
    for layer in (*blocks, *feedback):
        for p in layer.parameters():
            p.data -= 0.1 * p.grad


def untouched(blocks, feedback, x, y):
    """The stub as it is handed out."""
    for block in blocks:
        x = block(x)


MUTANTS = {
    "12.1": {
        "all work all the time": (0, "only while the line is full"),
        "over the work": (3 / 8, "over the work"),
        "the whole batch at once": (3 / 4, "one part"),
        "the share that works": (8 / 11, "in which a block works"),
        "in per cent": (300 / 11, "per cent"),
        "one block too many": (4 / 12, "draw a row"),
        "steps, not a share": (3, "between 0"),
    },
    "12.2": {
        "the input has its graph": (learning(given=lambda x: x), "given as its input"),
        "one graph for all blocks": (all_losses_at_once, "a gradient passes"),
        "backpropagation": (backpropagation, "a gradient passes"),
        "the output is detached": (learning(compared=lambda h: h.detach()), "block 1 learns nothing"),
        "all is detached": (learning(compared=lambda h: h.detach(), told=lambda w: w.detach()), "depends on no weight"),
        "fixed feedback": (learning(told=lambda w: w.detach()), "feedback layer 1 learns nothing"),
        "only the last block has a loss": (learning(lower=False), "only the last block"),
        "each loss twice": (learning(times=2), "2 times"),
        "a sum over the rows": (learning(reduction="sum"), "mean over the rows"),
        "feedback imitates": (imitating, "imitate"),
        "with steps": (with_steps, "takes the step"),
        "another loss": (learning(label_smoothing=0.5), "another one"),
        "nothing is done yet": (untouched, "no weight has a gradient"),
    },
    "12.3": {
        "backpropagation": ((lu.SGD(), 0.1), "limit of time"),
        "four threads that share weights": ((lu.Hogwild(4), 0.05), "limit of memory"),
        "weights for each batch under way": ((lu.Pipeline(4), 0.1), "limit of memory"),
        "more threads": ((lu.Greedy(5), 0.1), "limit of threads"),
        "much too careful": ((lu.Greedy(4), 0.001), "good one"),
        "far beyond the border": ((lu.Greedy(4), 1000.0), "diverged"),
    },
}
