"""Communication topologies: the graph of which workers may send to which.

For a custom topology, pass a networkx graph as ``topology=``. To add a named one, extend `TOPOLOGIES` and
`_build_graph`.
"""

from collections.abc import Sequence
from typing import Any

lazy import networkx

from .errors import ArgumentError, choose
from .weights.memory import SPARSE_FROM

# The name of a topology, or a graph. Unlike a field's annotation, an alias does not make a dataclass import networkx.
type Topology = str | networkx.Graph

TOPOLOGIES = ("complete", "ring", "exponential", "star")


class OtherWorkers(Sequence[int]):
    """All workers but one, without storing them. A complete graph's lists would grow with the square of its size."""

    def __init__(self, worker: int, workers: int) -> None:
        self._worker = worker
        self._positions = range(workers - 1)

    def __len__(self) -> int:
        return len(self._positions)

    def __getitem__(self, index: Any) -> Any:
        position = self._positions[index]
        if isinstance(position, range):
            return [self[k] for k in position]
        return position + (position >= self._worker)


def find_peers(graph: Topology, workers: int) -> Sequence[Sequence[int]]:
    """Return the same peers as `peers_of`, without storing the edges of a large complete graph."""
    if graph == "complete" and workers >= SPARSE_FROM:
        return [OtherWorkers(i, workers) for i in range(workers)]
    return peers_of(graph, workers)


def peers_of(graph: Topology, workers: int) -> list[list[int]]:
    """Return, for each worker, the sorted list of peers that it may send to.

    Args:
        graph: "complete", "ring" (both neighbors), "exponential" (directed, from i to i + 1, 2, 4, ... as in SGP,
            Assran et al. 2019, arXiv 1811.10792), "star" (worker 0 at the center), or a networkx graph with the nodes 0
            to ``workers - 1``.
        workers: Number of workers.

    Raises:
        ArgumentError: If the name is unknown, or if the graph has other nodes or is not (strongly) connected.
    """
    if graph == "complete":  # The default avoids networkx, which takes half a second to import in each process.
        everyone = list(range(workers))  # The slices share these objects.
        return [everyone[:i] + everyone[i + 1 :] for i in everyone]
    if isinstance(graph, str):
        graph = _build_graph(choose("topology", graph, TOPOLOGIES), workers)
    if not isinstance(graph, networkx.Graph):
        raise ArgumentError(
            f"topology={graph!r} is not allowed. Pass one of {', '.join(TOPOLOGIES)} or a networkx graph."
        )
    if set(graph) != set(range(workers)):
        raise ArgumentError(
            f"The topology has the nodes {sorted(graph, key=str)}. "
            f"For {workers} workers, pass a graph with the nodes 0 to {workers - 1}."
        )
    is_connected = networkx.is_strongly_connected(graph) if graph.is_directed() else networkx.is_connected(graph)
    if not is_connected:
        raise ArgumentError("The topology is disconnected. Add edges so that every worker can reach every other one.")

    return [sorted(j for j in graph[i] if j != i) for i in range(workers)]


def _build_graph(name: str, workers: int) -> networkx.Graph:
    """Build the graph of a named topology. It may have self-loops, which `peers_of` ignores."""
    if name == "exponential":
        hops = [2**k for k in range(max(1, (workers - 1).bit_length()))]
        return networkx.DiGraph((i, (i + hop) % workers) for i in range(workers) for hop in hops)
    if name == "star":
        return networkx.star_graph(workers - 1)
    if name == "ring":
        return networkx.cycle_graph(workers)
    raise NotImplementedError(f"Topology {name!r} has no graph. Add it to _build_graph.")
