"""Jobs without a launcher's store stay apart on one port, and on one host they listen only on loopback."""

import gc
import ipaddress
import json
import multiprocessing
import os
import shutil
import socket
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import psutil
import pytest
import torch
import torch.distributed as dist
from forked import Forked
from ranks import LOOPBACK, TIMEOUT, collect_reports, environment, free_port
from torch import nn

import minilayup as lu
from minilayup.runtime.network import rendezvous

DATA = torch.ones(8, 2), torch.zeros(8, dtype=torch.long)
FORK = multiprocessing.get_context("fork")


def train(driver, job):
    """Train briefly, and return the job whose model this rank ends up with."""
    model = nn.Linear(2, 2)
    model.register_buffer("job", torch.tensor(job))
    if driver == "loop":
        with lu.layup(model):
            return int(model.job)
    task = lu.Task(model, DATA, DATA, lu.tasks.classification_loss)
    options = {"samples": 8, "batch_size": 2, "evaluate_every": 8, "progress": False}
    return int(lu.train(task, lu.SyncSGD(2), engine="torchrun", **options).model.job)


class Events:
    """Flags in a file, by which the processes of a test take turns."""

    def __init__(self, path):
        self._store = dist.FileStore(str(path))

    def set(self, name):
        self._store.set(name, "")

    def wait(self, name):
        self._store.wait([name], timedelta(seconds=TIMEOUT))

    def set_once_waiting(self, name):
        """Set a flag once this rank has had its chance to join whichever job hosts the store."""
        check = dist.PrefixStore.check
        wait = dist.PrefixStore.wait
        calls = []

        def count_checks(store, keys):
            calls.append(keys)
            if len(calls) == 10:
                self.set(name)
            return check(store, keys)

        dist.PrefixStore.check = count_checks
        dist.PrefixStore.wait = lambda store, *arguments: (self.set(name), wait(store, *arguments))


@pytest.fixture
def start():
    """A function that starts one of two ranks on the test's port."""
    port = free_port()
    processes = []

    def start(entry, rank, *arguments):
        processes.append(Forked(__name__, arguments, environment(rank, 2, port), entry=entry))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.wait()


# -- jobs on one port --------------------------------------------------------------------------------------------------
def train_twice(driver, path, is_late):
    events = Events(path)
    jobs = [train(driver, 1)]
    events.set(f"rank {os.environ['RANK']} is between")
    if is_late:
        events.wait("intruder has tried")
    print(json.dumps({"jobs": [*jobs, train(driver, 1)]}))


def intrude(driver, path):
    events = Events(path)
    events.wait("rank 0 is between")
    events.wait("rank 1 is between")
    events.set_once_waiting("intruder has tried")
    try:
        train(driver, 2)
    finally:
        events.set("intruder has tried")


@pytest.mark.sampled
@pytest.mark.parametrize("driver", ["loop", "engine"])
def test_rank_of_another_job_does_not_replace_a_late_rank(driver, start, tmp_path):
    ranks = [start("train_twice", rank, driver, tmp_path / "events", rank == 1) for rank in range(2)]
    intruder = start("intrude", 1, driver, tmp_path / "events")
    assert [report.get("jobs") for report in collect_reports(ranks)] == [[1, 1], [1, 1]]
    assert intruder.returncode is None


def train_and_wait_for_another_job(path):
    events = Events(path)
    jobs = [train("loop", 1)]
    events.set("port is free")
    events.wait("other job has finished")
    print(json.dumps({"jobs": [*jobs, train("loop", 1)]}))


def train_in_between(path):
    events = Events(path)
    events.wait("port is free")
    print(json.dumps({"jobs": [train("loop", 2)]}))
    events.set("other job has finished")


@pytest.mark.slow
def test_another_job_can_use_the_port_between_two_contexts(start, tmp_path):
    entries = ["train_and_wait_for_another_job", "train_in_between"]
    reports = collect_reports([start(entry, rank, tmp_path / "events") for entry in entries for rank in range(2)])
    assert [report.get("jobs") for report in reports] == [[1, 1], [1, 1], [2], [2]]


