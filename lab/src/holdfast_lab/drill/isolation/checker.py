"""Inference of anomalies from a list-append history, after "Elle" (Kingsbury and Alvaro, VLDB 2020).

Every element identifies the transaction that appended it, and the longest read of a list gives the order of its
versions. Together they determine the dependencies between the transactions.
"""

import bisect
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto

from holdfast_lab.drill.isolation.anomalies import Anomaly, AnomalyKind
from holdfast_lab.drill.isolation.cycles import Dependency, Relation, find_cycles
from holdfast_lab.drill.isolation.history import Append, Completion, Read, Transaction


class Order(Enum):
    """The transactions that each one must follow, apart from those whose data it uses."""

    NONE = auto()
    OWN_WRITES = auto()
    """The acknowledged writes of its session."""
    REAL_TIME = auto()
    """All that were acknowledged before it began."""


def find_anomalies(
    history: Sequence[Transaction],
    order: Order = Order.NONE,
    has_snapshot: Callable[[Transaction], bool] = lambda _: True,
) -> list[Anomaly]:
    """Return the anomalies of a history, which is serializable in ``order`` if there are none.

    A transaction for which ``has_snapshot`` is false is held only to READ COMMITTED. Raises `ValueError` if two
    steps append the same element to a list.
    """
    analysis = _Analysis(history, has_snapshot)
    dependencies = analysis.iter_dependencies()
    if order is Order.REAL_TIME:
        dependencies = itertools.chain(dependencies, _iter_real_time_order(analysis.committed))
    elif order is Order.OWN_WRITES:
        dependencies = itertools.chain(dependencies, _iter_session_order(analysis.committed))
    return [*analysis.iter_anomalies(), *find_cycles(dependencies)]


class _Analysis:
    """The versions of each list, with their writers and readers."""

    def __init__(self, history: Sequence[Transaction], has_snapshot: Callable[[Transaction], bool]) -> None:
        self._has_snapshot = has_snapshot
        self._acknowledged = [transaction for transaction in history if transaction.completion is Completion.OK]
        self._writers: defaultdict[int, dict[int, Transaction]] = defaultdict(dict)
        """By key and element."""
        for transaction in history:
            for key, element in transaction.appends:
                if element in self._writers[key]:
                    raise ValueError(f"the history appends {element} to list {key} more than once")
                self._writers[key][element] = transaction
        self._longest: dict[int, tuple[Transaction, tuple[int, ...]]] = {}
        for reader, (key, elements) in self._iter_reads():
            if key not in self._longest or len(elements) > len(self._longest[key][1]):
                self._longest[key] = reader, elements
        observed = {
            writer.number
            for key, (_, elements) in self._longest.items()
            for writer in map(self._writers[key].get, elements)
            if writer is not None and writer.completion is Completion.INFO
        }
        self.committed = self._acknowledged + [transaction for transaction in history if transaction.number in observed]
        """The acknowledged transactions, and those with an unknown outcome of which an element was read."""
        self._committed_writers: defaultdict[int, dict[int, int]] = defaultdict(dict)
        for transaction in self.committed:
            for key, element in transaction.appends:
                self._committed_writers[key][element] = transaction.number

    def _iter_reads(self) -> Iterator[tuple[Transaction, Read]]:
        return ((reader, step) for reader in self._acknowledged for step in reader.steps if isinstance(step, Read))

    def _iter_external_reads(self) -> Iterator[tuple[Transaction, Read]]:
        """Yield the reads of lists to which the reader has not appended yet."""
        for reader in self._acknowledged:
            written = set()
            for step in reader.steps:
                if isinstance(step, Append):
                    written.add(step.key)
                elif step.key not in written:
                    yield reader, step

    def iter_anomalies(self) -> Iterator[Anomaly]:
        """Yield the anomalies that are not cycles."""
        for key, (reader, elements) in self._longest.items():
            yield from self._check_elements(reader, Read(key, elements))
        for reader, read in self._iter_reads():
            yield from self._check_read(reader, read)
        for transaction in self._acknowledged:
            yield from _check_own_steps(transaction, has_snapshot=self._has_snapshot(transaction))
        yield from self._find_lost_updates()

    def _check_elements(self, reader: Transaction, read: Read) -> Iterator[Anomaly]:
        seen: set[int] = set()
        observation = _describe(reader, read)
        for element in read.elements:
            writer = self._writers[read.key].get(element)
            if element in seen:
                yield Anomaly(AnomalyKind.DUPLICATE, f"{observation}, which repeats {element}")
            elif writer is None:
                yield Anomaly(AnomalyKind.UNKNOWN_ELEMENT, f"{observation}, but no client appended {element}")
            elif writer.completion is Completion.FAIL:
                yield Anomaly(AnomalyKind.G1A, f"{observation}, but {writer}, which appended {element}, failed")
            else:
                appended = _list_appended(writer, read.key)
                if not seen.issuperset(appended[: appended.index(element)]):
                    yield Anomaly(AnomalyKind.INTERNAL, f"{observation}, but {writer} appended {appended}")
            seen.add(element)

    def _check_read(self, reader: Transaction, read: Read) -> Iterator[Anomaly]:
        key, elements = read
        other, longest = self._longest[key]
        if not _begins_with(longest, elements):
            explanation = f"{_describe(reader, read)}, but {other} as {list(longest)}"
            yield Anomaly(AnomalyKind.INCOMPATIBLE_ORDER, explanation)
            yield from self._check_elements(reader, read)
        writer = self._writers[key].get(elements[-1]) if elements else None
        if writer is not None and writer is not reader:
            appended = _list_appended(writer, key)
            if appended[-1] != elements[-1]:
                yield Anomaly(AnomalyKind.G1B, f"{_describe(reader, read)}, but {writer} appended {appended}")
        if reader.is_final:
            for element in sorted(self._committed_writers[key].keys() - elements):
                explanation = f"{self._writers[key][element]} committed {element}, but in the end"
                yield Anomaly(AnomalyKind.LOST_APPEND, f"{explanation} {_describe(reader, read)}")

    def _find_lost_updates(self) -> Iterator[Anomaly]:
        updaters: dict[Read, Transaction] = {}
        for reader, read in self._iter_external_reads():
            if self._has_snapshot(reader) and _list_appended(reader, read.key):
                other = updaters.setdefault(read, reader)
                if other is not reader:
                    explanation = f"{other} and {_describe(reader, read)}, and both appended to it"
                    yield Anomaly(AnomalyKind.LOST_UPDATE, explanation)

    def iter_dependencies(self) -> Iterator[Dependency]:
        """Yield the dependencies between committed transactions that the lists prove."""
        successors: dict[int, list[list[int]]] = {}  # by key and length, the elements that can come next
        for key, (_, elements) in self._longest.items():
            writers = self._committed_writers[key]
            if len(writers.keys() & elements) < len(elements):
                continue  # `_check_elements` reports this list, which has no valid order
            unread = sorted(writers.keys() - elements)
            successors[key] = [*([element] for element in elements), unread]
            for length, previous in enumerate(elements, 1):
                for element in successors[key][length]:
                    yield Dependency(writers[previous], writers[element], Relation.WRITE_WRITE, key, element)
        for reader, (key, elements) in self._iter_external_reads():
            if key not in successors or not _begins_with(self._longest[key][1], elements):
                continue
            writers = self._committed_writers[key]
            if elements:
                yield Dependency(writers[elements[-1]], reader.number, Relation.WRITE_READ, key, elements[-1])
            if self._has_snapshot(reader):
                for element in successors[key][len(elements)]:
                    yield Dependency(reader.number, writers[element], Relation.READ_WRITE, key, element)


