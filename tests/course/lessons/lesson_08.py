"""Test data for lesson 08: the wrong answers that its checks must recognize."""

import math

import networkx as nx


def midpoint(x, y, size_x, size_y):
    return (size_x * x + size_y * y) / (size_x + size_y)


def unrepaired(x, y, size_x, size_y):
    y = midpoint(x, y, size_x, size_y)
    return y, y


def unweighted(x, y, size_x, size_y):
    return (x + y) / 2, (y - x) / 2


def replies_with_difference(x, y, size_x, size_y):
    y = midpoint(x, y, size_x, size_y)
    return y, y - x


def nothing_moves(x, y, size_x, size_y):
    return y, 0.0


def add_reply(x, reply):
    return x + reply


def replies_with_receivers_change(x, y, size_x, size_y):
    new_y = midpoint(x, y, size_x, size_y)
    return new_y, new_y - y


def replies_with_distance(x, y, size_x, size_y):
    return midpoint(x, y, size_x, size_y), x - y


def fixed_weights(x, y, size_x, size_y):
    return replies_with_difference(x, y, 600, 200)


def forgets_y(x, y, size_x, size_y):
    return midpoint(x, y, size_x, size_y), midpoint(x, 0.0, size_x, size_y) - x


def remember_outside_reply(position):
    """Return an answer whose functions share a list of the sent values. ``settle`` removes the one at ``position``."""
    sent = []

    def receive(x, y, size_x, size_y):
        sent.append(x)
        return unrepaired(x, y, size_x, size_y)

    return receive, lambda x, reply: reply + x - sent.pop(position)


MUTANTS = {
    "08.1": {
        "a lost message does no harm": (3.0, "besides a number"),
        "the mass is not counted": (2.5, "how much mass"),
        "the plain mean": (11 / 3, "count the same"),
        "the last sender's value": (2.0, "each worker's value and mass"),
        "rounded the wrong way": (3.4, "each worker's value and mass"),
        "a string": ("three", "number"),
    },
    "08.2": {
        "the reply is the midpoint": ((unrepaired, lambda x, reply: reply), "concurrent update"),
        "one-sided": ((replies_with_difference, lambda x, reply: x), "new y is right"),
        "the wrong sign": ((replies_with_difference, lambda x, reply: x - reply), "new y is right"),
        "the old settle": ((replies_with_difference, lambda x, reply: reply), "new y is right"),
        "the old receive": ((unrepaired, add_reply), "new y is right"),
        "the receiver's change": ((replies_with_receivers_change, lambda x, reply: x - reply), "new y is right"),
        "a fixed ratio": ((replies_with_receivers_change, lambda x, reply: x - reply * 200 / 600), "new y is right"),
        "a fixed share": ((replies_with_distance, lambda x, reply: x - reply / 4), "new y is right"),
        "fixed weights": ((fixed_weights, add_reply), "these shard sizes"),
        "the reply forgets y": ((forgets_y, add_reply), "new y is right"),
        "the latest x in a global": (remember_outside_reply(-1), "different workers"),
        "the oldest x in a global": (remember_outside_reply(0), "different workers"),
        "not a number": ((replies_with_difference, lambda x, reply: math.nan), "nan"),
        "ignores the shard sizes": ((unweighted, add_reply), "these shard sizes"),
        "neither value changes": ((nothing_moves, add_reply), "apart"),
        "no reply": ((midpoint, add_reply), "two values"),
        "settle without a return": ((replies_with_difference, lambda x, reply: None), "new value of x"),
        "a typo": ((replies_with_difference, lambda x, reply: x + reply.rael), "reply.rael"),
        "one function": (replies_with_difference, "both functions"),
    },
    "08.3": {
        "a ring": (nx.cycle_graph(16), "a bound of 121"),
        "edges to the opposite worker": (nx.circulant_graph(16, [1, 8]), "only a few edges"),
        "a ladder: all shortcuts alike": (nx.circular_ladder_graph(8), "only a few edges"),
        "a star": (nx.star_graph(15), "too many neighbors"),
        "a complete graph": ("complete", "too many neighbors"),
        "a disconnected graph": (nx.disjoint_union(nx.cycle_graph(8), nx.cycle_graph(8)), "disconnected"),
    },
}
