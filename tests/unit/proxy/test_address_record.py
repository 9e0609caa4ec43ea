"""The client count in a proxy's DCS record."""

from unittest.mock import Mock

from holdfast.core.model.topology import ProxyRecord
from holdfast.proxy.address_record import AddressPublisher
from holdfast_lab.memory_dcs import MemoryBackend, MemoryDcs


def test_client_count_is_written_only_after_noticeable_change() -> None:
    proxy = Mock(host="10.0.0.1", write_port=6432, read_port=6433, api_port=None, virtual_address=None)
    settings = Mock(proxy=proxy, timeouts=Mock(node_lease_s=5))
    publisher = AddressPublisher(settings, MemoryDcs("main", MemoryBackend()), None, "a")
    publisher.record = record = Mock()
    for clients in (0, 0, 4, 4, 5, 1000, 1010, 990, 0, 0):
        publisher.publish_client_count(clients)
    assert [ProxyRecord.from_json(call.args[1]).clients for call in record.publish.call_args_list] == [4, 5, 1000, 0]
