"""The DCS record through which commands find a proxy, and from which an incident report learns what it served."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sized
from dataclasses import replace

from holdfast import __version__
from holdfast.core.config.settings import ProxySettings
from holdfast.core.model.dcs_keys import DcsKeys, build_scope
from holdfast.core.model.rehearsal import RehearsalFailure, RehearsalKind
from holdfast.core.model.topology import ProxyRecord
from holdfast.dcs.interface import Dcs
from holdfast.dcs.leased_record import LeasedRecord
from holdfast.system import pacing, schedule

PROXY_CLIENT_COUNT_INTERVAL_S = 1
"""Interval at which a proxy compares the number of its clients with the one that it has published."""
PROXY_RECORD_LEASE_S = 600
"""Time for which commands still list, and report as unresponsive, a proxy that ended without a clean shutdown."""
BALANCED_PROXY_RECORD_LEASE_S = 30
"""The same for a proxy behind a load balancer, whose replacement has another address."""


_CLIENT_COUNT_TOLERANCE_RATIO = 0.05


class AddressPublisher:
    """Owner of the record. ``name`` is unique among processes; ``home`` has the settings of a guest's home proxy."""

    def __init__(
        self, settings: ProxySettings, dcs: Dcs, home: ProxySettings | None, process_id: str, worker: int = 0
    ) -> None:
        proxy = settings.proxy
        address = ProxyRecord.build(
            socket.gethostname(),
            proxy.host,
            proxy.write_port,
            proxy.read_port,
            proxy.api_port,
            uses_tls=(home or settings).tls is not None,
        )
        if proxy.virtual_address is not None:
            address = replace(address, virtual_write_address=f"{proxy.virtual_address}:{proxy.write_port}")
        address = replace(address, name=build_scope(proxy.sidecar) + address.name)
        home_cluster = None if home is None else home.cluster.name
        self._address = replace(
            address, home_cluster=home_cluster, process_id=process_id, worker=worker, version=__version__
        )
        self._is_frozen = False
        self.service_name = address.name
        self.name = self._address.process_name
        self.key = DcsKeys(settings.cluster.name).proxy_address(self.name)
        lease_s = BALANCED_PROXY_RECORD_LEASE_S if address.load_balancer else PROXY_RECORD_LEASE_S
        self.record = LeasedRecord(dcs, settings.timeouts, lease_s=None if proxy.sidecar else lease_s)
        self.record.publish(self.key, self._address.to_json())

    def freeze(self) -> None:
        """Publish no further changes, which would overwrite the record of the next process."""
        self._is_frozen = True

    def publish_client_count(self, clients: int) -> None:
        """Write the count if it has changed noticeably, so that an idle or steady proxy writes nothing."""
        if not self._is_frozen and abs(clients - self._address.clients) > _CLIENT_COUNT_TOLERANCE_RATIO * clients:
            self._address = replace(self._address, clients=clients)
            self.record.publish(self.key, self._address.to_json())

    def publish_failures(self, failures: Iterable[RehearsalFailure]) -> None:
        relevant = tuple(f for f in failures if f.kind in (RehearsalKind.SERVER, RehearsalKind.AGENT))
        if not self._is_frozen and relevant != self._address.failures:
            self._address = replace(self._address, failures=relevant)
            self.record.publish(self.key, self._address.to_json())

    async def count_clients(self, sessions: Sized) -> None:
        """Keep the count current until cancelled. A proxy that fails cannot report it afterwards."""
        async for _ in schedule.every(PROXY_CLIENT_COUNT_INTERVAL_S):
            self.publish_client_count(len(sessions))
            await pacing.wait_if_idle()
