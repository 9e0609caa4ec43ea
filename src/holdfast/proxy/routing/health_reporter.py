"""Publication of the proxy's view of the primary. Failure detection uses it as evidence, never as a vote."""

from __future__ import annotations

from collections.abc import Callable

from holdfast.core.model.dcs_keys import DcsKeys, split_scope
from holdfast.core.model.node_report import ProxyContactResult, ProxyHealthReport
from holdfast.dcs.leased_record import LeasedRecord
from holdfast.proxy.routing.router import Routing, ServerTarget


class HealthReporter:
    """Writer of one leased DCS record, which is updated only when the observation changes."""

    def __init__(
        self, name: str, keys: DcsKeys, record: LeasedRecord, routing: Routing, clients_waiting: Callable[[], int]
    ) -> None:
        self._name = name
        self._is_sidecar = bool(split_scope(name)[0])
        self._key = keys.proxy(name)
        self._record = record
        self._routing = routing
        self._clients_waiting = clients_waiting
        self._last_reported: tuple[str, int, ProxyContactResult] | None = None

    def report_outcome(self, target: ServerTarget, outcome: ProxyContactResult) -> None:
        """Publish the result of a contact with this region's primary, without blocking. Other targets are ignored."""
        if target.is_remote:  # the agents of this region do not judge the other one's primary
            return
        if not target.is_primary or (target.node, target.epoch, outcome) == self._last_reported:
            return
        if self._is_sidecar and not self._concerns_detection(target, outcome):
            return
        self._last_reported = target.node, target.epoch, outcome
        evidence = ProxyHealthReport(self._name, target.node, target.epoch, outcome, self._clients_waiting())
        self._record.publish(self._key, evidence.to_json())

    def _concerns_detection(self, target: ServerTarget, outcome: ProxyContactResult) -> bool:
        """Return whether this is a failure of the present primary, or its end. Each report wakes every sidecar."""
        if target.epoch != self._routing.epoch:
            return False
        if outcome is not ProxyContactResult.RESPONSIVE:
            return True
        return self._last_reported is not None and self._last_reported[:2] == (target.node, target.epoch)
