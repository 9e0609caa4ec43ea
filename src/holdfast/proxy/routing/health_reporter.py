"""Publication of the proxy's view of the primary. Failure detection uses it as evidence, never as a vote."""

from __future__ import annotations

from collections.abc import Callable

from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.node_report import ProxyContactResult, ProxyHealthReport
from holdfast.dcs.leased_record import LeasedRecord
from holdfast.proxy.routing.router import ServerTarget


class HealthReporter:
    """Writer of one leased DCS record, which is updated only when the observation changes."""

    def __init__(self, name: str, keys: DcsKeys, record: LeasedRecord, clients_waiting: Callable[[], int]) -> None:
        self._name = name
        self._key = keys.proxy(name)
        self._record = record
        self._clients_waiting = clients_waiting
        self._last_reported: tuple[str, int, ProxyContactResult] | None = None

    def report_outcome(self, target: ServerTarget, outcome: ProxyContactResult) -> None:
        """Publish the result of a contact with the primary, without blocking."""
        if target.is_remote:  # the agents of this region do not judge the other one's primary
            return
        if not target.is_primary or (target.node, target.epoch, outcome) == self._last_reported:
            return
        self._last_reported = target.node, target.epoch, outcome
        evidence = ProxyHealthReport(self._name, target.node, target.epoch, outcome, self._clients_waiting())
        self._record.publish(self._key, evidence.to_json())
