"""Test data for lesson 09: the wrong answers that its checks must recognize."""

import math
from functools import partial
from types import SimpleNamespace

import torch.nn.functional as F

import minilayup as lu


class OneMass:
    """The notebook's buggy rule, with one push-sum weight per worker instead of one per layer."""

    def __init__(self, workers, layers):
        self.mass = [1.0] * workers

    def send(self, i, layer, x):
        self.mass[i] /= 2
        return x, self.mass[i]

    def receive(self, j, layer, x, message):
        self.mass[j] += message[1]
        return x + (message[0] - x) * message[1] / self.mass[j]


class HalvedOnce(OneMass):
    """A rule with one push-sum weight per worker, halved only by a batch's last send (layer 0)."""

    def send(self, i, layer, x):
        half = self.mass[i] / 2
        if layer == 0:
            self.mass[i] = half
        return x, half

    def receive(self, j, layer, x, message):
        total = self.mass[j] + message[1]
        if layer == 0:
            self.mass[j] = total
        return x + (message[0] - x) * message[1] / total


class Midpoint(OneMass):
    """A rule that ignores push-sum weights and moves only the receiver, to the midpoint."""

    def receive(self, j, layer, x, message):
        return (x + message[0]) / 2


class NoMassSent(OneMass):
    """A rule whose messages carry zero push-sum weight."""

    def send(self, i, layer, x):
        return x, 0.0


class AliasedMasses:
    """A rule with one push-sum weight per layer, but whose workers all share one list of them."""

    def __init__(self, workers, layers):
        self.mass = [[1.0] * layers] * workers

    def send(self, i, layer, x):
        self.mass[i][layer] /= 2
        return x, self.mass[i][layer]

    def receive(self, j, layer, x, message):
        self.mass[j][layer] += message[1]
        return x + (message[0] - x) * message[1] / self.mass[j][layer]


class MassInFirstLayerOnly(AliasedMasses):
    """A rule whose other layers end as NaN."""

    def __init__(self, workers, layers):
        self.mass = [[1.0] + [math.nan] * (layers - 1) for _ in range(workers)]


class Typo(OneMass):
    """A rule that raises an `AttributeError`."""

    def send(self, i, layer, x):
        return x, self.masses[i]


def layup(actions, peer_of=None, after=lambda *worker: None, **options):
    """Return a worker loop for exercise 09.4, structured like a typical student answer.

    Args:
        actions: One character per action on each layer. "w" updates it, "p" sends it, "g" fetches the peer's layer,
            "2" skips the remaining actions for all layers but layer 2, and "?" skips them if there is no peer.
        peer_of: A function (worker, rng) that picks a batch's peer. Defaults to a random peer, as in LayUp.
        after: A function (run, worker, peer, layers) to call after each backward pass.
        options: Keyword arguments for `Run.write`.
    """

    def work(run, i, replicas):
        def on_layer(view, layer, grads):
            for action in actions:
                if action == "w":
                    run.write(view, layer, grads, **options)
                elif (action == "2" and layer.index != 2) or (action == "?" and peer is None):
                    return
                elif action == "p" and peer is not None:
                    run.put(i, peer, layer)
                elif action == "g" and peer is not None:
                    run.put(peer, i, layer)

        view = run.view(replicas[i], on_layer)
        for batch in run.batches(i):
            peer = peer_of(i, run.random(i)) if peer_of else run.random(i).choice([j for j in range(4) if j != i])
            view.backward(view.forward(batch))
            after(run, i, peer, replicas[i].layers)

    return work


def if_peer(i, rng):
    """Pick a peer like code that tests ``if peer:``, which mistakes worker 0 for no peer."""
    return rng.choice([j for j in range(4) if j != i]) or None


def sometimes(probability):
    """Return a function that picks a random peer with this probability, and otherwise None."""
    return lambda i, rng: rng.choice([j for j in range(4) if j != i]) if rng.random() < probability else None


def send_first_two(run, i, peer, layers):
    send_all(run, i, peer, layers[:2])


def send_all(run, i, peer, layers):
    for layer in layers:
        run.put(i, peer, layer)


def all_reduce(run, i, peer, layers):
    """Synchronize all workers with an all-reduce."""
    run.all_reduce(i, [layer.flat for layer in layers])


def send_layer_index(run, i, peer, layers):
    run.put(i, peer, 2)


def sgd(parameter, lr):
    parameter.data -= lr * parameter.grad
    parameter.grad = None


def average(own, other):
    half = (own.data - other.data) / 2
    own.data -= half
    other.data += half


