"""Evaluation of the server's HBA rules for a client of the proxy (PostgreSQL manual, "The pg_hba.conf File")."""

from collections.abc import Sequence
from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import Any

from holdfast.core.model.role_lookup import (
    HbaRefusal,
    HbaRule,
    LoginAttempt,
    is_checked_by_directory,
    may_admit_host,
    may_apply_to_role,
    requires_only_scram,
    select_hba_rule,
    select_method,
)
from tests.support.ha.tables import cases

HOST = ip_address("10.0.0.1")
ATTEMPT = LoginAttempt(HOST, "alice", "app", frozenset({"alice", "staff"}), is_encrypted=True)
ELSEWHERE = (ip_network("10.1.0.0/16"),)
VERIFIED = ("clientcert=verify-full", "clientname=CN")


def rule(method: str = "scram-sha-256", **changes: Any) -> HbaRule:
    fields = {"type": "host", "databases": ("all",), "users": ("all",), "networks": (ip_network("10.0.0.0/16"),)}
    return HbaRule(line=1, method=method, **fields | changes)


def decide(rules: Sequence[HbaRule], attempt: LoginAttempt = ATTEMPT) -> str:
    """Return the method with which the proxy authenticates the client, or why it does not."""
    selected = select_hba_rule(tuple(rules), attempt)
    if isinstance(selected, HbaRefusal):
        return "unsupported" if selected.is_unsupported else "refused"
    return select_method(selected, attempt)


@cases(
    "in_rule, in_attempt, matches",
    {
        "all": ({}, {}, True),
        "other network": ({"networks": ELSEWHERE}, {}, False),
        "host name": ({"networks": None}, {}, None),
        "unknown address": ({}, {"host": None}, None),
        "TLS": ({"type": "hostssl"}, {}, True),
        "no TLS": ({"type": "hostssl"}, {"is_encrypted": False}, False),
        "socket": ({"type": "local", "networks": None}, {"is_local": True}, True),
        "socket, rule for TCP": ({}, {"is_local": True}, False),
        "listed database": ({"databases": ("/^a", "app")}, {}, True),
        "other database": ({"databases": ("replication",)}, {}, False),
        "database named replication": ({"databases": ("replication",)}, {"database": "replication"}, None),
        "truncated database": ({"databases": ("a" * 63,)}, {"database": "a" * 70}, True),
        "physical replication": ({"databases": ("replication",)}, {"is_physical_replication": True}, True),
        "all is not replication": ({}, {"is_physical_replication": True}, False),
        "sameuser": ({"databases": ("sameuser",)}, {"database": "alice"}, True),
        "samerole": ({"databases": ("samerole",)}, {"database": "staff"}, True),
        "group": ({"users": ("+staff",)}, {}, True),
        "group without a plus": ({"users": ("staff",)}, {}, False),
        "regular expression": ({"users": ("/^a",)}, {}, None),
    },
)
def test_rule_matches_or_cannot_be_evaluated(
    in_rule: dict[str, Any], in_attempt: dict[str, Any], matches: bool | None
) -> None:
    expected = {True: "scram-sha-256", False: "refused", None: "unsupported"}[matches]
    attempt = replace(ATTEMPT, **in_attempt)
    assert decide([rule(**in_rule)], attempt) == expected
    assert requires_only_scram((rule(**in_rule),), attempt) is bool(matches)


@cases(
    "rules, method, is_only_scram",
    {
        "rejection": ([rule("reject"), rule()], "refused", False),
        "rejection elsewhere": ([rule("reject", networks=ELSEWHERE), rule()], "scram-sha-256", True),
        "possible rejection": ([rule("reject", networks=None), rule(), rule("reject")], "unsupported", False),
        "possible rule with the same demands": ([rule(networks=None), rule()], "scram-sha-256", True),
        "trust": ([rule("trust")], "scram-sha-256", False),
        "trust with a verified name": ([rule("trust", options=VERIFIED)], "cert", False),
        "password and certificate": ([rule(options=("clientcert=verify-ca",))], "scram-sha-256", False),
        "certificate": ([rule("cert", options=VERIFIED[1:])], "cert", False),
        "unknown name field": ([rule("cert")], "unsupported", False),
        "unknown mode": ([rule(options=("clientcert=1",))], "unsupported", False),
        "directory": ([rule("ldap", directory="a")], "ldap", False),
        "unknown directory": ([rule("ldap")], "unsupported", False),
        "Kerberos": ([rule("gss")], "unsupported", False),
    },
)
def test_first_matching_rule_decides(rules: list[HbaRule], method: str, is_only_scram: bool) -> None:
    assert (decide(rules), requires_only_scram(tuple(rules), ATTEMPT)) == (method, is_only_scram)


def test_md5_is_used_only_if_the_rule_and_the_secret_allow_it() -> None:
    attempt = replace(ATTEMPT, has_md5_secret=True)
    assert [decide([rule("md5")], attempt), decide([rule()], attempt)] == ["md5", "scram-sha-256"]


@cases(
    "earlier, is_checked",
    {
        "other directory elsewhere": (rule("ldap", directory="b", networks=ELSEWHERE), True),
        "possibly another directory": (rule("ldap", directory="b", networks=None), False),
        "possibly no cleartext": (rule(networks=None), True),
        "certainly no cleartext": (rule(), False),
    },
)
def test_password_is_sent_only_if_no_other_rule_could_check_it(earlier: HbaRule, is_checked: bool) -> None:
    assert is_checked_by_directory((earlier, rule("ldap", directory="a"), rule("pam")), ATTEMPT, "a") is is_checked


@cases(
    "rules, may_admit",
    {
        "admitted": ([rule(networks=ELSEWHERE), rule()], True),
        "host name": ([rule(networks=None)], True),
        "other network": ([rule(networks=ELSEWHERE)], False),
        "only replication": ([rule(databases=("replication",)), rule(users=("holdfast_replication",))], False),
        "rejected": ([rule("reject", type="hostssl"), rule()], False),
        "rejected without TLS": ([rule("reject", type="hostnossl"), rule()], True),
        "possibly rejected": ([rule("reject", networks=None), rule()], True),
        "partly rejected": ([rule("reject", users=("bob",)), rule("reject", databases=("app",)), rule()], True),
    },
)
def test_host_is_turned_away_only_if_no_rule_can_admit_it(rules: list[HbaRule], may_admit: bool) -> None:
    assert may_admit_host(tuple(rules), HOST, is_encrypted=True) is may_admit


def test_rule_may_apply_to_a_role_unless_it_names_others() -> None:
    users = ("alice", "/^b", "bob")
    assert [may_apply_to_role(rule(users=(user,)), "alice", frozenset()) for user in users] == [True, True, False]