def _check_own_steps(transaction: Transaction, *, has_snapshot: bool) -> Iterator[Anomaly]:
    """Compare each read with the transaction's own appends and earlier reads."""
    appended: dict[int, tuple[int, ...]] = {}
    found: dict[int, tuple[int, ...]] = {}  # the elements of other transactions at the last read
    for step in transaction.steps:
        own = appended.get(step.key, ())
        if isinstance(step, Append):
            appended[step.key] = (*own, step.element)
            continue
        all_own = _list_appended(transaction, step.key)
        others = tuple(element for element in step.elements if element not in all_own) if all_own else step.elements
        earlier = found.get(step.key, others)
        found[step.key] = others
        if step.elements != others + own:
            yield Anomaly(AnomalyKind.INTERNAL, f"{_describe(transaction, step)} after it had appended {list(own)}")
        elif others != earlier and (has_snapshot or not _begins_with(others, earlier)):
            yield Anomaly(AnomalyKind.INTERNAL, f"{_describe(transaction, step)} after it had found {list(earlier)}")


def _iter_real_time_order(committed: Sequence[Transaction]) -> Iterator[Dependency]:
    """Connect the transactions through a chain of instants, which takes a linear number of edges."""
    ended = sorted((item.ended_ns, item.number) for item in committed if item.completion is Completion.OK)
    for rank, (_, number) in enumerate(ended, 1):
        yield Dependency(number, -rank, Relation.REAL_TIME)
        yield Dependency(-rank, -rank - 1, Relation.REAL_TIME)
    ends_ns = [ended_ns for ended_ns, _ in ended]
    for transaction in committed:
        if rank := bisect.bisect_left(ends_ns, transaction.began_ns):
            yield Dependency(-rank, transaction.number, Relation.REAL_TIME)


def _iter_session_order(committed: Sequence[Transaction]) -> Iterator[Dependency]:
    last_writes: dict[int, int] = {}
    for transaction in sorted(committed, key=lambda item: item.began_ns):
        if transaction.session in last_writes:
            yield Dependency(last_writes[transaction.session], transaction.number, Relation.SESSION)
        if transaction.completion is Completion.OK and transaction.appends:
            last_writes[transaction.session] = transaction.number


def _list_appended(transaction: Transaction, key: int) -> list[int]:
    return [step.element for step in transaction.steps if step.key == key and isinstance(step, Append)]


def _begins_with(elements: tuple[int, ...], prefix: tuple[int, ...]) -> bool:
    return elements[: len(prefix)] == prefix


def _describe(reader: Transaction, read: Read) -> str:
    return f"{reader} read list {read.key} as {list(read.elements)}"
