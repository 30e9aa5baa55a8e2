"""What lesson 09 shows, and the mistakes that its checks must tell apart."""

import pytest

import minilayup as lu
from minilayup.course import stored
from minilayup.course.figures.straggler_board import NAMES
from minilayup.course.lessons import ballot

SYNC, LAYUP, ALONE = (NAMES.index(name) for name in ("sync SGD (DDP)", "LayUp", "never talk"))


def a_slow_worker_costs_its_share(data):
    """Against four equal workers: the pair average at most half as long again, push-sum twice, waiting five times."""
    equal = stored("lesson09")["cells"]["skewed"]["x1"]["now"]
    assert data["rules"]["pair average"]["time"] < 1.5 * equal["average"]["time"]
    assert data["rules"]["push-sum"]["time"] > 2 * equal["push_sum"]["time"]
    return data["time"][SYNC] > 5 * equal["sync"]["time"]


def push_sum_suffers_at_the_same_speed(data):
    """Behind the pair average with each of the seeds."""
    average, push_sum = (data["rules"][rule] for rule in ("pair average", "push-sum"))
    assert all(one > other for one, other in zip(average["scores"], push_sum["scores"]))
    return data["lowest"] == "push-sum" and abs(average["speed"] / push_sum["speed"] - 1) < 0.01


def the_rules_count_what_theory_says(data):
    """The pair average each step once; push-sum equally many steps of each worker, and about half in all."""
    run = ballot.hold(lu.LayUp(4), {3: 10.0}, samples=200)
    assert ballot.counted(run) == pytest.approx(ballot.made(run), abs=1e-3) and sum(ballot.made(run)) == 200
    average, push_sum = (data["rules"][rule] for rule in ("pair average", "push-sum"))
    assert all(abs(count - made) < 1 for count, made in zip(average["counted"], average["made"]))
    return max(push_sum["counted"]) < 1.3 * min(push_sum["counted"]) and 0.35 < push_sum["share"] < 0.6


def speed_is_not_training(data):
    """Who never talks is as fast as LayUp and does not arrive; who waits is slow and does."""
    return data["speed"][ALONE] > 7 * data["speed"][SYNC] and data["time"][ALONE] is None and data["time"][SYNC]


def gossip_is_invisible_where_shares_are_alike(data):
    """Ten times LayUp's drift, in each layer, and within 5 points of its accuracy."""
    assert all(alone > 10 * layup for alone, layup in zip(data["drift"][ALONE], data["drift"][LAYUP]))
    return abs(data["score"][ALONE] - data["score"][LAYUP]) < 0.05


def nobody_stands_in_for_a_slow_worker_with_its_own_labels(data):
    """On sorted shares it costs the pair average several times the time, whatever the seed."""
    equal = stored("lesson09")["cells"]["sorted"]["x1"]["now"]["average"]
    return min(data["rules"]["pair average"]["times"]) > 2.5 * max(equal["times"])


def with_equal_workers_waiting_costs_nothing(data):
    """On sorted shares synchronous SGD is ahead."""
    return data["time"][SYNC] < data["time"][LAYUP] and data["score"][SYNC] > data["score"][LAYUP]


def lost_messages_take_the_mass_along(data):
    return data["rules"]["push-sum"]["score"] < data["rules"]["relaxed push-sum"]["score"] - 0.1


SLOW = 'StragglerBoard factor="10 times slower" messages="at once"'
FINDINGS = [
    (f"{SLOW} shares=skewed", a_slow_worker_costs_its_share),
    (f"{SLOW} shares=skewed", push_sum_suffers_at_the_same_speed),
    (f"{SLOW} shares=skewed", the_rules_count_what_theory_says),
    (f"{SLOW} shares=skewed", speed_is_not_training),
    (f"{SLOW} shares=alike", gossip_is_invisible_where_shares_are_alike),
    (f'{SLOW} shares="sorted by label"', nobody_stands_in_for_a_slow_worker_with_its_own_labels),
    (
        'StragglerBoard factor="as fast as the others" shares="sorted by label"',
        with_equal_workers_waiting_costs_nothing,
    ),
    (
        'StragglerBoard factor="10 times slower" messages="half are lost" shares=skewed',
        lost_messages_take_the_mass_along,
    ),
]


class OneMass:
    """One mass a worker, as in the notebook."""

    def __init__(self, workers, layers):
        self.mass = [1.0] * workers

    def send(self, i, layer, x):
        self.mass[i] /= 2
        return x, self.mass[i]

    def receive(self, j, layer, x, message):
        self.mass[j] += message[1]
        return x + (message[0] - x) * message[1] / self.mass[j]


