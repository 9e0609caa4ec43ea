"""Comparison of HBA rules by their text (PostgreSQL manual, "The pg_hba.conf File")."""

import pytest

from holdfast.core.model.hba import build_rejection, find_hba_warnings, has_secret, is_well_formed, split_records


@pytest.mark.parametrize(
    ("rule", "is_valid", "rejection"),
    [
        ("local b,a u peer", True, "local a,b u reject"),
        ("hostssl d u 10.0.0.7/8 cert map=m # comment", True, "hostssl d u 10.0.0.0/8 reject"),
        ("host d u 10.1.0.0 255.255.0.0 md5", True, "host d u 10.1.0.0/16 reject"),
        ("host d u .example.com ldap", True, "host d u .example.com reject"),
        ("host d u 10.1.0.0 255.255.0.0", False, "host d u 10.1.0.0/16 reject"),
        ("tcp d u all md5", False, "tcp d u all reject"),
        ("host d u all secret", False, "host d u all reject"),
        ("host d u all\nmd5", False, "host d u all reject"),
        ("host d u md5", False, None),
        ("# comment", False, None),
    ],
)
def test_rule_is_parsed_into_its_fields(rule: str, is_valid: bool, rejection: str | None) -> None:
    assert (is_well_formed(rule), build_rejection(rule)) == (is_valid, rejection)


def test_records_are_numbered_by_their_first_line() -> None:
    text = '# comment\r\nlocal a, "b c" \\\n all peer\n\nmap x y'
    assert split_records(text) == {2: [["local"], ["a", '"b c"'], ["all"], ["peer"]], 5: [["map"], ["x"], ["y"]]}


def test_only_passwords_are_secrets() -> None:
    assert [has_secret(f"host d u all ldap {option}") for option in ('"ldapbindpasswd"=x', "ldapserver=x")] == [
        True,
        False,
    ]


@pytest.mark.parametrize(
    ("rules", "count"),
    [
        (["local d,e u md5", "local e u peer"], 1),
        (["local d u md5", "local e u peer"], 0),
        (["hostnossl all all all reject"], 0),
        (["host d all all reject", "host all u all reject", "host all all 10.0.0.0/8 reject"], 0),
    ],
)
def test_rules_for_some_clients_are_compared_by_their_lists(rules: list[str], count: int) -> None:
    assert len(find_hba_warnings(rules)) == count
