"""Values in etcd that are malformed or have another format."""

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.event import Event

CLUSTER_STATE = (
    b'{"cluster":"main","cluster_id":"c","system_identifier":"1","epoch":1,"phase":"serving","candidate":null,'
    b'"voters":["n1"],"committed":{"leader":{"node":"n1","incarnation":"0000000a"},"epoch":1,'
    b'"quorum":{"members":[],"k":0}},"handover":null,"witnesses":[],"generation":2,"format":1}'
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


@pytest.mark.parametrize("raw", [b"", b"[]", b"not json", b'{"at_ms":"x"}'])
def test_malformed_event_is_rejected(raw: bytes) -> None:
    with pytest.raises(StoredStateError):
        Event.from_json(raw)
