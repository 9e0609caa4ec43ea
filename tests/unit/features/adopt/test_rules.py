"""The decisions of an adoption."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.inventory import DatabaseInventory, EventTrigger, Publication
from holdfast.core.model.lsn import Lsn, TimelineSwitch, WalPosition
from holdfast.core.model.server_view import Upstream
from holdfast.features.adopt import rules
from holdfast.features.adopt.types import AdoptionRecord, LoginRole, Parameter, ServerFacts, Slot, WalSenderInfo
from tests.unit.proxy.test_hba_rules import parse_rule

NODES = ("a", "b")
HISTORY = (TimelineSwitch(1, Lsn(100)), TimelineSwitch(2, Lsn(200)))
RECORD = AdoptionRecord("id", "42", 3, HISTORY, Upstream("a", "10.0.0.1", 5432), NODES, ClusterConfig())
PARAMETERS = {
    **dict.fromkeys(rules.RECOVERY_TARGETS, Parameter("", True)),
    "recovery_min_apply_delay": Parameter("0", False),
    "max_replication_slots": Parameter("2", True),
    "max_wal_senders": Parameter("10", True),
    "max_slot_wal_keep_size": Parameter("-1", False),
    "wal_keep_size": Parameter("0", False),
    "max_wal_size": Parameter("8GB", False),
    "wal_log_hints": Parameter("off", True),
}
STANDBY = ServerFacts(
    is_standby=True,
    is_streaming=True,
    system_identifier="42",
    position=WalPosition(3, Lsn(300)),
    history=HISTORY,
    newest_timeline=3,
    parameters=PARAMETERS,
    file_settings={},
    auto_settings={},
    command_line={},
    file_errors=(),
    slots=(),
    senders=(),
    applications=frozenset(),
    superuser_secret=None,
    objects=DatabaseInventory("postgres"),
    unlogged_databases=(),
    schema_comment=None,
    patroni=None,
    login_roles=(),
    hba_rules=(),
    unencrypted_count=2,
    upstream=None,
)


def check(**changes: Any) -> list[str]:
    facts = replace(STANDBY, **changes)
    return [*rules.check_server(facts), *rules.check_against_record(facts, "b", NODES, RECORD)]


def test_standby_on_the_primarys_history_is_accepted() -> None:
    assert check() == []
    assert check(patroni={"pause": True}) == []
    assert check(is_streaming=False, schema_comment=RECORD.marker) == []
    assert rules.check_against_record(STANDBY, "b", NODES[::-1], RECORD) == []
    assert "use a, b" in rules.check_against_record(STANDBY, "b", (*NODES, "c"), RECORD)[0]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"system_identifier": "43"}, "unrelated"),
        ({"is_standby": False}, "b is a primary"),
        ({"position": WalPosition(2, Lsn(201)), "history": HISTORY[:1], "newest_timeline": 2}, "diverged"),
        ({"history": (HISTORY[0], TimelineSwitch(2, Lsn(190)))}, "diverged"),
        ({"is_streaming": False}, "not streaming"),
        ({"newest_timeline": 4}, "history file of timeline 4"),
        ({"patroni": {}}, "not paused"),
        ({"patroni": {"pause": True}, "applications": frozenset({"Patroni heartbeat"})}, "still running"),
        ({"parameters": {**PARAMETERS, "recovery_min_apply_delay": Parameter("1h", False)}}, "delayed standby"),
        ({"parameters": {**PARAMETERS, "recovery_target_name": Parameter("x", True)}}, "recovery_target_name"),
        ({"parameters": {**PARAMETERS, "synchronized_standby_slots": Parameter("b", False)}}, "would stall"),
        ({"parameters": {**PARAMETERS, "sync_replication_slots": Parameter("on", False)}}, "sync_replication_slots"),
    ],
)
def test_unsafe_standby_is_refused_with_the_reason(changes: dict[str, Any], reason: str) -> None:
    (refusal,) = check(**changes)
    assert reason in refusal


def test_primary_needs_a_standby_and_free_slots() -> None:
    assert rules.check_primary(STANDBY, NODES, 2) == []
    assert "at least 3" in rules.check_primary(STANDBY, NODES, 3)[0]
    assert "requires a standby" in rules.check_primary(STANDBY, ("a",), 1)[0]
    senders = 10 * (WalSenderInfo("", None, True, 0),)
    assert rules.check_primary(replace(STANDBY, senders=senders[1:]), NODES, 2) == []
    assert "max_wal_senders" in rules.check_primary(replace(STANDBY, senders=senders), NODES, 2)[0]
    triggers = (EventTrigger("ordinary", "O"), EventTrigger("always", "A"))
    objects = DatabaseInventory("postgres", publications=(Publication("p", True),), event_triggers=triggers)
    publication, trigger = rules.check_primary(replace(STANDBY, objects=objects), NODES, 2)
    assert "FOR ALL TABLES" in publication
    assert '"always"' in trigger


@pytest.mark.parametrize(
    ("current", "extended"),
    [
        ("", ""),
        ("s1, s2", 'FIRST 1 (s1, s2, "b-1_0")'),
        ("2 (s1,s2)", '2 (s1,s2, "b-1_0")'),
        ("any 1 (*)", 'any 1 (*, "b-1_0")'),
    ],
)
def test_standby_names_keep_their_method_and_are_extended_once(current: str, extended: str) -> None:
    assert rules.extend_standby_names(current, ["b-1_0"]) == extended
    assert rules.extend_standby_names(extended, ["b-1_0"]) == extended


def test_explicit_settings_and_capacity_survive_holdfasts_defaults() -> None:
    facts = replace(STANDBY, file_settings={"max_wal_size": "2GB"}, auto_settings={"max_wal_size": "8GB"})
    facts = replace(facts, command_line={"wal_level": "logical"})
    defaults = ("max_wal_size", "wal_keep_size", "max_wal_senders", "max_slot_wal_keep_size")
    kept = {"max_wal_size": "8GB", "max_wal_senders": "10", "max_slot_wal_keep_size": "-1", "wal_level": "logical"}
    assert rules.select_parameters(facts, defaults) == kept


def test_overrides_list_only_changed_values() -> None:
    overrides = rules.list_overrides(STANDBY, {"wal_log_hints": "on", "max_wal_size": "8GB"})
    assert overrides == ["wal_log_hints: 'off' becomes 'on' at the next restart"]


def test_effects_of_tls_on_direct_clients_are_announced() -> None:
    facts = replace(STANDBY, parameters={"ssl": Parameter("on", False), "ssl_cert_file": Parameter("a.crt", False)})
    assert rules.list_tls_overrides(facts, keeps_certificate=True, require_tls=False) == []
    certificate, plaintext = rules.list_tls_overrides(facts, keeps_certificate=False, require_tls=True)
    assert "a.crt is replaced" in certificate
    assert "2 are open now" in plaintext
    facts = replace(STANDBY, parameters={"ssl": Parameter("off", False)})
    assert "hostssl" in rules.list_tls_overrides(facts, keeps_certificate=True, require_tls=False)[0]


def test_databases_with_unlogged_tables_are_announced() -> None:
    assert rules.list_content_notes(STANDBY) == []
    assert "shop" in rules.list_content_notes(replace(STANDBY, unlogged_databases=("shop",)))[0]


def test_logins_that_a_proxy_cannot_serve_are_announced() -> None:
    roles = (
        LoginRole("alice", frozenset({"alice", "staff"}), has_password=False, is_privileged=False),
        LoginRole("dba", frozenset({"dba"}), has_password=True, is_privileged=True),
    )

    def list_notes(rule: str) -> str:
        facts = replace(STANDBY, login_roles=roles, hba_rules=(parse_rule(f"hostssl all {rule}"),))
        return "\n".join(rules.list_client_notes(facts)[1:])

    assert list_notes("all ::/0 md5") == list_notes("all ::/0 reject") == ""
    assert "(roles alice): a proxy does not support the method gss" in list_notes("+staff ::/0 gss")
    assert "(roles alice): a proxy does not support the method trust" in list_notes("all ::/0 trust")
    assert "(roles alice, dba): a proxy does not support host names" in list_notes("all db.example md5")
    assert "the method password" in list_notes("all ::/0 password")
    certificates = list_notes("all ::/0 cert clientcert=verify-full clientname=CN")
    assert "(roles alice): a proxy needs proxy.server_tls_cert_file" in certificates
    assert "(roles dba): a proxy does not support a certificate" in certificates


def test_hba_records_are_joined_and_relative_files_found() -> None:
    records = rules.parse_hba("# comment\nhost\tall \\\n@admins all md5\n\nlocal all @/etc/users peer\ninclude_dir d\n")
    assert records == ["host all @admins all md5", "local all @/etc/users peer", "include_dir d"]
    assert rules.find_relative_references(records) == [records[0], records[2]]


def test_only_patronis_unused_member_slots_are_obsolete() -> None:
    slots = (Slot("a", True, False), Slot("barman", True, False), Slot("c", True, True), Slot("cdc", False, False))
    facts = replace(STANDBY, slots=slots)
    assert rules.find_patroni_member_slots(facts) == []
    assert rules.find_patroni_member_slots(replace(facts, patroni={"slots": {"barman": {}}})) == ["a"]
    assert rules.find_patroni_member_slots(replace(facts, patroni={"ignore_slots": [{"type": "physical"}]})) == []


def test_released_server_is_not_sized_again() -> None:
    facts = replace(STANDBY, file_settings={"holdfast.sizing": "on", "shared_buffers": "9GB"})
    assert rules.select_parameters(facts, ()) == {"holdfast.sizing": "off"}
