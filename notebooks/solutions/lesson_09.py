"""Reference solutions for lesson 09."""

# %% 09.1
# A worker's contribution to the averaged model is its speed times its coefficient. Pairwise averaging weights all
# workers equally, so worker 3 contributes 0.2 out of 1 + 1 + 0.5 + 0.2. The push-sum weight (mass) is proportional to 1
# / speed, here 1, 1, 2 and 5, so worker 3 holds 5/9 of it. Speed times mass is then equal for all four workers.
answer_09_1 = {"average": 100 * 0.2 / 2.7, "push-sum": 100 / 4, "mass": 100 * 5 / 9}

# %% 09.2
# Pairwise averaging weights all steps equally. With one exchange per four batches instead of two, the replicas drift
# further apart but learn equally well.
import minilayup as lu

answer_09_2 = (lu.LayUp(4, probability=0.25), 0.1)


# %% 09.3
# If all layers share one push-sum weight (mass), sending one layer also reweights the others, whose values have not
# been sent. Each layer needs its own mass.
class Masses:
    def __init__(self, workers, layers):
        self.mass = [[1.0] * layers for _ in range(workers)]

    def send(self, i, layer, x):
        half = self.mass[i][layer] = self.mass[i][layer] / 2
        return x, half

    def receive(self, j, layer, x, message):
        other, mass = message
        total = self.mass[j][layer] = self.mass[j][layer] + mass
        return x + (other - x) * mass / total


answer_09_3 = Masses


# %% 09.4
# Draw one peer per batch. Update each layer first, so that the message includes the update, and send it immediately,
# during the backward pass. With a probability of 1, `run.draw_peer` always returns one of the other workers.
def my_layup(run, i, replicas):
    peer = None

    def on_layer(view, layer, grads):
        run.write(view, layer, grads)
        run.put(i, peer, layer)

    view = run.view(replicas[i], on_layer)
    for batch in run.batches(i):
        peer = run.draw_peer(i, probability=1.0)
        loss = view.forward(batch)
        view.backward(loss)


answer_09_4 = my_layup


# %% 09.5
# The hooks are registered once and read `current_peer`, which each step sets before its backward pass. Writing through
# `.data` bypasses autograd's check for in-place changes, which would fail if the peer is in the middle of a pass.
# Applying the same difference to both tensors conserves their sum and keeps the peer's concurrent updates.
from functools import partial

import torch.nn.functional as F


def make_layup_step(i, replicas, lr):
    parameters = [list(replica.parameters()) for replica in replicas]
    current_peer = None

    def on_gradient(index, parameter):
        own = parameter.data
        own -= lr * parameter.grad
        parameter.grad = None
        if current_peer is not None:
            other = parameters[current_peer][index].data
            midpoint = other + (own - other) / 2
            half = midpoint - other  # The change after rounding, which conserves the sum in bfloat16 too.
            own -= half
            other += half

    for index, parameter in enumerate(parameters[i]):
        parameter.register_post_accumulate_grad_hook(partial(on_gradient, index))

    def step(x, y, peer):
        nonlocal current_peer
        current_peer = peer
        F.cross_entropy(replicas[i](x), y).backward()

    return step


answer_09_5 = make_layup_step
