"""Values that were stored in etcd in format 1."""

import json

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.event import Event, HlcTimestamp
from holdfast.dcs.hash_chain import ChainEntry, compute_digest, get_head, seal, verify_chains
from holdfast_lab.memory_dcs import MemoryDcs

CLUSTER_STATE = (
    b'{"cluster":"main","cluster_id":"c","system_identifier":"1","epoch":1,"phase":"serving","candidate":null,'
    b'"voters":["n1"],"committed":{"leader":{"node":"n1","incarnation":"0000000a"},"epoch":1,'
    b'"quorum":{"members":[],"k":0}},"handover":null,"witnesses":[],"generation":2,"format":1}'
)


def build_format_1_event() -> bytes:
    fields = json.loads(
        '{"at_ms":1.0,"source":"n1","kind":"epoch.opened","epoch":1,"rule":null,"detail":{"count":3},'
        '"stamp":{"us":1000,"count":2},"link":{"number":1,"previous":"","digest":"","form":1}}'
    )
    fields["link"]["digest"] = compute_digest(fields)
    return json.dumps(fields).encode()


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


def test_format_1_event_is_serialized_as_it_was_stored() -> None:
    raw = build_format_1_event()
    event = Event.from_json(raw)
    assert (event.timestamp, event.detail) == (HlcTimestamp(1000, 2), {"count": 3})
    assert json.loads(event.to_json()) == json.loads(raw)


def test_chain_verifies_across_formats_and_detects_a_changed_format_1_event() -> None:
    raw = build_format_1_event()
    newer = ChainEntry.parse(seal(Event(2.0, "n1", "epoch.serving", 1), get_head(Event.from_json(raw))).to_json())
    (report,) = verify_chains([ChainEntry.parse(raw), newer])
    assert (report.is_intact, report.entries, report.unlinked) == (True, 2, 0)
    (report,) = verify_chains([ChainEntry.parse(raw.replace(b"opened", b"closed")), newer])
    assert not report.is_intact


async def test_appending_continues_a_format_1_chain_without_rewriting_it() -> None:
    dcs, keys, raw = MemoryDcs("main"), DcsKeys("main"), build_format_1_event()
    head = get_head(Event.from_json(raw))
    await dcs.put(f"{keys.events}0", raw)
    await dcs.put(keys.event_head("n1"), head.to_json())
    stored = await dcs.append_event(Event(2.0, "n1", "epoch.serving", 1))
    assert stored.link is not None
    assert stored.link.previous == head.digest
    assert (await dcs.list(keys.events)).entries[0].value == raw
