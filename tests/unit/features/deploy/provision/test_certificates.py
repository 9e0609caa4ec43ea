"""The name that identifies etcd's members in supplied certificates."""

import pytest

from holdfast.features.deploy.provision.certificates import find_member_name, lists_ip_address, may_be_member
from holdfast.system.security.pki import CertificateAuthority, IssuedCertificate


def issue(names: str) -> IssuedCertificate:
    return CertificateAuthority.create("test").issue("host", names.split())


@pytest.mark.parametrize(
    ("shared", "other", "expected"),
    [
        ("etcd.test", "proxy.test", "etcd.test"),
        ("all.test etcd.test", "all.test", "etcd.test"),
        ("*.db.test etcd.test", "proxy.test", "etcd.test"),
        ("*.db.test", "proxy.test", None),
    ],
)
def test_member_name_is_an_exact_name_of_all_members_and_no_others(
    shared: str, other: str, expected: str | None
) -> None:
    assert find_member_name([issue(f"a.test {shared}"), issue(f"b.test {shared}")], [issue(other)]) == expected


def test_certificate_counts_only_for_the_names_that_it_lists() -> None:
    issued = issue("etcd.test 192.0.2.1")
    assert may_be_member(issued, None)
    assert may_be_member(issued, "etcd.test")
    assert not may_be_member(issued, "other.test")
    assert lists_ip_address(issued, "192.0.2.1")
    assert not lists_ip_address(issued, "192.0.2.10")
