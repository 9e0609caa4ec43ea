"""The part of a server's configuration that clients depend on, and its comparison between nodes."""

import hmac
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import zip_longest
from typing import Final

from holdfast.core.model.hba import normalize_rule
from holdfast.core.model.json_record import JsonRecord

PROFILE_PATH: Final = "/config/profile"

_SESSION_DEFAULTS: Final = {
    "bytea_output": "hex",
    "datestyle": "iso,mdy",
    "default_transaction_isolation": "read committed",
    "default_transaction_read_only": "off",
    "intervalstyle": "postgres",
    "row_security": "on",
    "search_path": "$user,public",
    "standard_conforming_strings": "on",
    "timezone": "utc",
    "transform_null_equals": "off",
}
"""The parameters that change the results of statements, with their normalized defaults."""
_FEATURES: Final = {"archive_mode": "on", "ssl": "on", "track_commit_timestamp": "on", "wal_level": "logical"}
_SYNONYMS: Final = {
    **dict.fromkeys(("true", "yes", "1", "always"), "on"),
    **dict.fromkeys(("false", "no", "0"), "off"),
    **dict.fromkeys(("etc/utc", "gmt"), "utc"),
}
_OPTIONS: Final = re.compile(r"[^\s=]*=.*")


@dataclass(frozen=True, slots=True)
class ProfileRule:
    """An HBA rule without its options, which can be passwords, and a keyed digest of the whole rule."""

    text: str
    digest: str


@dataclass(frozen=True, slots=True)
class ServerProfile(JsonRecord):
    """The configuration with which a node would serve as the primary."""

    config_version: int
    hba: tuple[ProfileRule, ...]
    ident: tuple[str, ...]
    parameters: dict[str, str]
    """Values that must be equal."""
    features: tuple[str, ...]
    """Capabilities of which a standby may have more."""
    libraries: tuple[str, ...]
    """The installed modules, without a directory or suffix."""
    manual_hba: tuple[str, ...] = ()
    """The rules that are only in ``pg_hba.conf``, without their options. A promotion overwrites that file."""


def list_preloaded(parameters: Mapping[str, str]) -> list[str]:
    """Return the preloaded libraries as they are written, but without a suffix or ``$libdir``."""
    values = (parameters.get(f"{scope}_preload_libraries", "") for scope in ("shared", "session"))
    names = (name.strip(' "') for value in values for name in value.split(","))
    return [name.removeprefix("$libdir/").removesuffix(".so") for name in names if name]


def build_profile(
    config_version: int,
    hba: Iterable[str],
    ident: Iterable[str],
    parameters: Mapping[str, str],
    libraries: Iterable[str],
    key: bytes,
    manual_hba: Iterable[str] = (),
) -> ServerProfile:
    """Normalize a configuration. Only profiles with the same secret ``key`` can be compared."""
    rules = _select_rules(hba)
    features = [f"{name} = {on}" for name, on in _FEATURES.items() if _normalize(parameters.get(name, "")) == on]
    features += [f"preloaded library {name.rpartition('/')[2]}" for name in list_preloaded(parameters)]
    return ServerProfile(
        config_version,
        tuple(ProfileRule(_OPTIONS.sub("...", r), hmac.digest(key, r.encode(), "sha256").hex()) for r in rules),
        tuple(line for line in map(normalize_rule, ident) if not line.startswith("holdfast ")),
        {name: _normalize(parameters.get(name, default)) for name, default in _SESSION_DEFAULTS.items()},
        tuple(features),
        tuple(sorted(libraries)),
        tuple(_OPTIONS.sub("...", rule) for rule in _select_rules(manual_hba) if rule not in rules),
    )


def _select_rules(hba: Iterable[str]) -> list[str]:
    # Rules for physical replication usually name the other nodes, and a repeated rule has no effect.
    return [rule for rule in dict.fromkeys(map(normalize_rule, hba)) if rule.split()[1:2] != ["replication"]]


def _normalize(value: str) -> str:
    value = ",".join(item.strip(' "') for item in value.lower().split(","))
    return _SYNONYMS.get(value, value)


def list_differences(standby: ServerProfile, primary: ServerProfile) -> Iterator[str]:
    """Describe what the promotion of ``standby`` would change for clients, without secrets and except for libraries."""
    # The first matching rule decides, so further rules at the end affect no client of the primary.
    for own, other in zip_longest(standby.hba[: len(primary.hba)], primary.hba):
        if own == other:
            continue
        if own is not None and other is not None and own.text == other.text:
            yield f'HBA rule "{own.text}" has other options'
        else:
            yield f"the standby has {_quote(own)} where the primary has {_quote(other)}"
        break
    for rule in primary.manual_hba:
        yield f'HBA rule "{rule}" was added by hand to the pg_hba.conf of the primary: move it to postgres.hba'
    if maps := sorted({line.split()[0] for line in primary.ident if line not in standby.ident}):
        yield f"the standby's pg_ident.conf lacks lines of map {', '.join(maps)}"
    for name, value in standby.parameters.items():
        if primary.parameters.get(name, value) != value:
            yield f"{name} is '{value}' on the standby and '{primary.parameters[name]}' on the primary"
    for feature in primary.features:
        if feature not in standby.features:
            yield f"the standby lacks {feature}"


def _quote(rule: ProfileRule | None) -> str:
    return "no HBA rule" if rule is None else f'HBA rule "{rule.text}"'
