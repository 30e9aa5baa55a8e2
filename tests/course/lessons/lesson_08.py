"""Test data for lesson 08: the findings its figure must show and the wrong answers its checks must recognize."""

import math
import statistics

import networkx as nx

from minilayup import theory
from minilayup.course import stored
from minilayup.course.figures.gossip_steps import Gossip, contraction


def hub_is_underweighted(data):
    """Check that the star's hub contributes 2% on average, as computed, and never reaches its fair share."""
    shares = []
    for seed in range(150):
        gossip = Gossip("one-sided push", "star", 8, seed)
        for _ in range(60):
            gossip.step()
        shares.append(100 * gossip.state().mean)
    error = statistics.stdev(shares) / len(shares) ** 0.5
    return abs(data["say"] - 2) < 1e-9 and abs(statistics.fmean(shares) - 2) < 3 * error and max(data["ends"]) < 12.5


def mean_is_conserved(data):
    """Check that the mean, including messages in flight, is conserved after every step."""
    return len(data["means"]) > 50 and all(abs(mean - 12.5) < 1e-9 for mean in [*data["means"], *data["ends"]])


def replicas_reach_consensus(data):
    return data["gaps"][-1] < data["gaps"][0] / 100


def mean_varies_by_seed(data):
    """Check that the mean is conserved only in expectation: individual runs end far below and far above it."""
    return abs(data["say"] - 12.5) < 1e-9 and min(data["ends"]) < 3 and max(data["ends"]) > 40


def topology_sets_convergence_rate(_):
    """Check that variance shrinks at the `contraction` rate on the complete graph, and at least that fast on a ring."""
    for graph, low in (("complete", 0.8), ("ring", 0.0)):
        variances = []
        for seed in range(200):
            gossip = Gossip("pair average", graph, 8, seed, delay=0)
            for _ in range(15):
                gossip.step()
            variances.append(statistics.pvariance(gossip.state().values) * 64 / 7)  # The initial variance is 7/64.
        if not low < statistics.fmean(variances) / contraction(graph, 8) ** 15 < 1.2:
            return False
    return math.isclose(contraction("complete", 8), theory.pair_contraction(8))


def training_confirms_findings(_):
    """Check the stored runs: the hub's share under each exchange rule, and the accuracy without communication."""
    results = stored("lesson08")
    star = results["say"]["star"]
    iid = results["rungs"]["alike"]
    non_iid = results["rungs"]["sorted"]
    shares = [star[rule]["mean"] for rule in ("one_sided", "average", "push_sum")]
    return (
        shares[0] < 0.15 < 0.19 < shares[1] < 0.21 < 0.45 < shares[2]
        and iid["never"]["score"]["mean"] > iid["sync"]["score"]["mean"] - 0.05
        and max(non_iid["never"]["score"]["runs"]) < min(non_iid["gossip"]["score"]["runs"]) - 0.3
    )


FINDINGS = [
    ("GossipGraph rule='one-sided push' graph=star", hub_is_underweighted),
    ("GossipGraph rule='one-sided push' graph=complete", mean_varies_by_seed),
    ("GossipGraph rule='pair average' graph=star", mean_is_conserved),
    ("GossipGraph rule='pair average' graph=complete", replicas_reach_consensus),
    ("GossipGraph rule=push-sum graph=star", mean_is_conserved),
    ("GossipGraph rule='pair average' graph=ring lost=16", mean_is_conserved),
    ("GossipGraph rule=push-sum graph=complete lost=16", lambda data: abs(data["means"][-1] - 12.5) > 0.5),
    ("GossipGraph", topology_sets_convergence_rate),
    ("GossipGraph", training_confirms_findings),
]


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
