"""Observation and control of a rank's messages, at the process group methods that all of torch.distributed calls."""

import threading

import torch
import torch.distributed as dist


def record_calls(name):
    """Return a list that grows by one entry whenever this rank starts an operation, such as "allreduce" or "send"."""
    calls = []
    method = getattr(dist.ProcessGroup, name)

    def record(*args, **kwargs):
        calls.append(None)
        return method(*args, **kwargs)

    setattr(dist.ProcessGroup, name, record)
    return calls


def delay_all_reduces():
    """Make each all-reduce of this rank finish as late as it may: its result appears when the rank asks for it."""
    works = []
    allreduce = dist.ProcessGroup.allreduce
    barrier = dist.ProcessGroup.barrier

    def start(group, tensors, *args, **kwargs):
        tensors = [tensors] if torch.is_tensor(tensors) else tensors
        copies = [tensor.detach().clone() for tensor in tensors]
        work = _DelayedWork(allreduce(group, copies, *args, **kwargs), tensors, copies)
        works.append(work)
        return work

    def finish_all(*args, **kwargs):  # gloo's barrier waits for all earlier collectives.
        while works:
            works.pop().wait()
        return barrier(*args, **kwargs)

    dist.ProcessGroup.allreduce = start
    dist.ProcessGroup.barrier = finish_all


class _DelayedWork(dist.Work):
    """The handle of an all-reduce that runs on copies of its tensors."""

    def __init__(self, work, tensors, copies):
        super().__init__()
        self._work = work
        self._tensors = tensors
        self._undelivered = [(tensor.data, copy) for tensor, copy in zip(tensors, copies)]
        self._lock = threading.Lock()

    def result(self):
        with self._lock:
            while self._undelivered:
                tensor, copy = self._undelivered.pop()
                tensor.copy_(copy)
        return self._tensors

    def wait(self, *args, **kwargs):
        self._work.wait(*args, **kwargs)
        self.result()
        return True

    def is_completed(self):
        return self._work.is_completed() and self.wait()

    def get_future(self):
        return self._work.get_future().then(lambda _: self.result())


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

    def deliver(self, messages):
        """Send those of the given messages that are still held back, in order."""
        for message in messages:
            if not message.is_sent.is_set():
                message.work = self._send(*message.args, **message.kwargs)
                message.is_sent.set()

    def release(self):
        """Send all messages in their original order, and let later ones through."""
        with self._lock:
            self._is_released = True
            self.deliver(self.messages)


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
