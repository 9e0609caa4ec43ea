"""Values that were stored in etcd by earlier versions."""

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.event import Event, HlcTimestamp
from holdfast_lab.memory_dcs import MemoryDcs

CLUSTER_STATE = (
    b'{"cluster":"main","cluster_id":"c","system_identifier":"1","epoch":1,"phase":"serving","candidate":null,'
    b'"voters":["n1"],"committed":{"leader":{"node":"n1","incarnation":"0000000a"},"epoch":1,'
    b'"quorum":{"members":[],"k":0}},"handover":null,"witnesses":[],"generation":2,"format":1}'
)
FORMAT_1_EVENT = (
    b'{"at_ms":1.0,"source":"n1","kind":"epoch.opened","epoch":1,"rule":null,"detail":{"count":3},'
    b'"stamp":{"us":1000,"count":2},"link":{"number":1,"previous":"","digest":"","form":1}}'
)
EVENT_OF_0_2_0 = (
    b'{"at_ms":1.0,"source":"n1","kind":"epoch.opened","epoch":1,"rule":null,"detail":{"count":3},'
    b'"timestamp":{"us":1000,"counter":2},"link":{"number":1,"previous":"",'
    b'"digest":"32b6d7de82b22a21ce9a75f6af0fda027be3e07c839cba32b624fbc860a017e5","format":2}}'
)


def test_format_1_cluster_state_is_rejected_with_a_hint() -> None:
    with pytest.raises(StoredStateError, match=r"has format 1, this version reads 2: .*holdfast cluster dcs rebuild"):
        ClusterState.from_json(CLUSTER_STATE)


@pytest.mark.parametrize("raw", [b'{"confirmations":2,"format":1}', b'{"format":1}'])
def test_format_1_policy_is_rejected_with_a_hint(raw: bytes) -> None:
    with pytest.raises(StoredStateError, match=r"has format 1, this version reads 2: .*holdfast config policy set"):
        Policy.from_json(raw)


def test_newer_format_asks_for_an_upgrade() -> None:
    with pytest.raises(StoredStateError, match=r"has format 3, .*upgrade every process"):
        ClusterState.from_json(b'{"format":3,"unknown":true}')


@pytest.mark.parametrize("raw", [FORMAT_1_EVENT, EVENT_OF_0_2_0], ids=["format 1", "0.2.0"])
async def test_event_with_a_link_is_read_beside_new_ones_and_not_rewritten(raw: bytes) -> None:
    dcs = MemoryDcs("main")
    keys = DcsKeys("main")
    await dcs.put(f"{keys.events}0", raw)
    await dcs.put(f"{keys.event_log_prefix}-heads/n1", b'{"number":1,"digest":""}')
    old = Event(1.0, "n1", "epoch.opened", 1, None, {"count": 3}, HlcTimestamp(1000, 2))
    new = Event(2.0, "n1", "epoch.serving", 1)
    await dcs.append_event(new)
    assert await dcs.read_events() == (old, new)
    assert (await dcs.list(keys.events)).entries[0].value == raw


@pytest.mark.parametrize("raw", [b"", b"[]", b"not json", b'{"at_ms":"x"}', FORMAT_1_EVENT.replace(b"1000", b"[]")])
def test_malformed_event_is_rejected(raw: bytes) -> None:
    with pytest.raises(StoredStateError):
        Event.from_json(raw)
