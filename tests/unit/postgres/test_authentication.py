"""The server's user name maps, client CAs and HBA rules (PostgreSQL manual, "Client Authentication")."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from psycopg.errors import InvalidRegularExpression

from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.postgres.authentication import build_hba_rules, is_mapped, read_client_trust
from tests.support.postgres.files import write_tree


async def map_name(directory: Path, text: str, has_keywords: bool) -> bool:
    """Return whether map m lets ann@example log in as ann, a member of staff. Version 16 has added the keywords."""

    async def fetch(query: str, parameters: Sequence[Any]) -> list[tuple[Any, ...]]:
        if not parameters:
            return [(directory / "ident", has_keywords)]
        try:
            matches = [re.search(pattern, name) for name, pattern in zip(*parameters, strict=True)]
        except re.PatternError:
            raise PostgresError from InvalidRegularExpression()
        return [(match and list(match.groups() or [match[0]]),) for match in matches]

    write_tree(directory, {"ident": text, "included": "m ann@example ann"})
    return await is_mapped(fetch, "m", "ann@example", "ann", frozenset({"staff"}))


@pytest.mark.parametrize(
    ("text", "before_16", "since_16"),
    [
        ('other ann@example bob\nm bob ann\nm ann@example bob\nm "ann@example" "ann"', True, True),
        ("other ann@example ann", False, False),
        ("m bob ann", False, False),
        ("m /^bob ann", False, False),
        ("m /@example$ ann", True, True),
        (r"m /^(.*)@(example)$ \1", True, True),
        (r"m /^(.)(.*)@ \1", False, False),
        (r"m /^(a)(.*)@ \1nn", True, True),
        (r"m /^a(n) a\1\1", False, False),  # only the first reference is replaced
        ("m /^ann \\1\nm ann@example ann", False, False),
        ("m /^(x)?ann \\1\nm ann@example ann", False, False),
        ("m ann@example all", False, True),
        ('m ann@example "all"', False, False),
        ("m ann@example +staff", False, True),
        ("m ann@example +admin", False, False),
        ("m ann@example /^a", False, True),
        ("m ann@example /^b", False, False),
    ],
)
async def test_map_decides_as_the_server_does(tmp_path: Path, text: str, before_16: bool, since_16: bool) -> None:
    assert [await map_name(tmp_path, text, has_keywords) for has_keywords in (False, True)] == [before_16, since_16]


@pytest.mark.parametrize("line", ["m a", "m a,b c", "m @file c", 'm "a""b" c', "m /( c", "include included"])
async def test_file_that_the_server_may_read_differently_maps_nobody(tmp_path: Path, line: str) -> None:
    with pytest.raises(ConfigurationError):
        await map_name(tmp_path, f"m ann@example ann\n{line}", has_keywords=False)


async def test_includes_are_followed_and_a_missing_file_is_an_error(tmp_path: Path) -> None:
    assert await map_name(tmp_path, "include included", has_keywords=True)
    with pytest.raises(ConfigurationError):
        await is_mapped(AsyncMock(return_value=[(tmp_path / "missing", True)]), "m", "a", "a", frozenset())


def pem(*labels: str) -> str:
    return "".join(f"-----BEGIN {label}-----\nAA\n-----END {label}-----\n" for label in labels)


@pytest.mark.parametrize(
    ("settings", "crl_count"),
    [
        (("ca", "", ""), 0),
        (("ca", "crl", ""), 1),
        (("ca", "", "crls"), 1),
        (("ca", "crl", "crls"), 2),
        *((settings, None) for settings in (("", "crl", ""), ("missing", "", ""), ("ca", "key", ""))),
    ],
)
async def test_trust_has_only_the_public_parts_of_the_files(
    tmp_path: Path, settings: tuple[str, str, str], crl_count: int | None
) -> None:
    files = {
        "ca": pem("PRIVATE KEY", "CERTIFICATE"),
        "key": pem("PRIVATE KEY"),
        "crl": pem("X509 CRL"),
        "crls/notes": "",
    }
    write_tree(tmp_path, {**files, "crls/0123abcd.r0": pem("CERTIFICATE", "X509 CRL")})
    trust = await read_client_trust(AsyncMock(return_value=[(str(tmp_path), *settings)]))
    assert bool(trust.error) is (crl_count is None)
    if crl_count is not None:
        assert (trust.pem, trust.checks_revocation) == (pem("CERTIFICATE", *["X509 CRL"] * crl_count), crl_count > 0)


def build_rule(address: str = "all", mask: str | None = None, options: Sequence[str] = (), text: str = "") -> Any:
    method = "ldap" if "ldapserver=a" in options else "cert"
    invalid = (1, *[None] * 8)
    (rule,) = build_hba_rules(
        [invalid, (2, "host", ["all"], ["all"], address, mask, method, options, f"\n{text}".encode())]
    )
    return rule


@pytest.mark.parametrize(
    ("address", "mask", "networks"),
    [
        ("10.1.2.3", "255.255.0.0", "10.1.0.0/16"),
        ("all", None, "0.0.0.0/0 ::/0"),
        ("10.0.0.0", "255.0.255.0", ""),
        ("db", None, ""),
    ],
)
def test_rule_has_networks_unless_it_names_a_host_or_has_an_irregular_mask(
    address: str, mask: str | None, networks: str
) -> None:
    assert " ".join(map(str, build_rule(address, mask).networks or ())) == networks


@pytest.mark.parametrize(
    ("text", "added"),
    [
        ("host all all all cert", ["clientname=CN"]),
        ('host all all all md5 clientcert=verify-full clientname=CN clientname="DN"', ["clientname=DN"]),
        ("host all all all cert @file", []),
        ("host all all cert trust", []),
    ],
)
def test_rule_has_only_the_options_for_certificates(text: str, added: list[str]) -> None:
    assert build_rule(options=["map=m", "ldapbindpasswd=secret"], text=text).options == ("map=m", *added)


def test_directory_depends_on_the_ldap_options_except_the_password() -> None:
    extras = ("map=m", "ldapbindpasswd=secret", "ldapport=1")
    first, second, third = (build_rule(options=["ldapserver=a", extra]).directory for extra in extras)
    assert first == second != third
    assert build_rule().directory is None
