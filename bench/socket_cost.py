"""Print the CPU time that a rank spends on exchanging 45 MB, beside a bare ZeroMQ round trip of the same bytes.

Two ranks on this machine send each other ten layers and their replies. They use GPUs if there are some.
"""

import os
import time
from statistics import fmean, median

import torch
import zmq

import minilayup as lu

LAYERS = 10
WIDTH = 1060
ROUNDS = 5
STEPS = 8
TIMEOUT = 60


def measure(devices: list[str]) -> list[float]:
    """Return this rank's median CPU seconds for gossip, without the training thread's, and for the round trip."""
    rank = int(os.environ["RANK"])
    device = devices[rank % len(devices)]
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, device=device) for _ in range(LAYERS)))
    payloads = [torch.ones(WIDTH * (WIDTH + 1)).numpy() for _ in range(LAYERS)]
    gossip, bare = [], []
    with (
        zmq.Context() as sockets,
        sockets.socket(zmq.PUSH) as push,
        sockets.socket(zmq.PULL) as pull,
        lu.layup(model, lu.rules.SGD(0.01), probability=1.0, average=False) as context,
    ):
        group = context._group
        port = b"%d" % pull.bind_to_random_port("tcp://127.0.0.1")
        ports = group.mesh.decide(port, lambda ports: ports[1] + b" " + ports[0], TIMEOUT).split()
        push.connect(f"tcp://127.0.0.1:{int(ports[rank])}")

        for _ in range(ROUNDS):
            for _ in range(STEPS):
                start = time.process_time() - time.thread_time()
                model(torch.zeros(2, WIDTH, device=device)).sum().backward()
                group.transport.flush()
                group.mesh.barrier(TIMEOUT)
                gossip.append(time.process_time() - time.thread_time() - start)
            for _ in range(STEPS):
                start = time.process_time()
                for payload in payloads:
                    push.send(payload, copy=False)
                for _ in payloads:
                    push.send(pull.recv(copy=False), copy=False)
                for _ in payloads:
                    pull.recv(copy=False)
                group.mesh.barrier(TIMEOUT)
                bare.append(time.process_time() - start)
    return [median(gossip), median(bare)]


if __name__ == "__main__":
    devices = lu.gpus()[:2] or ["cpu"]
    gossip, bare = map(fmean, zip(*lu.launch(measure, 2, devices)))
    print(f"{', '.join(devices)}: gossip {1e3 * gossip:.0f} ms, ZeroMQ {1e3 * bare:.0f} ms, ratio {gossip / bare:.2f}")