@pytest.mark.parametrize("driver", ["loop", "engine"])
@pytest.mark.parametrize("address", [LOOPBACK, "localhost"])
def test_port_in_use_is_an_error_without_a_retry(driver, address, monkeypatch):
    monkeypatch.setattr(rendezvous, "RETRY_SECONDS", None)
    with socket.create_server((LOOPBACK, 0)) as server:
        port = server.getsockname()[1]
        for name, value in {**environment(0, 2, port), "MASTER_ADDR": address}.items():
            monkeypatch.setenv(name, value)
        with pytest.raises(lu.ArgumentError, match=f"Port {port} is in use.*MASTER_PORT"):
            train(driver, 1)


def run_child(rank, job, path, waits_for=None, announces=None):
    os.environ["RANK"] = str(rank)
    if waits_for:
        Events(path).wait(waits_for)
    if announces:
        Events(path).set_once_waiting(announces)
    print(json.dumps({"job": train("loop", job)}), flush=True)
    if announces:
        Events(path).set(announces)


def spawn(sibling_seconds, *children):
    """Start ranks from one parent process, as mp.spawn does."""
    rendezvous.SIBLING_SECONDS = sibling_seconds
    processes = [FORK.Process(target=run_child, args=child, daemon=True) for child in children]
    for process in processes:
        process.start()
    return processes


def spawn_and_join(*arguments):
    for process in spawn(*arguments):
        process.join()


def spawn_until_finished(path, *arguments):
    processes = spawn(*arguments)
    Events(path).wait("finished")
    for process in processes:
        process.kill()
        process.join()


def test_jobs_of_two_parent_processes_start_at_once(start, tmp_path):
    path = tmp_path / "events"
    first = start("spawn_and_join", 0, TIMEOUT, (0, 1, path), (1, 1, path, "intruder has tried"))
    second = start("spawn_until_finished", 0, path, TIMEOUT, (1, 2, path, None, "intruder has tried"))
    try:
        assert first.communicate(TIMEOUT)[0].count('{"job": 1}') == 2
    finally:
        Events(path).set("finished")
    assert second.communicate(TIMEOUT)[0] == ""


def test_two_parent_processes_can_start_one_job(start):
    parents = [start("spawn_and_join", 0, 0.1, (rank, rank, None)) for rank in range(2)]
    assert [report.get("job") for report in collect_reports(parents)] == [0, 0]


# -- jobs in a row -----------------------------------------------------------------------------------------------------
def train_in_a_row(order):
    jobs = []
    for driver in order:
        if driver == "group":
            dist.init_process_group("gloo")
        else:
            jobs.append(train(driver, len(jobs)))
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()
    print(json.dumps({"jobs": jobs}))


@pytest.mark.sampled
@pytest.mark.parametrize("order", ["engine engine loop group engine", "group loop engine engine"])
def test_jobs_in_a_row_share_the_port_with_the_users_process_group(order, start):
    reports = collect_reports([start("train_in_a_row", rank, order.split()) for rank in range(2)])
    assert [report.get("jobs") for report in reports] == [list(range(order.count(" ")))] * 2


def open_a_group_per_trial(driver, path):
    gc.disable()  # The port must not depend on a collection.
    events = Events(path)
    totals = []
    for trial in range(3):
        dist.init_process_group("gloo")
        total = torch.tensor(train(driver, trial))
        dist.all_reduce(total)
        totals.append(int(total))
        dist.destroy_process_group()
        if os.environ["RANK"] == "0":
            ports = [port for _, port in list_listeners(psutil.Process())]
            if int(os.environ["MASTER_PORT"]) in ports:  # The next group would read this one's addresses.
                totals.append("the store is still open")
            events.set(f"closed {trial}")
        events.wait(f"closed {trial}")
    print(json.dumps({"totals": totals}))


