"""A rank that enters `lu.layup` twice. In between, one rank exits, is killed, or is merely late."""

import json
import os
import signal
from datetime import timedelta

import torch.distributed as dist
from torch import nn

import minilayup as lu
from minilayup.runtime.network.liveness import Liveness


def main(event, affected, path):
    model = nn.Linear(2, 2)
    with lu.layup(model) as context:
        pass

    store = dist.FileStore(path)
    if context.rank != int(affected):
        check = Liveness.check
        Liveness.check = lambda self: (check(self), store.set("checked", ""))
    elif event == "late":
        store.wait(["checked"], timedelta(minutes=2))
    elif event == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    else:
        return

    try:
        with lu.layup(model):
            print(json.dumps({"error": ""}))
    except lu.WorkerLost as error:
        print(json.dumps({"error": str(error)}))