def layup_step(update=sgd, exchange=average, order="ue|", find_peer=lambda state: state.peer, loss=F.cross_entropy):
    """Return an answer to exercise 09.5, which is correct with the default arguments.

    Args:
        update: A function (parameter, lr) that takes the SGD step.
        exchange: A function (own parameter, peer's parameter) that averages them.
        order: "u" updates and "e" exchanges. Actions before "|" run in the hook, the others after the backward pass.
        find_peer: A function that picks the peer from the worker's state, or from the state that all workers share.
        loss: The loss function.
    """
    in_hook, after_pass = order.split("|")
    shared = SimpleNamespace(peer=None)

    def make_step(i, replicas, lr):
        parameters = [list(replica.parameters()) for replica in replicas]
        state = SimpleNamespace(peer=None, shared=shared, worker=i)

        def apply(actions, index, parameter):
            for action in actions:
                if action == "u":
                    update(parameter, lr)
                elif (peer := find_peer(state)) is not None:
                    exchange(parameter, parameters[peer][index])

        for index, parameter in enumerate(parameters[i]):
            parameter.register_post_accumulate_grad_hook(partial(apply, in_hook, index))

        def step(x, y, peer):
            state.peer = shared.peer = peer
            loss(replicas[i](x), y).backward()
            for index, parameter in enumerate(parameters[i]):
                apply(after_pass, index, parameter)

        return step

    return make_step


def keep_gradient(parameter, lr):
    parameter.data -= lr * parameter.grad


def average_in_sequence(own, other):
    own.data.lerp_(other.data, 0.5)
    other.data.lerp_(own.data, 0.5)


def share_midpoint(own, other):
    own.data = other.data = (own.data + other.data) / 2


def swap(own, other):
    own.data, other.data = other.data, own.data


def average_detached(own, other):
    half = (own - other) / 2
    own.detach().sub_(half)
    other.detach().add_(half)


def register_every_step(i, replicas, lr):
    return lambda x, y, peer: layup_step()(i, replicas, lr)(x, y, peer)


def average_with_old_copy(i, replicas, lr):
    """Compute each update from a copy of the weights made before the backward pass."""
    copies = {}

    def update(parameter, lr):
        parameter.data.copy_(copies[parameter])
        sgd(parameter, lr)

    inner = layup_step(update)(i, replicas, lr)

    def step(x, y, peer):
        copies.update({parameter: parameter.detach().clone() for parameter in replicas[i].parameters()})
        inner(x, y, peer)

    return step


def bind_index_late(i, replicas, lr):
    """Use the last parameter's index in every hook, as a closure over a loop variable does."""
    last = [list(replica.parameters())[-1] for replica in replicas]
    return layup_step(exchange=lambda own, other: average(own, last[(i + 1) % len(replicas)]))(i, replicas, lr)


def average_with_old_peer(i, replicas, lr):
    """Average with a copy of the peer's weights made before the backward pass."""
    copies = {}

    def exchange(own, other):
        own.data.lerp_(copies[other], 0.5)
        other.data.copy_(own.data)

    inner = layup_step(exchange=exchange)(i, replicas, lr)

    def step(x, y, peer):
        copies.update({other: other.detach().clone() for replica in replicas for other in replica.parameters()})
        inner(x, y, peer)

    return step


def find_parameter_by_shape(i, replicas, lr):
    owners = {parameter: replica for replica in replicas for parameter in replica.parameters()}

    def exchange(own, other):
        average(own, next(parameter for parameter in owners[other].parameters() if parameter.shape == own.shape))

    return layup_step(exchange=exchange)(i, replicas, lr)


RIGHT = {"average": 7.4, "push-sum": 25, "mass": 55.6}

