"""What lesson 08 shows, and the mistakes that its checks must tell apart."""

import math
import statistics

import networkx as nx

from minilayup import theory
from minilayup.course import stored
from minilayup.course.figures.gossip_steps import Gossip, contraction


def the_middle_is_forgotten(data):
    """On average 2 % of its start are left, as computed, and in none of the draws its fair share."""
    found = []
    for draw in range(150):
        gossip = Gossip("one-sided push", "star", 8, draw)
        for _ in range(60):
            gossip.step()
        found.append(100 * gossip.state().mean)
    error = statistics.stdev(found) / len(found) ** 0.5
    return abs(data["say"] - 2) < 1e-9 and abs(statistics.fmean(found) - 2) < 3 * error and max(data["ends"]) < 12.5


def the_mean_is_kept(data):
    """After every step, with messages on their way."""
    return len(data["means"]) > 50 and all(abs(mean - 12.5) < 1e-9 for mean in [*data["means"], *data["ends"]])


def they_agree(data):
    return data["gaps"][-1] < data["gaps"][0] / 100


def the_mean_is_luck(data):
    """Kept on average only: the draws end far below and far above."""
    return abs(data["say"] - 12.5) < 1e-9 and min(data["ends"]) < 3 and max(data["ends"]) > 40


def the_graph_says_how_soon(_):
    """Pair averages lower the variance as `contraction` says: on the complete graph so much, on others at least."""
    for graph, low in (("complete", 0.8), ("ring", 0.0)):
        left = []
        for draw in range(200):
            gossip = Gossip("pair average", graph, 8, draw, delay=0)
            for _ in range(15):
                gossip.step()
            left.append(statistics.pvariance(gossip.state().values) * 64 / 7)  # it was 7 / 64
        if not low < statistics.fmean(left) / contraction(graph, 8) ** 15 < 1.2:
            return False
    return math.isclose(contraction("complete", 8), theory.pair_contraction(8))


def training_shows_it(_):
    """Who has a say in training, and what replicas that never talk are worth, are stored measurements."""
    found = stored("lesson08")
    star, alike, unlike = found["say"]["star"], found["rungs"]["alike"], found["rungs"]["sorted"]
    shares = [star[rule]["mean"] for rule in ("one_sided", "average", "push_sum")]
    return (
        shares[0] < 0.15 < 0.19 < shares[1] < 0.21 < 0.45 < shares[2]
        and alike["never"]["score"]["mean"] > alike["sync"]["score"]["mean"] - 0.05
        and max(unlike["never"]["score"]["runs"]) < min(unlike["gossip"]["score"]["runs"]) - 0.3
    )


FINDINGS = [
    ("GossipGraph rule='one-sided push' graph=star", the_middle_is_forgotten),
    ("GossipGraph rule='one-sided push' graph=complete", the_mean_is_luck),
    ("GossipGraph rule='pair average' graph=star", the_mean_is_kept),
    ("GossipGraph rule='pair average' graph=complete", they_agree),
    ("GossipGraph rule=push-sum graph=star", the_mean_is_kept),
    ("GossipGraph rule='pair average' graph=ring lost=16", the_mean_is_kept),
    ("GossipGraph rule=push-sum graph=complete lost=16", lambda data: abs(data["means"][-1] - 12.5) > 0.5),
    ("GossipGraph", the_graph_says_how_soon),
    ("GossipGraph", training_shows_it),
]


def midpoint(x, y, rows_x, rows_y):
    return (rows_x * x + rows_y * y) / (rows_x + rows_y)


def as_it_stands(x, y, rows_x, rows_y):
    y = midpoint(x, y, rows_x, rows_y)
    return y, y


def rows_ignored(x, y, rows_x, rows_y):
    return (x + y) / 2, (y - x) / 2


def way_there(x, y, rows_x, rows_y):
    y = midpoint(x, y, rows_x, rows_y)
    return y, y - x


def nothing_moves(x, y, rows_x, rows_y):
    return y, 0.0


def added(x, answer):
    return x + answer


MUTANTS = {
    "08.1": {
        "a lost message does no harm": (3.0, "besides a number"),
        "the mass is not counted": (2.5, "how much mass"),
        "the plain mean": (11 / 3, "count the same"),
        "the last one's": (2.0, "each worker's number and mass"),
        "a text": ("three", "number"),
    },
    "08.2": {
        "the answer is the midpoint": ((as_it_stands, lambda x, answer: answer), "trained meanwhile"),
        "one-sided": ((way_there, lambda x, answer: x), "only one side"),
        "everyone counts the same": ((rows_ignored, added), "more rows"),
        "nobody moves": ((nothing_moves, added), "apart"),
        "one function": (way_there, "both functions"),
    },
    "08.3": {
        "a ring": (nx.cycle_graph(16), "hops"),
        "a ladder: all shortcuts alike": (nx.circular_ladder_graph(8), "hops"),
        "a centre after all": (nx.star_graph(15), "neighbours"),
        "everyone with everyone": ("complete", "neighbours"),
        "two islands": (nx.disjoint_union(nx.cycle_graph(8), nx.cycle_graph(8)), "disconnected"),
    },
}
