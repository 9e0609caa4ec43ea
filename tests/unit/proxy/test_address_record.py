"""The client count and the failures in a proxy's DCS record."""

from unittest.mock import Mock

import pytest

from holdfast.core.model.rehearsal import RehearsalFailure, RehearsalKind
from holdfast.core.model.topology import ProxyRecord
from holdfast.proxy.address_record import AddressPublisher
from holdfast_lab.memory_dcs import MemoryBackend, MemoryDcs
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]


def test_client_count_is_written_only_after_noticeable_change() -> None:
    proxy = Mock(host="10.0.0.1", write_port=6432, read_port=6433, api_port=None, virtual_address=None)
    settings = Mock(proxy=proxy, timeouts=Mock(node_lease_s=5))
    publisher = AddressPublisher(settings, MemoryDcs("main", MemoryBackend()), None, "a")
    publisher.record = record = Mock()
    for clients in (0, 0, 4, 4, 5, 1000, 1010, 990, 0, 0):
        publisher.publish_client_count(clients)
    assert [ProxyRecord.from_json(call.args[1]).clients for call in record.publish.call_args_list] == [4, 5, 1000, 0]


@pytest.mark.parametrize("is_frozen", [False, True])
def test_only_new_failures_of_nodes_are_published_and_nothing_during_the_drain(
    sim: SimulatedProxy, is_frozen: bool
) -> None:
    publisher = AddressPublisher(sim.proxy.settings, sim.proxy.dcs, None, "a")
    publisher.record = record = Mock()
    if is_frozen:
        publisher.freeze()
        publisher.publish_client_count(1)
    failures = [RehearsalFailure(kind, "n1", "", "", "") for kind in RehearsalKind]
    for current in ([], failures, failures, []):
        publisher.publish_failures(current)
    published = [ProxyRecord.from_json(call.args[1]).failures for call in record.publish.call_args_list]
    expected = [] if is_frozen else [{RehearsalKind.SERVER, RehearsalKind.AGENT}, set()]
    assert [{failure.kind for failure in failures} for failures in published] == expected