MUTANTS = {
    "09.1": {
        "equal weights imply equal shares": (RIGHT | {"average": 25}, "equally many steps"),
        "samples per second decide": (RIGHT | {"push-sum": 7.4}, "weights each step"),
        "share of steps equals share of push-sum weight": (RIGHT | {"push-sum": 55.6}, "how many steps"),
        "masses stay equal": (RIGHT | {"mass": 25}, "gives half"),
        "the straggler has little push-sum weight": (RIGHT | {"mass": 7.4}, "other way around"),
        "worker 2 at full speed": (RIGHT | {"average": 6.25, "mass": 62.5}, "worker 2 as well"),
        "not in percent": ({"average": 0.074, "push-sum": 0.25, "mass": 0.556}, "percent"),
    },
    "09.2": {  # Above a rate of 0.2, training is chaotic, and rounding decides the drift and the hint.
        "no communication": ((lu.LayUp(4, probability=0.0), 0.1), "own labels"),
        "no drift at all": ((lu.SyncSGD(4), 0.2), "wait"),
        "the least drift that gossip has": ((lu.LayUp(4, probability=1.0), 0.1), "how much drift"),
        "push-sum": ((lu.LayUp(4, exchange="push-sum"), 0.1), "fast workers' steps"),
        "push-sum with a small rate": ((lu.LayUp(4, exchange="push-sum"), 0.05), "fast workers' steps"),
        "push-sum with a large rate": ((lu.LayUp(4, exchange="push-sum"), 0.2), "fast workers' steps"),
        "few exchanges at a large rate": ((lu.LayUp(4, probability=0.05), 0.2), "depends on the learning rate"),
        "shared memory": ((lu.Hogwild(4), 0.05), "its own memory"),
        "five workers": ((lu.LayUp(5), 0.1), "cluster"),
    },
    "09.3": {
        "unrepaired": (OneMass, "sending another layer"),
        "one mass, halved once for each batch": (HalvedOnce, "sending another layer"),
        "no mass at all": (Midpoint, "print all masses"),
        "one list for all workers": (AliasedMasses, "print all masses"),
        "NaN in the later layers": (MassInFirstLayerOnly, "nan"),
        "a typo": (Typo, "self.masses[i]"),
        "messages without mass": (NoMassSent, "print all masses"),
    },
    "09.4": {
        "updates but never sends": (layup("w"), "none is sent"),
        "sends but never updates": (layup("p"), "updates no layer"),
        "sends before it updates": (layup("pw"), "before it is updated"),
        "sends after the backward pass": (layup("w", after=send_all), "sent after the backward pass"),
        "sends to itself": (layup("wp", lambda i, rng: rng.randrange(4)), "to itself"),
        "sends one layer only": (layup("w2p"), "sends only layer 2"),
        "updates one layer only": (layup("2wp"), "updates only layer 2"),
        "updates twice": (layup("wwp"), "updates layer 2, updates layer 2"),
        "sends twice": (layup("wpp"), "sends layer 2, sends layer 2"),
        "sends two layers after the backward pass": (layup("w2p", after=send_first_two), "after the backward pass"),
        "gossips in half of the batches": (layup("wp", sometimes(0.5)), "in every batch"),
        "gossips in most batches": (layup("wp", sometimes(0.9)), "in every batch"),
        "skips a batch without a peer": (layup("?wp", sometimes(0.9)), "neither updates nor sends"),
        "sends the peer's layer": (layup("wg"), "another worker's layer"),
        "mistakes worker 0 for no peer": (layup("wp", if_peer), "0 as false"),
        "draws a peer once": (layup("wp", lambda i, rng: (i + 1) % 4), "same peer"),
        "sends a layer index": (layup("w", after=send_layer_index), "run.put(i, peer, 2)"),
        "a typo in the loop": (layup("wp", lambda i, rng: rng.choise([0, 1])), "rng.choise("),
        "a typo in the hook": (layup("wp", scael=1), "run.write(view, layer, grads, **options)"),
        "rarely communicates": (layup("wp", lambda i, rng: rng.choice([(i + 1) % 4, *[None] * 49])), "in every batch"),
        "steps that are too short": (layup("wp", scale=0.1), "learns too slowly"),
        "waits for all": (layup("wp", after=all_reduce), "does a worker wait"),
        "no function": (lu.LayUp(4), "the function itself"),
    },
    "09.5": {
        "returns no step": (lambda i, replicas, lr: None, "return step"),
        "no backward pass": (lambda i, replicas, lr: lambda x, y, peer: None, "loss.backward()"),
        "sums the loss": (layup_step(loss=partial(F.cross_entropy, reduction="sum")), "cross-entropy"),
        "updates out of place": (layup_step(lambda p, lr: p - lr * p.grad), "rebinds"),
        "gradient ascent": (layup_step(lambda p, lr: sgd(p, -lr)), "sign"),
        "another learning rate": (layup_step(lambda p, lr: sgd(p, 0.1)), "given learning rate"),
        "keeps the gradient": (layup_step(keep_gradient), "clear the gradient"),
        "registers hooks in every step": (register_every_step, "register them once"),
        "never sees the peer": (layup_step(find_peer=lambda state: None), "nonlocal"),
        "mistakes worker 0 for no peer": (layup_step(find_peer=lambda state: state.peer or None), "0 as false"),
        "ignores peer=None": (layup_step(find_peer=lambda state: (state.worker + 1) % 3), "no exchange"),
        "a fixed peer": (layup_step(find_peer=lambda state: state.peer and 2), "peer of the current step"),
        "a global peer": (layup_step(find_peer=lambda state: state.shared.peer), "global peer"),
        "one-sided push": (layup_step(exchange=lambda a, b: b.data.lerp_(a.data, 0.5)), "only in the peer's"),
        "one-sided pull": (layup_step(exchange=lambda a, b: a.data.lerp_(b.data, 0.5)), "only in the worker's"),
        "averages in sequence": (layup_step(exchange=average_in_sequence), "difference once"),
        "swaps": (layup_step(exchange=swap), "exactly halfway"),
        "ties the replicas": (layup_step(exchange=share_midpoint), "share the memory"),
        "exchanges before it updates": (layup_step(order="eu|"), "SGD step first"),
        "updates after the pass": (layup_step(order="|ue"), "whole-model update"),
        "exchanges after the pass": (layup_step(order="u|e"), "whole-model exchange"),
        "trips autograd's version check": (layup_step(exchange=average_detached), "through .data"),
        "overwrites a concurrent exchange": (average_with_old_copy, "out of date"),
        "overwrites the peer's concurrent update": (average_with_old_peer, "out of date"),
        "finds the peer's parameter by its shape": (find_parameter_by_shape, "layer 2's bias"),
        "binds the index late": (bind_index_late, "functools.partial"),
        "a typo in the hook": (layup_step(lambda p, lr: p.data.sub_(lr * p.gard)), "p.gard"),
    },
}