class HalvedOnce(OneMass):
    """One mass a worker, which only a batch's last put (that of layer 0) halves."""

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
    """Without masses the receiver goes to the midpoint, and the sender stays."""

    def receive(self, j, layer, x, message):
        return (x + message[0]) / 2


class NoMassSent(OneMass):
    """What is sent weighs nothing."""

    def send(self, i, layer, x):
        return x, 0.0


def layup(does, peer_of=None, after=lambda *worker: None, **options):
    """A worker for 09.4 as most readers write it.

    does: for each layer, letter by letter: w writes it, p puts it, g gets the peer's, 2 ends here but for layer 2.
    peer_of: (worker, chance) -> the peer of a batch; default as LayUp does.
    after: (run, i, peer, layers), called when a backward pass is over.  options: of run.write."""

    def work(run, i, replicas):
        def on_layer(view, layer, grads):
            for letter in does:
                if letter == "w":
                    run.write(view, layer, grads, **options)
                elif letter == "2" and layer.index != 2:
                    return
                elif letter in "pg" and peer is not None:
                    run.put(*((i, peer) if letter == "p" else (peer, i)), layer)

        view = run.view(replicas[i], on_layer)
        for batch in run.batches(i):
            peer = peer_of(i, run.random(i)) if peer_of else run.random(i).choice([j for j in range(4) if j != i])
            view.backward(view.forward(batch))
            after(run, i, peer, replicas[i].layers)

    return work


def if_peer(i, chance):
    """What ``if peer:`` makes of the peers."""
    return chance.choice([j for j in range(4) if j != i]) or None


def put_all(run, i, peer, layers):
    for layer in layers:
        run.put(i, peer, layer)


def meet_all(run, i, peer, layers):
    """What synchronous workers do."""
    run.all_reduce(i, [layer.flat for layer in layers])


def put_a_number(run, i, peer, layers):
    run.put(i, peer, 2)


RIGHT = {"average": 7.4, "push-sum": 25, "mass": 55.6}

MUTANTS = {
    "09.1": {
        "an equal say is an equal part": (RIGHT | {"average": 25}, "equally many steps"),
        "samples per second decide": (RIGHT | {"push-sum": 7.4}, "has a say, too"),
        "who has the mass makes the steps": (RIGHT | {"push-sum": 55.6}, "how many steps"),
        "masses stay equal": (RIGHT | {"mass": 25}, "gives half"),
        "the slow one has little mass": (RIGHT | {"mass": 7.4}, "other way round"),
        "not in per cent": ({"average": 0.074, "push-sum": 0.25, "mass": 0.556}, "per cent"),
    },
    "09.2": {
        "the most samples a second": ((lu.LayUp(4, probability=0.0), 0.1), "own labels"),
        "no drift at all": ((lu.SyncSGD(4), 0.2), "wait"),
        "the least drift that gossip has": ((lu.LayUp(4, probability=1.0), 0.1), "how much drift"),
        "push-sum": ((lu.LayUp(4, exchange="push-sum"), 0.1), "whose steps"),
        "one memory for all": ((lu.Hogwild(4), 0.05), "its own memory"),
        "five workers": ((lu.LayUp(5), 0.1), "cluster"),
    },
    "09.3": {
        "as it was": (OneMass, "while the layer stays"),
        "one mass, halved once for each batch": (HalvedOnce, "while the layer stays"),
        "no mass at all": (Midpoint, "move less"),
        "messages without mass": (NoMassSent, "some mass"),
    },
    "09.4": {
        "writes and never puts": (layup("w"), "none is put"),
        "puts and never writes": (layup("p"), "who takes the step"),
        "puts before it writes": (layup("pw"), "before it is written"),
        "puts when the backward pass is over": (layup("w", after=put_all), "the backward pass is over"),
        "puts to itself, too": (layup("wp", lambda i, chance: chance.randrange(4)), "to itself"),
        "puts one layer only": (layup("w2p"), "only layer 2 ever is put"),
        "writes one layer only": (layup("2wp"), "only layer 2 ever is written"),
        "writes twice": (layup("wwp"), "one gradient, one step"),
        "sends the peer's layer": (layup("wg"), "another one's layer"),
        "takes worker 0 for nobody": (layup("wp", if_peer), "code take for"),
        "draws a peer once": (layup("wp", lambda i, chance: (i + 1) % 4), "one peer only"),
        "puts a number": (layup("w", after=put_a_number), "2 is no layer"),
        "hardly ever talks": (layup("wp", lambda i, chance: chance.choice([(i + 1) % 4, *[None] * 49])), "how often"),
        "steps that are too short": (layup("wp", scale=0.1), "a whole one"),
        "waits for all": (layup("wp", after=meet_all), "nobody has to"),
        "no function": (lu.LayUp(4), "the function itself"),
    },
}
