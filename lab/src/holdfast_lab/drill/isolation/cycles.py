"""The search for cycles of dependencies. It has no time limit, so an empty result proves that there are none."""

import itertools
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

import networkx

from holdfast_lab.drill.isolation.anomalies import Anomaly, AnomalyKind

_COMPARED_CYCLES: Final = 10
"""The number of cycles of which the shortest becomes the explanation."""


class Relation(IntEnum):
    """The reason why one transaction precedes another. A lower value makes a cycle more severe."""

    WRITE_WRITE = 0
    SESSION = 1
    REAL_TIME = 2
    WRITE_READ = 3
    READ_WRITE = 4
    """An anti-dependency."""


class Dependency(NamedTuple):
    """An edge between the numbers of two transactions. With `Relation.REAL_TIME`, a negative number is an instant."""

    source: int
    target: int
    relation: Relation
    key: int = 0
    element: int = 0


_EXPLANATIONS: Final = {
    Relation.WRITE_WRITE: "T{source} appended to list {key} before T{target} appended {element}",
    Relation.SESSION: "T{source} preceded T{target} in its session",
    Relation.REAL_TIME: "T{source} was acknowledged before T{target} began",
    Relation.WRITE_READ: "T{source} appended {element} to list {key}, which T{target} read",
    Relation.READ_WRITE: "T{source} read list {key} without {element}, which T{target} appended",
}
_Edges = dict[tuple[int, int], Dependency]


def find_cycles(dependencies: Iterable[Dependency]) -> list[Anomaly]:
    """Return one anomaly for each strongly connected component: a short cycle of the most severe kind in it."""
    edges: _Edges = {}
    for dependency in dependencies:
        pair = dependency.source, dependency.target
        if dependency.source != dependency.target:
            edges[pair] = min(dependency, edges.get(pair, dependency))
    return [_classify(component) for component in _split_components(edges)]


def _build_graph(pairs: Iterable[tuple[int, int]]) -> networkx.DiGraph:
    graph = networkx.DiGraph()
    graph.add_edges_from(pairs)
    return graph


def _split_components(edges: _Edges) -> list[_Edges]:
    """Return the edges that lie on a cycle, grouped by strongly connected component."""
    components = networkx.strongly_connected_components(_build_graph(edges))
    numbers = {node: number for number, nodes in enumerate(components) for node in nodes}
    groups: defaultdict[int, _Edges] = defaultdict(dict)
    for (source, target), dependency in edges.items():
        if numbers[source] == numbers[target]:
            groups[numbers[source]][source, target] = dependency
    return list(groups.values())


def _select(edges: _Edges, weakest: Relation) -> _Edges:
    return {pair: dependency for pair, dependency in edges.items() if dependency.relation <= weakest}


def _classify(component: _Edges) -> Anomaly:
    parts = _split_components(_forbid_adjacent_antidependencies(component))
    if not parts:
        return _explain(AnomalyKind.G2, _find_short_cycle(component, component))
    for kind, weakest in ((AnomalyKind.G0, Relation.REAL_TIME), (AnomalyKind.G1C, Relation.WRITE_READ)):
        if cyclic := _split_components(_select(component, weakest)):
            return _explain(kind, _find_short_cycle(cyclic[0], cyclic[0]))
    for part in parts:
        edges = {(dependency.source, dependency.target): dependency for dependency in part.values()}
        others = _select(edges, Relation.WRITE_READ)
        antidependencies = {pair: dependency for pair, dependency in edges.items() if pair not in others}
        if cycle := _find_short_cycle(antidependencies, others):
            return _explain(AnomalyKind.G_SINGLE, cycle)
    return _explain(AnomalyKind.G_NONADJACENT, _find_short_cycle(parts[0], parts[0]))


def _forbid_adjacent_antidependencies(edges: _Edges) -> _Edges:
    """Return a graph whose cycles are those that snapshot isolation forbids.

    Node ``n`` becomes ``2n`` and ``2n + 1``. Anti-dependencies lead to the latter, and none leaves it.
    """
    doubled: _Edges = {}
    for (source, target), dependency in edges.items():
        if dependency.relation is Relation.READ_WRITE:
            doubled[2 * source, 2 * target + 1] = dependency
        else:
            doubled[2 * source, 2 * target] = dependency
            doubled[2 * source + 1, 2 * target] = dependency
    return doubled


def _find_short_cycle(first_edges: _Edges, other_edges: _Edges) -> list[Dependency]:
    """Return a cycle of one of ``first_edges`` and any of ``other_edges``, or an empty list if there is none."""
    cycles = list(itertools.islice(_iter_cycles(first_edges, other_edges), _COMPARED_CYCLES))
    return min(cycles, key=len) if cycles else []


def _iter_cycles(first_edges: _Edges, other_edges: _Edges) -> Iterator[list[Dependency]]:
    graph = _build_graph(other_edges)
    for (source, target), first in first_edges.items():
        if first.relation is Relation.REAL_TIME:  # every cycle has another edge, which starts at a transaction
            continue
        try:
            path = networkx.bidirectional_shortest_path(graph, target, source)
        except networkx.NetworkXNoPath, networkx.NodeNotFound:
            continue
        yield _merge_transitive([first, *(other_edges[pair] for pair in itertools.pairwise(path))])


def _merge_transitive(cycle: Sequence[Dependency]) -> list[Dependency]:
    """Replace each run of real-time or session edges with one edge."""
    merged = [cycle[0]]
    for dependency in cycle[1:]:
        is_transitive = dependency.relation in (Relation.SESSION, Relation.REAL_TIME)
        if is_transitive and dependency.relation is merged[-1].relation:
            merged[-1] = merged[-1]._replace(target=dependency.target)
        else:
            merged.append(dependency)
    return merged


def _explain(kind: AnomalyKind, cycle: Collection[Dependency]) -> Anomaly:
    return Anomaly(kind, "; ".join(_EXPLANATIONS[edge.relation].format(**edge._asdict()) for edge in cycle))
