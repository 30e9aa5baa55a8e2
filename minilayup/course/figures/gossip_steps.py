"""The speed at which randomized pairwise averaging reaches consensus on a graph, for exercise 08.3."""

import math

import numpy as np

from ...topology import Topology, peers_of


def contraction(graph: Topology, workers: int) -> float:
    """Return a bound on the expected factor by which one random pairwise average shrinks the replicas' variance.

    The bound is the second largest eigenvalue of the expected mixing matrix (Boyd et al. 2006).
    """
    mean = np.eye(workers)
    for i, peers in enumerate(peers_of(graph, workers)):
        for j in peers:
            difference = np.eye(workers)[i] - np.eye(workers)[j]
            mean -= np.outer(difference, difference) / (2 * workers * len(peers))
    return float(np.linalg.eigvalsh(mean)[-2])


def exchanges_to_agree(graph: Topology, workers: int, left: float = 0.01) -> float:
    """Return an upper bound on the pairwise averages per worker that shrink the consensus error to the share ``left``.

    The bound follows from `contraction`, and holds for the root mean square of the error over runs, from any initial
    values. A typical run takes about half as many exchanges, or fewer.
    """
    return 2 * math.log(left) / math.log(contraction(graph, workers)) / workers
