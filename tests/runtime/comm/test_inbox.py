"""Push-sum with a message queue at the receiver."""

import torch

from minilayup.runtime.comm.inbox import Inbox
from minilayup.weights.memory import Memory
from minilayup.weights.replica import Replica


def test_messages_change_the_receiver_only_when_it_takes_them():
    memory = Memory()
    inbox = Inbox()
    inbox.begin(1, 3, memory)
    layers = []
    for worker in range(3):
        replica = Replica(torch.nn.Linear(2, 2), worker, memory=memory)
        replica.flats[0].fill_(worker)
        inbox.join(replica, memory)
        layers.extend(replica.layers)

    for sender in (1, 2):
        inbox.receive(sender, 0, layers[0], inbox.send(sender, 0, layers[sender]))
    assert not layers[0].flat.any()
    assert inbox.waiting(0, layer=0).mass == 1.0

    assert inbox.take(0, layers[0])
    assert (layers[0].flat == (0.5 * 1 + 0.5 * 2) / 2).all()
    assert not inbox.take(0, layers[0])
