"""torchrun on three hosts: an ordinary run, a slow cable, and a host that is gone in the middle of a run."""

import json
import os
import sys
import time
from pathlib import Path

import pytest

from minilayup.experiments.benchmarks import multinode as bench_hosts

pytestmark = pytest.mark.hosts

RANK_RUN = str(Path(__file__).parents[2] / "support" / "rank_run.py")
SOON = 10  # seconds after which synchronous ranks have ended that have lost one


def torchrun(network, *command):
    """Three hosts, on each of which torchrun starts one rank."""
    return [
        network.start(
            [
                sys.executable, "-m", "torch.distributed.run", "--nnodes", "3", "--node-rank", str(number),
                "--master-addr", network.address(0), *command,
            ],
            {**os.environ, "OMP_NUM_THREADS": "1"},
        )
        for number in range(3)
    ]  # fmt: skip


def heard(host, words):
    """The first line that a host says with these words in it; torchrun itself may go on for minutes after that."""
    said = []
    for line in host.stdout:
        if words in line:
            return line
        said.append(line)
    raise AssertionError("".join(said))


def results(hosts):
    """What the ranks say of their run, as `rank_run.py` prints it."""
    lines = [heard(host, '{"rank": ') for host in hosts]
    return [json.loads(line[line.index("{") :]) for line in lines]


def lose(network, hosts, number, how):
    """Lose a host as soon as it trains."""
    heard(hosts[number], "training\n")
    if how == "killed":
        hosts[number].kill()
    else:
        network.unplug(number)


def test_a_run_ends_on_all_hosts_and_every_gradient_is_counted_once(network, tmp_path):
    hosts = torchrun(
        network, "-m", "minilayup", "train", "layup", "--engine", "torchrun", "--model", "mlp", "--samples", "20000",
        "--out", str(tmp_path),
    )  # fmt: skip
    said = [host.communicate()[0] for host in hosts]
    assert [host.returncode for host in hosts] == [0, 0, 0], said
    assert ["LayUp(workers=3)" in text for text in said] == [True, False, False]
    run = json.loads((tmp_path / "result.json").read_text())
    assert 20_000 <= run["samples"] == 64 * run["updates"] and run["merges"] > 0 and run["lost_workers"] == {}
    layers = 4
    assert sum(run["staleness"].values()) == layers * run["updates"]


def test_nobody_waits_for_a_host_with_a_slow_cable(network):
    width, mbits = 8000, 50
    hosts = torchrun(network, RANK_RUN, "push-sum", "seconds=4", f"width={width}")
    network.slow_down(1, mbits)
    said = results(hosts)
    put = 4 * width * (20 + 1 + 2 + 5)  # bytes that follow a batch which is exchanged: every second one
    carried = mbits / 8 * 1e6 * said[0]["seconds"] / put
    own = [said[0]["writes"] - said[1]["writes"] - said[2]["writes"], said[1]["writes"], said[2]["writes"]]
    assert min(own) > 4 * carried  # had it waited for the cable, each fourth batch would have gone over it
    assert all(rank["own_skipped"] > 0 for rank in said)
    assert said[0]["mass"] == [3.0] * 3 and said[0]["lost"] == {}


@pytest.mark.parametrize(("rule", "number", "how"), [("push-sum", 0, "killed"), ("average", 1, "unplugged")])
def test_layup_goes_on_without_a_host(network, rule, number, how):
    hosts = torchrun(network, RANK_RUN, rule, "seconds=5", "silence=3")
    lose(network, hosts, number, how)
    said = results(hosts[:number] + hosts[number + 1 :])
    why = said[0]["lost"][str(number)]
    assert {"killed": "closed its connection", "unplugged": "was silent for 3 s"}[how] in why
    assert "its mass" in why and "a layer, is written off" in why
    masses = said[0]["masses"]
    assert masses[number] == [0.0] * 3 and all(s["masses"] == masses and s["head"] == said[0]["head"] for s in said)
    mean = [sum(masses[s["rank"]][0] * s["own"][k] for s in said) for k in range(200)]
    assert said[0]["head"] == pytest.approx(mean, abs=1e-6)


@pytest.mark.parametrize("how", ["killed", "unplugged"])
@pytest.mark.parametrize("method", ["sync-sgd", "ddp"])
def test_synchronous_methods_end_and_name_the_rank(network, method, how):
    hosts = torchrun(network, RANK_RUN, method, "seconds=60")
    lose(network, hosts, 1, how)
    lost_at = time.monotonic()
    for host in (hosts[0], hosts[2]):
        assert "rank 1 " in heard(host, "cannot go on without it")
        heard(host, "failed (exitcode: 1)")  # torchrun says so of the rank; itself it takes a little longer
    assert time.monotonic() - lost_at < SOON


def test_the_performance_figure_can_be_measured():
    figure = bench_hosts.hosts(1, tiny=True)
    assert figure.met is not None and figure.median > 0
