"""Comparison of HBA rules by their text (PostgreSQL manual, "The pg_hba.conf File")."""

import contextlib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final

_FIELD: Final = re.compile(r'#.*|(?:"[^"]*"|,\s*|[^\s"#])+')
_ITEM: Final = re.compile(r'(?:"[^"]*"|[^\s",])+')
_ANY_ADDRESS: Final = ("all", ip_network("0.0.0.0/0"), ip_network("::/0"))
_TYPE: Final = re.compile(r"local|host((no)?(ssl|gssenc))?")
_METHOD: Final = re.compile(r"trust|reject|scram-sha-256|md5|password|gss|ident|peer|ldap|radius|cert|pam|oauth")


@dataclass(frozen=True, slots=True)
class _Rule:
    type: str
    databases: frozenset[str]
    users: frozenset[str]
    address: IPv4Network | IPv6Network | str
    method: str


def normalize_rule(rule: str) -> str:
    """Return a rule without its comment, and with the same white space as every equivalent spelling."""
    return " ".join(",".join(items) for items in _split(rule))


def split_records(text: str) -> dict[int, list[list[str]]]:
    """Return the fields of an HBA or ident file's records, by first line. A field is a list of tokens with quotes."""
    records = {}
    line = 1
    for record in re.split(r"(?<!\\)\n", re.sub(r"\r+\n", "\n", text)):
        if fields := _split(record.replace("\\\n", "")):
            records[line] = fields
        line += record.count("\n") + 1
    return records


def is_well_formed(text: str) -> bool:
    """Return whether a line has the fields of a rule. Only PostgreSQL can check its address and options."""
    rule = _parse(text)
    return (
        rule is not None and text.isprintable() and bool(_TYPE.fullmatch(rule.type) and _METHOD.fullmatch(rule.method))
    )


def has_secret(rule: str) -> bool:
    """Return whether a rule contains the password of an LDAP or RADIUS server."""
    return re.search(r"ldapbindpasswd=|radiussecrets=", rule.replace('"', "")) is not None


def build_rejection(text: str) -> str | None:
    """Return a rule that rejects the connections that a rule matches, or None if it is malformed."""
    rule = _parse(text)
    if rule is None:
        return None
    address = "" if rule.type == "local" else f" {rule.address}"
    return f"{rule.type} {','.join(sorted(rule.databases))} {','.join(sorted(rule.users))}{address} reject"


def find_hba_warnings(rules: Sequence[str]) -> list[str]:
    """Describe the rules that reject all TCP clients, and those that an earlier rule certainly shadows."""
    parsed = [(text, rule) for text in rules if (rule := _parse(text)) is not None]
    warnings = []
    for index, (text, rule) in enumerate(parsed):
        earlier = next((other_text for other_text, other in parsed[:index] if _covers(other, rule)), None)
        if earlier is not None:
            warnings.append(
                f"HBA rule '{text}' has no effect, because the earlier rule '{earlier}' matches the same connections: "
                "reorder the rules with `holdfast config edit`"
            )
        elif _rejects_all(rule):
            warnings.append(
                f"HBA rule '{text}' rejects all TCP clients that no earlier cluster-wide rule admits, including the "
                "proxies and those that postgres.hba lists: remove it with `holdfast config unset --hba`"
            )
    return warnings


def _split(rule: str) -> list[list[str]]:
    return [_ITEM.findall(field) for field in _FIELD.findall(rule) if not field.startswith("#")]


def _parse(text: str) -> _Rule | None:
    fields = _split(text)
    if fields[:1] == [["local"]]:
        fields.insert(3, ["all"])
    if len(fields) < 5 or not all(fields):
        return None
    address: IPv4Network | IPv6Network | str = fields[3][0]
    with contextlib.suppress(ValueError):  # a separate netmask
        address = f"{address}/{int(ip_address(fields[4][0])).bit_count()}"
        del fields[4]
    with contextlib.suppress(ValueError):  # a keyword or a host name
        address = ip_network(address, strict=False)
    method = fields[4][0] if fields[4:] else ""
    return _Rule(fields[0][0], frozenset(fields[1]), frozenset(fields[2]), address, method)


def _rejects_all(rule: _Rule) -> bool:
    is_general = "all" in rule.databases and "all" in rule.users and rule.address in _ANY_ADDRESS
    return is_general and rule.method == "reject" and rule.type in ("host", "hostssl")


def _covers(first: _Rule, second: _Rule) -> bool:
    """Return whether ``first`` matches every connection that ``second`` does."""
    databases = second.databases - first.databases
    outer = first.address
    inner = second.address
    if isinstance(outer, str) or isinstance(inner, str):
        covers_address = outer in ("all", inner)
    else:
        covers_address = inner.network_address in outer and inner.broadcast_address in outer
    return (
        covers_address
        and (first.type == second.type or (first.type == "host" and second.type != "local"))
        # The keyword "all" does not match physical replication.
        and (not databases or ("all" in first.databases and "replication" not in databases))
        and ("all" in first.users or second.users <= first.users)
    )