@pytest.mark.sampled
@pytest.mark.parametrize("driver", ["loop", "engine"])
def test_each_trial_can_open_its_own_process_group(driver, start, tmp_path):
    reports = collect_reports([start("open_a_group_per_trial", rank, driver, tmp_path / "events") for rank in range(2)])
    assert [report.get("totals") for report in reports] == [[0, 2, 4]] * 2


def train_as_rank_1():
    os.environ["RANK"] = "1"
    train("engine", 0)


def train_with_new_partners():
    jobs = []
    for job in range(2):
        partner = FORK.Process(target=train_as_rank_1)
        partner.start()
        jobs.append(train("engine", job))
        partner.join()
    print(json.dumps({"jobs": jobs}))


@pytest.mark.slow
def test_rank_0_can_start_a_new_partner_for_each_job(start):
    (report,) = collect_reports([start("train_with_new_partners", 0)])
    assert report.get("jobs") == [0, 1], report


# -- loopback ----------------------------------------------------------------------------------------------------------
def list_listeners(process):
    return [each.laddr for each in process.net_connections("tcp") if each.status == psutil.CONN_LISTEN]


def check_listeners(listeners, at_least):
    assert len(listeners) >= at_least
    for host, _ in listeners:
        address = ipaddress.ip_address(host)
        assert (getattr(address, "ipv4_mapped", None) or address).is_loopback, listeners


def train_and_list_listeners():
    listeners = []

    def loss(model, batch):
        listeners.extend(list_listeners(psutil.Process()))
        return lu.tasks.classification_loss(model, batch)

    task = lu.Task(nn.Linear(2, 2), DATA, DATA, loss)
    options = {"samples": 4, "batch_size": 2, "engine": "torchrun", "progress": False}
    lu.train(task, lu.SyncSGD(2), **options)
    with lu.layup(nn.Linear(2, 2)):
        listeners += list_listeners(psutil.Process())
    print(json.dumps({"listeners": list(set(listeners)), "store": int(os.environ["MASTER_PORT"])}))


@pytest.mark.slow
def test_ranks_without_a_launcher_listen_on_loopback(start):
    first, second = collect_reports([start("train_and_list_listeners", rank) for rank in range(2)])
    assert [LOOPBACK, first["store"]] in first["listeners"]
    check_listeners(first["listeners"], at_least=4)
    check_listeners(second["listeners"], at_least=3)


def list_listeners_of_launch(parent):
    dist.init_process_group("gloo")
    store = [each for each in list_listeners(psutil.Process(parent)) if each.port == int(os.environ["MASTER_PORT"])]
    listeners = list_listeners(psutil.Process())
    dist.barrier()
    dist.destroy_process_group()
    return store + listeners, os.environ["NCCL_SOCKET_IFNAME"]


def test_launch_listens_on_loopback_whatever_the_environment_selects(monkeypatch):
    for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
        monkeypatch.setenv(name, "missing0")
    for listeners, interface in lu.launch(list_listeners_of_launch, 2, os.getpid()):
        check_listeners(listeners, at_least=2)
        assert interface in ("lo", "lo0")


def test_ranks_on_one_node_ignore_the_address_of_its_host_name(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", None)
    for name, value in {**environment(0, 2, 29500), "MASTER_ADDR": "node0"}.items():  # As with torchrun --standalone.
        monkeypatch.setenv(name, value)
    assert rendezvous.find_local_address(rendezvous.Ranks.from_environment()) == LOOPBACK


# -- macOS -------------------------------------------------------------------------------------------------------------
@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("g++"), reason="needs Linux and g++")
def test_these_tests_pass_with_the_socket_rules_of_macos(tmp_path):
    library = tmp_path / "bind.so"
    subprocess.run(["g++", "-shared", "-fPIC", Path(__file__).with_name("macos_bind.cpp"), "-o", library], check=True)
    command = [sys.executable, "-m", "pytest", __file__, "-x", "-m", "not slow", "--basetemp", tmp_path / "tests"]
    process = subprocess.run(command, env={**os.environ, "LD_PRELOAD": str(library)}, capture_output=True, text=True)
    assert process.returncode == 0, process.stdout
