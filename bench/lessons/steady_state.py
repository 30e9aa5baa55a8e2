"""The closed form of PD-ASGD's steady state, which lesson 06 compares with measurements."""

from typing import NamedTuple

from minilayup.course.figures.forward_backward import limits


class Ideal(NamedTuple):
    """The steady state of PD-ASGD when passes have constant durations.

    Attributes:
        rate: Throughput in batches per second.
        limit: The bottleneck, which is a key of `limits`.
        in_flight: Mean number of batches that have started but whose update has not been applied.
        staleness: Mean staleness in updates.
    """

    rate: float
    limit: str
    in_flight: float
    staleness: float


def ideal(forward: int, backward: int, t_f: float, t_b: float, slack: int, cores: int) -> Ideal:
    """Compute the throughput, batches in flight and mean staleness of PD-ASGD with whole-model updates.

    If the backward threads are slower, every view is in use. If the forward threads are slower, the queue is empty and
    each batch is in flight for t_f + t_b. All batches in flight when a batch reads the weights are applied before it.
    A shortage of cores slows all threads equally, so it changes only the throughput.

    ``slack`` is the number of views beyond one per thread. See `limits` for the other arguments.
    """
    allowed = limits(forward, backward, t_f, t_b, cores)
    limit = min(allowed, key=allowed.__getitem__)
    is_pool_full = forward / t_f >= backward / t_b
    in_flight = float(forward + backward + slack) if is_pool_full else forward * (t_f + t_b) / t_f
    return Ideal(allowed[limit], limit, in_flight, in_flight - 1)
