"""Test data for lesson 12: the wrong answers that its checks must recognize."""

import torch
import torch.nn.functional as F

import minilayup as lu


def buggy_learn(
    on_input=lambda x: x.detach(), on_output=lambda h: h, on_feedback=lambda w: w, local_losses=True, times=1, **loss
):
    """Return an answer to exercise 12.2 with the selected bugs."""

    def learn(blocks, feedback, x, y):
        for k, block in enumerate(blocks):
            x = block(on_input(x))
            last = k + 1 == len(blocks)
            if last or local_losses:
                logits = x if last else on_output(x) @ on_feedback(feedback[k].weight)
                for _ in range(times):
                    F.cross_entropy(logits, y, **loss).backward(retain_graph=times > 1)

    return learn


def all_losses_at_once(blocks, feedback, x, y):
    """Build one graph across all blocks, a mistake for which autograd raises no error."""
    total = 0
    for k, block in enumerate(blocks):
        x = block(x)
        total = total + F.cross_entropy(x @ feedback[k].weight if k + 1 < len(blocks) else x, y)
    total.backward()


def backpropagation(blocks, feedback, x, y):
    F.cross_entropy(torch.nn.Sequential(*blocks)(x), y).backward()


def imitating(blocks, feedback, x, y):
    """Train each block's output and its feedback layer's prediction from the label toward each other."""
    for k, block in enumerate(blocks):
        x = block(x.detach())
        if k + 1 < len(blocks):
            F.mse_loss(x, feedback[k](F.one_hot(y, feedback[k].in_features).float())).backward()
        else:
            F.cross_entropy(x, y).backward()


def with_steps(blocks, feedback, x, y):
    buggy_learn()(blocks, feedback, x, y)
    for layer in (*blocks, *feedback):
        for p in layer.parameters():
            p.data -= 0.1 * p.grad


def three_stages(blocks, feedback, x, y):
    buggy_learn()(blocks[:3], feedback, x, y)


def balanced_classes(blocks, feedback, x, y):
    """Weight each class by its inverse frequency, which changes nothing if all classes are equally frequent."""
    buggy_learn(weight=1 / y.bincount(minlength=feedback[0].in_features).clamp(min=1))(blocks, feedback, x, y)


def untouched(blocks, feedback, x, y):
    """Run only the forward pass, like the notebook's stub."""
    for block in blocks:
        x = block(x)


MUTANTS = {
    "12.1": {
        "all work all the time": (0, "only while the pipeline is full"),
        "idle time divided by busy time": (3 / 8, "divided by busy time"),
        "the whole batch at once": (3 / 4, "without micro-batches"),
        "the busy fraction": (8 / 11, "utilization"),
        "a percentage": (300 / 11, "percentage"),
        "one stage too many": (4 / 12, "draw a row"),
        "time slots instead of a fraction": (3, "between 0"),
    },
    "12.2": {
        "the input has its graph": (buggy_learn(on_input=lambda x: x), "its own autograd graph"),
        "one graph for all stages": (all_losses_at_once, "crosses a stage boundary"),
        "backpropagation": (backpropagation, "crosses a stage boundary"),
        "the output is detached": (buggy_learn(on_output=lambda h: h.detach()), "stages[0] has no gradient"),
        "all is detached": (
            buggy_learn(on_output=lambda h: h.detach(), on_feedback=lambda w: w.detach()),
            "does not depend on any parameter",
        ),
        "fixed feedback": (buggy_learn(on_feedback=lambda w: w.detach()), "feedback[0] has no gradient"),
        "only the last stage has a loss": (buggy_learn(local_losses=False), "stages[0] has no gradient"),
        "each loss twice": (buggy_learn(times=2), "2 times"),
        "a sum over the samples": (buggy_learn(reduction="sum"), "23 samples: the gradient of stages[0] is 23 times"),
        "feedback imitates": (imitating, "reproduce"),
        "with steps": (with_steps, "takes the optimizer step"),
        "another loss": (buggy_learn(label_smoothing=0.5), "wrong direction"),
        "nothing is done yet": (untouched, "stages[0] has no gradient"),
        "exactly three stages": (three_stages, "with 5 stages"),
        "weighted classes": (balanced_classes, "wrong direction"),
        "another activation before the logits": (buggy_learn(on_output=F.relu), "wrong direction"),
        "another activation between the stages": (
            buggy_learn(on_input=lambda x: x.detach().relu() if x.grad_fn else x),
            "stages[1]",
        ),
        "NaN gradients": (buggy_learn(on_output=lambda h: h * torch.nan), "NaN or infinite"),
    },
    "12.3": {
        "backpropagation": ((lu.SGD(), 0.1), "time limit"),
        "four threads that share weights": ((lu.Hogwild(4), 0.05), "memory limit"),
        "stashed weights for each batch in flight": ((lu.Pipeline(4), 0.1), "memory limit"),
        "more threads": ((lu.Greedy(5), 0.1), "thread limit"),
        "learning rate too small": ((lu.Greedy(4), 0.001), "the learning rate"),
        "far above the stability threshold": ((lu.Greedy(4), 1000.0), "diverged"),
    },
}
