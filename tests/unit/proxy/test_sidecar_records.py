"""What a sidecar writes to the DCS affects no other proxy."""

from dataclasses import replace

import pytest

from holdfast.api.procedure.hold import publish_hold
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.hold import HoldAcknowledgement, HoldRequest
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.model.topology import ProxyRecord
from holdfast.dcs.interface import DcsEntry, KeyDeleted, KeyPut, WatchResync
from holdfast.features.backup.configuration_recorder import _select_value
from holdfast.proxy.admission.quarantine import Quarantine
from holdfast.proxy.admission.quarantine_records import QuarantineRecords
from holdfast_lab.memory_dcs import MemoryDcs
from tests.unit.agent.test_operator_requests import stale_control

KEYS = DcsKeys("main")
QUERY = QuarantinedQuery("q", "SELECT", (1,), QuarantineState.PROBATION, "quarantine.crashed", 1, 1, 2.0)


@pytest.mark.parametrize(("scope", "states"), [("", []), ("other@", []), ("app@", ["probation"])])
async def test_quarantine_applies_only_to_its_instances_and_lifts_no_ban(scope: str, states: list[str]) -> None:
    dcs = MemoryDcs("main")
    records = QuarantineRecords(dcs, KEYS, Timeouts(), scope)
    quarantine = Quarantine()
    own_key = KEYS.quarantined_queries + "app@q"
    await dcs.put(own_key, QUERY.to_json())
    records.apply_dcs_change(WatchResync(await dcs.list(KEYS.prefix)), quarantine)
    assert [entry["state"] for entry in quarantine.status()] == states

    ban = replace(QUERY, state=QuarantineState.REFUSED, rule="quarantine.operator", at_ms=1.0)
    records.apply_dcs_change(KeyPut(DcsEntry(KEYS.quarantined_queries + "q", ban.to_json(), 5)), quarantine)
    for change in (KeyPut(DcsEntry(own_key, QUERY.to_json(), 6)), KeyDeleted(own_key, 7)):
        records.apply_dcs_change(change, quarantine)
        assert [entry["state"] for entry in quarantine.status()] == ["refused"]


async def test_unreadable_record_of_a_sidecar_does_not_prevent_a_release() -> None:
    dcs = MemoryDcs("main")
    await dcs.put(KEYS.quarantined_queries + "app@q", b"{")
    await dcs.put(KEYS.quarantined_queries + "q", QUERY.to_json())
    done, message = await stale_control(dcs, "n1").review_quarantined_query({"query": "q", "decision": "release"})
    assert not done
    assert "cannot be read" in message
    entry = await dcs.get(KEYS.quarantined_queries + "q")
    assert entry is not None
    assert QuarantinedQuery.from_json(entry.value).state is QuarantineState.RELEASED


def test_permanent_record_of_a_sidecar_is_not_backed_up() -> None:
    ban = replace(QUERY, state=QuarantineState.REFUSED, rule="quarantine.operator").to_json()
    assert [_select_value(KEYS, KEYS.quarantined_queries + name, ban) for name in ("q", "app@q")] == [ban, None]


async def test_hold_is_answered_only_for_the_sidecar_itself() -> None:
    dcs = MemoryDcs("main")
    answer = HoldAcknowledgement(())
    for name in ("app@1", "p1"):
        await dcs.put(f"{KEYS.proxy_epoch(name)}/1", b"1")
    async with publish_hold(dcs, KEYS, HoldRequest(0, "a test", None, None, 1000, 1000), 1000) as hold:
        lease_id = hold.request.lease_id
        forged = [f"{KEYS.all_hold_acknowledgements}app@1/{rest}" for rest in ("p1", f"{lease_id + 1:x}")]
        for key in forged:
            await dcs.put(key, answer.to_json())
        assert await hold.read_answers() == [None, None]
        await dcs.put(KEYS.hold_acknowledgement(lease_id, "app@1"), answer.to_json())
        assert await hold.read_answers() == [answer, None]


def test_address_record_cannot_name_another_proxy() -> None:
    with pytest.raises(StoredStateError, match="differs"):
        ProxyRecord.from_sidecar("app@a:1", ProxyRecord("a:1", "a:1", "a:2", None).to_json())
