"""Evaluation of HBA rules for a proxy's clients."""

from ipaddress import ip_address

import pytest

from holdfast.core.model.role_lookup import HbaRule, LoginAttempt, requires_only_scram, select_hba_rule

ADMIT = "host all all 0.0.0.0/0 scram-sha-256"
DATABASE = "d" * 63


def parse_rule(text: str) -> HbaRule:
    kind, databases, users, address, method, *options = text.split()
    networks = [address] if "/" in address else None
    names = {"databases": databases.split(","), "users": users.split(",")}
    return HbaRule.model_validate(
        {"line": 1, "type": kind, "networks": networks, "method": method, "options": options, **names}
    )


@pytest.mark.parametrize(
    ("rules", "is_admitted"),
    [
        ([], False),
        ([ADMIT, "host all all 0.0.0.0/0 reject"], True),
        (["host all all 10.0.0.0/8 reject", ADMIT], False),
        (["host all all 11.0.0.0/8 reject", "host all all ::/0 reject", ADMIT], True),
        (["hostssl all all 0.0.0.0/0 md5", "hostgssenc all all 0.0.0.0/0 md5"], False),
        (["hostnossl all all 0.0.0.0/0 md5"], True),
        (["host all bob,+staff 0.0.0.0/0 reject", ADMIT], False),
        (["host all +others 0.0.0.0/0 reject", "host sameuser,samerole,replication all 0.0.0.0/0 reject", ADMIT], True),
        ([f"host {DATABASE} all 0.0.0.0/0 reject", ADMIT], False),
        (["host all all 0.0.0.0/0 ldap", ADMIT], False),
        (["host all all 0.0.0.0/0 gss", ADMIT], False),
        ([ADMIT + " clientcert=verify-ca"], True),
        ([ADMIT + " clientcert=other", ADMIT], False),
        ([ADMIT + " clientcert=verify-full", ADMIT], False),
        (["host all all db.example md5 clientcert=verify-ca", ADMIT], False),
        (["host all all db.example md5", "host all all 0.0.0.0/0 cert clientname=CN"], False),
        (["host all all db.example md5"], False),
        (["host all all db.example md5", ADMIT], True),
        (["host all all db.example reject", ADMIT], False),
        (["host all bob db.example reject", ADMIT], True),
        (["host all /^b 0.0.0.0/0 reject", ADMIT], False),
        (["host /^b all 0.0.0.0/0 reject", ADMIT], False),
    ],
)
def test_first_matching_rule_decides_and_doubt_refuses(rules: list[str], is_admitted: bool) -> None:
    attempt = LoginAttempt(ip_address("10.1.2.3"), "alice", DATABASE + "cut", frozenset({"alice", "staff"}), False)
    assert isinstance(select_hba_rule(tuple(map(parse_rule, rules)), attempt), HbaRule) == is_admitted


@pytest.mark.parametrize(
    ("rules", "is_local", "is_expected"),
    [
        ([ADMIT], False, True),
        ([ADMIT], True, False),
        (["local all all - scram-sha-256"], True, True),
        (["local all all - scram-sha-256"], False, False),
        (["local all all - peer", ADMIT], False, True),
        (["local all /^a - trust", "local all all - scram-sha-256"], True, False),
        (["local all /^a - scram-sha-256"], True, False),
        (["host all all example.com scram-sha-256", ADMIT], False, True),
        (["host all all example.com ldap", ADMIT], False, False),
        (["hostssl all +staff 10.0.0.0/8 scram-sha-256 clientcert=verify-ca", ADMIT], False, False),
    ],
)
def test_only_scram_is_required_if_no_other_rule_may_apply(rules: list[str], is_local: bool, is_expected: bool) -> None:
    attempt = LoginAttempt(ip_address("10.1.2.3"), "alice", "d", frozenset({"alice", "staff"}), True, is_local=is_local)
    assert requires_only_scram(tuple(map(parse_rule, rules)), attempt) == is_expected
