"""Publication of the node's record under a DCS lease, and of its address, which is permanent."""

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import NodeRecord
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.dcs.interface import Dcs
from holdfast.dcs.leased_record import LeasedRecord


class NodePublisher:
    """The background writer of the node's record. The HA loop never waits for it."""

    def __init__(self, dcs: Dcs, keys: DcsKeys, timeouts: Timeouts) -> None:
        self._dcs = dcs
        self._keys = keys
        self._leased_record = LeasedRecord(dcs, timeouts, self._publish_address)
        self._record: NodeRecord | None = None
        self._address: NodeRecord | None = None

    def publish(self, record: NodeRecord, *, is_member: bool = True) -> None:
        """Publish the record. A node that is not a member leaves no permanent address behind."""
        if is_member and self._record is None:
            self._address = None  # a removal has deleted it
            self._leased_record.rewrite()
        self._record = record if is_member else None
        self._leased_record.publish(self._keys.node(record.member.node), record.to_json())

    async def run(self) -> None:
        await self._leased_record.run()

    async def withdraw(self) -> None:
        """Delete the record at a clean shutdown."""
        await self._leased_record.withdraw()

    async def _publish_address(self, force: bool) -> None:
        """Write the address if it has changed, or with ``force``: a DCS that lost the lease may have lost all keys."""
        address = self._record.to_address_record() if self._record is not None else None
        if address is not None and (force or address != self._address):
            await self._dcs.put(self._keys.address(address.member.node), address.to_json())
            self._address = address
