"""Recognition of the proxies that fail together with a primary, for incident reports."""

from collections.abc import Collection, Iterable

from holdfast.core.model.topology import ProxyRecord
from holdfast.ha.observation import Observation


def find_last_contact_ms(o: Observation, last_receive_ms: int) -> int:
    """Return a monotonic time at which the former primary's host still worked, as far as that is known.

    ``last_receive_ms`` is only an upper bound. After a slow detection, it can be long after the loss of a proxy.
    """
    former = None if o.cluster_state is None else o.cluster_state.committed.leader
    peer = None if former is None else o.peers.get(former.node)
    if peer is None or peer.seen_primary_ms is None:
        return last_receive_ms
    return min(last_receive_ms, peer.seen_primary_ms)


class ProxyTracker:
    """The proxies whose read leases have expired. One that stops cleanly withdraws its address, and does not count."""

    def __init__(self) -> None:
        self._running: dict[str, ProxyRecord] = {}
        """The last record of each process, which is kept because a restarted proxy overwrites it in the DCS."""
        self._lost: dict[str, tuple[ProxyRecord, int]] = {}
        """By name, the record and the time of the expiry."""

    def update(self, records: Iterable[ProxyRecord], leased: Collection[str], now_ms: int) -> None:
        """Apply the current address records, and the IDs of the processes that have a read lease."""
        current = {record.process_name: record for record in records}
        self._running |= {r.process_id: r for r in current.values() if r.process_id in leased}
        for process_id in self._running.keys() - leased:
            record = self._running.pop(process_id)
            self._lost[record.process_name] = (record, now_ms)
        for name, (record, _) in list(self._lost.items()):
            if name not in current or record.process_id in leased:
                del self._lost[name]

    def list_lost(self, since_ms: int) -> list[ProxyRecord]:
        """Return the proxies that were lost at or after ``since_ms``, by name."""
        return [record for _, (record, lost_ms) in sorted(self._lost.items()) if lost_ms >= since_ms]
