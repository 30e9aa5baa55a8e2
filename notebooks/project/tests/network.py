"""Observation and control of a rank's messages, at the process group methods that all of torch.distributed calls."""

import threading

import torch.distributed as dist


def record_all_reduces():
    """Return a list that grows by one entry whenever this rank starts an all-reduce."""
    calls = []
    allreduce = dist.ProcessGroup.allreduce

    def record(*args, **kwargs):
        calls.append(None)
        return allreduce(*args, **kwargs)

    dist.ProcessGroup.allreduce = record
    return calls


class HeldMessages:
    """A network outage, which holds back this rank's point-to-point messages until `release` is called.

    Attributes:
        messages: The messages that have been held back.
    """

    def __init__(self):
        self.messages = []
        self._lock = threading.Lock()
        self._is_released = False
        self._send = dist.ProcessGroup.send
        dist.ProcessGroup.send = lambda *args, **kwargs: self._hold(args, kwargs)

    def _hold(self, args, kwargs):
        with self._lock:
            if self._is_released:
                return self._send(*args, **kwargs)
            self.messages.append(_HeldWork(args, kwargs))
            return self.messages[-1]

    def release(self):
        """Send the messages in their original order, and let later ones through."""
        with self._lock:
            self._is_released = True
            for message in self.messages:
                message.work = self._send(*message.args, **message.kwargs)
                message.is_sent.set()


class _HeldWork:
    """The handle that `dist.isend` returns for a message that is held back."""

    def __init__(self, args, kwargs):
        self.args = args
        self.kwargs = kwargs
        self.is_sent = threading.Event()
        self.work = None

    def is_completed(self):
        return self.is_sent.is_set() and self.work.is_completed()

    def wait(self, *args, **kwargs):
        self.is_sent.wait()
        return self.work.wait(*args, **kwargs)
