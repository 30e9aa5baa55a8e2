"""Runs on three hosts in separate network namespaces, with slow links and failing hosts. Run ``make test-hosts``."""

import json
import os
import sys
import time

import pytest
import rank_run
from ranks import format_options

from minilayup.experiments.benchmarks import multinode
from minilayup.experiments.benchmarks.network import NoNetwork, VirtualNetwork, _configure
from minilayup.runtime.network.rendezvous import Ranks

pytestmark = pytest.mark.hosts

MAX_SECONDS_TO_STOP = 10  # For synchronous ranks after a host fails, with the default timeouts.


@pytest.fixture
def network():
    """Yield a virtual network whose hosts are killed after the test."""
    try:
        network = VirtualNetwork()
    except NoNetwork as error:
        pytest.skip(f"Network namespaces are unavailable: {error}")
    with network:
        yield network


def start_with_torchrun(network, *command):
    """Start three hosts, on each of which torchrun launches one rank."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes=3", f"--master-addr={network.address(0)}"]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    return [network.start([*torchrun, f"--node-rank={rank}", *command], environment) for rank in range(3)]


def start_rank(network, rank, method, **options):
    """Start a host that runs ``rank_run.py`` directly, which takes half the startup time of torchrun."""
    ranks = Ranks(rank=rank, ranks=3, local=0, here=1, address=network.address(0), port=29500)
    environment = {**os.environ, **ranks.environment(), "OMP_NUM_THREADS": "1"}
    return network.start([sys.executable, rank_run.__file__, method, *format_options(**options)], environment)


def read_until(host, text):
    """Return a host's first output line that contains ``text``. torchrun itself may keep running for minutes."""
    skipped = []
    for line in host.stdout:
        if text in line:
            return line
        skipped.append(line)
    raise AssertionError("".join(skipped))


def read_reports(hosts):
    """Return the JSON report that ``rank_run.py`` prints on each host."""
    lines = [read_until(host, '{"rank": ') for host in hosts]
    return [json.loads(line[line.index("{") :]) for line in lines]


def fail_host(network, victim, fault):
    """Kill or unplug a host once it has reached `rank_run.FAULT_STEP`, and return the other hosts."""
    survivors = list(network.hosts)
    host = survivors.pop(victim)
    read_until(host, "ready for the fault")
    if fault == "kill":
        host.kill()
    else:
        _configure(network._switch, f"ip link set port{victim} down")  # Silently drops all further traffic.
    return survivors


def test_cli_run_finishes_on_all_hosts_and_counts_every_gradient_once(network, tmp_path):
    train = "-m minilayup train layup --engine torchrun --model mlp --samples 6000".split()
    hosts = start_with_torchrun(network, *train, "--out", str(tmp_path))
    outputs = [host.communicate()[0] for host in hosts]
    assert [host.returncode for host in hosts] == [0, 0, 0], outputs
    assert ["LayUp(workers=3)" in output for output in outputs] == [True, False, False]

    result = json.loads((tmp_path / "result.json").read_text())
    assert result["samples"] >= 6000
    assert result["samples"] == 64 * result["updates"]
    assert result["merges"] > 0
    assert result["lost_workers"] == {}
    layers = 4
    assert sum(result["staleness"].values()) == layers * result["updates"]


@pytest.mark.exhaustive
def test_no_rank_waits_for_a_slow_link(network):
    width = 8000
    mbits = 50
    for rank in range(3):
        start_rank(network, rank, "push-sum", seconds=4, width=width)
        if rank == 1:  # Training cannot begin before rank 2 has started.
            network.slow_down(rank, mbits)
    leader, *followers = read_reports(network.hosts)

    model_bytes = 4 * width * (20 + 1 + 2 + 5)
    models_carried = mbits / 8 * 1e6 * leader["seconds"] / model_bytes
    follower_steps = [report["traced_updates"] for report in followers]
    leader_steps = leader["traced_updates"] - sum(follower_steps)
    # Every second step sends the model to one of two peers, so at least a quarter of a rank's steps use the slow link.
    assert min(leader_steps, *follower_steps) > 4 * models_carried
    assert all(report["local_skipped"] > 0 for report in [leader, *followers])
    assert leader["total_mass"] == [3.0] * 3
    assert leader["lost"] == {}


@pytest.mark.exhaustive
@pytest.mark.parametrize("method", ["sync-sgd", "ddp"])
def test_collective_that_outlasts_every_timeout_loses_no_rank(network, method):
    for rank in range(3):
        start_rank(network, rank, method, samples=24, width=12_000, silence=3, patience=1.5)
        if rank == 1:
            network.slow_down(rank, mbits=4)  # The all-reduce sends 1.8 MB each way.
    for report in read_reports(network.hosts):
        assert report.get("lost") == {}, report


@pytest.mark.ci_cases("unplug")
@pytest.mark.parametrize(
    ("exchange", "victim", "fault", "silence", "expected_reason"),
    [
        pytest.param("push-sum", 0, "kill", None, "disconnected unexpectedly", id="kill"),
        pytest.param("average", 1, "unplug", None, "was unreachable for 6 s", id="unplug"),
        pytest.param("average", 1, "unplug", 9, "sent no heartbeat for 9 s", id="unplug-with-silence"),
    ],
)
def test_layup_survives_a_lost_host(network, exchange, victim, fault, silence, expected_reason):
    options = format_options(fault="external", victim=victim, silence=silence)
    start_with_torchrun(network, rank_run.__file__, exchange, *options)
    leader, follower = read_reports(fail_host(network, victim, fault))

    reason = leader["lost"][str(victim)]
    assert expected_reason in reason
    assert "its push-sum weight" in reason
    assert "per layer, is written off" in reason
    assert leader["masses"][victim] == [0.0] * 3
    assert min(leader["masses"][follower["rank"]]) > 0
    assert follower["masses"] == leader["masses"]
    assert follower["head"] == leader["head"]

    first_layer_masses = [masses[0] for masses in leader["masses"]]
    average = [
        sum(first_layer_masses[report["rank"]] * report["local_head"][index] for report in (leader, follower))
        for index in range(200)
    ]
    assert leader["head"] == pytest.approx(average, abs=1e-6)


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", ["kill", "unplug"])
@pytest.mark.parametrize("method", ["sync-sgd", "ddp"])
def test_synchronous_method_stops_and_names_the_lost_host(network, method, fault):
    start_with_torchrun(network, rank_run.__file__, method, *format_options(fault="external", victim=1))
    survivors = fail_host(network, victim=1, fault=fault)
    failure_time = time.monotonic()

    for host in survivors:
        assert "rank 1 " in read_until(host, "cannot continue")
        assert read_until(host, "failed (exitcode: 1)")
    assert time.monotonic() - failure_time < MAX_SECONDS_TO_STOP


@pytest.mark.exhaustive
def test_multinode_benchmark_runs(monkeypatch):
    monkeypatch.setattr(multinode, "BATCHES", (9, 9))
    benchmark = multinode.measure_multinode(1)
    assert benchmark.met is not None
    assert benchmark.median > 0
