"""Frames have a size limit, and large payloads travel in parts at the pace of the receiver."""

import random
from contextlib import closing

import pytest
import zmq
from ranks import LOOPBACK, TIMEOUT

from minilayup.runtime.network.sockets import (
    HEADER,
    MAX_FRAME_BYTES,
    MIN_WINDOW_BYTES,
    Frame,
    FrameType,
    Listener,
    PeerConnection,
)

TOKEN = bytes(16)


@pytest.fixture
def listener():
    with closing(Listener(LOOPBACK)) as listener:
        yield listener


def receive_bulk(listener):
    assert listener.bulk.poll(1000 * TIMEOUT)
    _, frame = listener.receive(TOKEN)
    return frame


@pytest.mark.parametrize("channel", [0, 1], ids=["priority", "bulk"])
def test_oversized_frame_is_refused(listener, channel):
    with listener.socket(zmq.PUSH) as sender, sender.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
        sender.connect(listener.addresses[channel])
        sender.send_multipart([HEADER.pack(TOKEN, 1, FrameType.LAYER, 0, 0.0), bytes(MAX_FRAME_BYTES + 1)])
        assert monitor.poll(1000 * TIMEOUT)
    assert listener.receive(TOKEN) is None


@pytest.mark.parametrize("kind", [FrameType.LAYER, FrameType.REPLY, FrameType.REPORT, FrameType.DECISION])
def test_large_payload_arrives_in_parts_that_grow_with_the_receipts(listener, kind):
    payload = random.Random(0).randbytes(3 * MAX_FRAME_BYTES + 1)
    sizes = []
    with (
        closing(PeerConnection(listener, listener.addresses, max_delay=TIMEOUT)) as sender,
        closing(PeerConnection(listener, listener.addresses)) as receiver,
    ):
        sender.write(TOKEN, 1, Frame(kind, 7, 0.5, payload))
        while (complete := receiver.accept(part := receive_bulk(listener))) is None:
            sizes.append(len(part.data))
            sender.accept(Frame(FrameType.RECEIPT, len(part.data)))
            sender.flush(TOKEN, 1)

    assert complete[:3] == (kind, 7, 0.5)
    assert bytes(complete.data) == payload
    assert sizes[:2] == [MIN_WINDOW_BYTES, 2 * MIN_WINDOW_BYTES]
    assert max(sizes) == MAX_FRAME_BYTES


def test_reason_for_a_failure_does_not_wait_for_unsent_weights(meshes):
    sender, receiver = meshes
    receiver.on[FrameType.LAYER] = lambda peer, frame: pytest.fail("The layer was sent.")
    sender._outbox.extend([(1, Frame(FrameType.LAYER, data=bytes(10**6))), (1, Frame(FrameType.CLOSE, data=b"failed"))])
    assert receiver.wait(lambda: receiver.lost == {0: "failed"}, TIMEOUT)
