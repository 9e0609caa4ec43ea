"""The node's record in the store, kept under a lease, and its address, which outlives that."""

from __future__ import annotations

from holdfast.config.timeouts import Timeouts
from holdfast.dcs.interface import Dcs
from holdfast.dcs.leased_record import LeasedRecord
from holdfast.model.cluster_state import NodeRecord
from holdfast.model.dcs_keys import DcsKeys


class NodePublisher:
    """Publishes the newest record and renews its lease; the agent never waits for it."""

    def __init__(self, dcs: Dcs, keys: DcsKeys, timeouts: Timeouts) -> None:
        self._dcs = dcs
        self._keys = keys
        self._leased_record = LeasedRecord(dcs, timeouts, self._publish_address)
        self._record: NodeRecord | None = None
        self._address: NodeRecord | None = None

    def publish(self, record: NodeRecord) -> None:
        """Say this from now on; returns at once."""
        self._record = record
        self._leased_record.publish(self._keys.node(record.member.node), record.to_json())

    async def run(self) -> None:
        """Write changes and renew the lease, for ever."""
        await self._leased_record.run()

    async def withdraw(self) -> None:
        """Take the record back: for a clean stop."""
        await self._leased_record.withdraw()

    async def _publish_address(self, force: bool) -> None:
        """``again``: with the lease the store may have lost everything else."""
        address = self._record.to_address_record() if self._record is not None else None
        if address is not None and (force or address != self._address):
            await self._dcs.put(self._keys.address(address.member.node), address.to_json())
            self._address = address
