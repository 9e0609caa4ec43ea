"""Conversion of ``pgbouncer.ini`` to proxy settings, with a note on each setting."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from pydantic import ValidationError

from holdfast.core.config.settings import ListenerSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.config.validation import format_validation_error
from holdfast.proxy.admin.pgbouncer.ini import PgBouncerIni
from holdfast.proxy.admin.pgbouncer.setting_map import SETTING_MAPPINGS, SettingMapping, split_names
from holdfast.proxy.admin.pgbouncer.unsupported_settings import MIGRATION_ADVICE, get_ignored_reason

DEFAULT_PORT: Final = 6432

_SCRAM: Final = ("md5", "plain", "scram-sha-256")
_DEFAULT_MODE: Final = "session"
_WILDCARD: Final = "*"
_REQUIRED: Final = {"write_port": DEFAULT_PORT, "read_port": DEFAULT_PORT + 1, "users_file": "userlist.txt"}


class ImportNote(NamedTuple):
    """The result of importing one setting."""

    setting: str
    """The name in ``pgbouncer.ini``, with its section unless that is ``[pgbouncer]``."""
    value: str
    message: str


@dataclass(slots=True)
class ImportResult:
    """The generated ``proxy`` and ``timeouts`` sections, and the notes for the operator."""

    proxy: dict[str, Any] = field(default_factory=dict)
    timeouts: dict[str, Any] = field(default_factory=dict)
    imported: list[ImportNote] = field(default_factory=list)
    """Notes whose message is the name of the Holdfast setting."""
    needs_review: list[ImportNote] = field(default_factory=list)
    ignored: list[ImportNote] = field(default_factory=list)

    def import_setting(self, pgbouncer_name: str, text: str, mapping: SettingMapping, value: Any) -> None:
        """Import a value, or add a review note if it is invalid in Holdfast."""
        kind, required = (Timeouts, {}) if mapping.section == "timeouts" else (ListenerSettings, _REQUIRED)
        try:
            valid = getattr(kind.model_validate({**required, mapping.name: value}), mapping.name)
        except ValidationError as error:
            detail = error.errors()[0]
            requirement = format_validation_error(detail["type"], detail["msg"], detail.get("ctx"))
            message = f"left at its default: {mapping.section}.{mapping.name} {requirement}, not {value}"
            self.needs_review.append(ImportNote(pgbouncer_name, text, message))
            return
        getattr(self, mapping.section)[mapping.name] = valid
        self.imported.append(ImportNote(pgbouncer_name, text, f"{mapping.section}.{mapping.name}"))


def import_config(ini: PgBouncerIni) -> ImportResult:
    result = ImportResult()
    for name, text in ini.settings.items():
        value = _convert_special_value(name, text, result)
        if name in SETTING_MAPPINGS:
            mapping = SETTING_MAPPINGS[name]
            if value is not None:
                result.import_setting(name, text, mapping, value)
                continue
            try:
                result.import_setting(name, text, mapping, mapping.from_pgbouncer(text))
            except ValueError as error:
                result.needs_review.append(ImportNote(name, text, f"left at its default: {error}"))
        elif name in MIGRATION_ADVICE and not _is_off(text):
            result.needs_review.append(ImportNote(name, text, _format_advice(name, text)))
        else:
            result.ignored.append(ImportNote(name, text, get_ignored_reason(name)))
    write_port = result.proxy.setdefault("write_port", DEFAULT_PORT)
    result.proxy["read_port"] = write_port + 1 if write_port < 65_535 else write_port - 1
    _import_pool_modes(ini, result)
    _import_auth_query(ini, result)
    result.needs_review += [*_check_servers(ini), *_check_entries("databases", ini), *_check_entries("users", ini)]
    return result


def _convert_special_value(name: str, text: str, result: ImportResult) -> str | None:
    """Translate a value that Holdfast spells differently. Return None if no translation is needed."""
    add_note = result.needs_review.append
    if name == "listen_addr":
        addresses = split_names(text)
        if not addresses:
            add_note(ImportNote(name, text, "clients must use TCP; the proxy will listen on 127.0.0.1"))
        elif len(addresses) > 1:
            add_note(ImportNote(name, text, f"only {addresses[0]} is used; list all in proxy.listen_addresses"))
        address = addresses[0] if addresses else "127.0.0.1"
        return {"*": "0.0.0.0", "localhost": "127.0.0.1"}.get(address, address)
    if name == "auth_type" and text != "trust":
        if text not in _SCRAM:
            add_note(ImportNote(name, text, "not supported; clients will authenticate with scram-sha-256"))
        return "scram-sha-256"
    if name == "client_tls_sslmode":
        return {"prefer": "allow", "verify-full": "verify-ca"}.get(text, text)  # synonyms in PgBouncer
    if name == "server_tls_sslmode":
        return "prefer" if text == "allow" else text
    return _convert_pool_mode(name, text, result) if name == "pool_mode" else None


def _convert_pool_mode(location: str, text: str, result: ImportResult) -> str:
    if text != "statement":
        return text
    result.needs_review.append(
        ImportNote(location, text, "imported as transaction, which allows multi-statement transactions")
    )
    return "transaction"


def _format_advice(name: str, text: str) -> str:
    try:
        return MIGRATION_ADVICE[name].format(value=text, ms=round(float(text) * 1000))
    except ValueError:
        return MIGRATION_ADVICE[name].format(value=text, ms="…")


def _is_off(text: str) -> bool:
    return text.strip().lower() in ("", "0", "0.0", "off", "no", "false", "disable")


def _import_pool_modes(ini: PgBouncerIni, result: ImportResult) -> None:
    """Import the pool modes. A user's mode takes precedence over a database's."""
    modes = {}
    if (wildcard_mode := ini.databases.get(_WILDCARD, {}).get("pool_mode")) is not None:
        default_mode = result.proxy.get("pool_mode", _DEFAULT_MODE)
        modes = {f"@{name}": default_mode for name in ini.databases if name != _WILDCARD}
        result.proxy["pool_mode"] = _convert_pool_mode("[databases] *: pool_mode", wildcard_mode, result)
    for section, prefix in (("databases", "@"), ("users", "")):
        for name, pairs in getattr(ini, section).items():
            if "pool_mode" in pairs and name != _WILDCARD:
                location = f"[{section}] {name}: pool_mode"
                modes[prefix + name] = _convert_pool_mode(location, pairs["pool_mode"], result)
                result.imported.append(ImportNote(location, pairs["pool_mode"], "proxy.pool_mode_overrides"))
    default_mode = result.proxy.get("pool_mode", _DEFAULT_MODE)
    # Omit database overrides that equal the default. User overrides stay, as they take precedence over databases.
    modes = {name: mode for name, mode in modes.items() if mode != default_mode or not name.startswith("@")}
    if modes:
        result.import_setting("pool_mode", "", SettingMapping("proxy", "pool_mode_overrides"), modes)
        result.imported.pop()


def _import_auth_query(ini: PgBouncerIni, result: ImportResult) -> None:
    """Import per-database authentication query settings, for which Holdfast has one global value each."""
    for name in ("auth_user", "auth_query", "auth_dbname"):
        for database, pairs in ini.databases.items():
            pgbouncer_value = pairs.get(name)
            location = f"[databases] {database}: {name}"
            if pgbouncer_value is None:
                continue
            if result.proxy.setdefault(name, pgbouncer_value) == pgbouncer_value:
                result.imported.append(ImportNote(location, pgbouncer_value, f"proxy.{name}"))
            else:
                message = f"proxy.{name} applies to all databases and is set to {result.proxy[name]}"
                result.needs_review.append(ImportNote(location, pgbouncer_value, message))
    if "auth_dbname" in result.proxy:  # may be an alias from [databases]
        entry = ini.databases.get(result.proxy["auth_dbname"], {})
        result.proxy["auth_dbname"] = entry.get("dbname", result.proxy["auth_dbname"])
    elif "auth_query" in result.proxy:
        message = "runs in database postgres, not in the client's database; set proxy.auth_dbname to change this"
        result.needs_review.append(ImportNote("auth_query", result.proxy["auth_query"], message))


def _check_servers(ini: PgBouncerIni) -> Iterator[ImportNote]:
    servers = {f"{pairs.get('host', 'local')}:{pairs.get('port', '5432')}" for pairs in ini.databases.values()}
    if len(servers) > 1:
        message = "a proxy serves one cluster; run a separate proxy for each cluster"
        yield ImportNote("[databases]", ", ".join(sorted(servers)), message)


_ENTRY_ADVICE: Final = {
    "client_encoding": "use ALTER DATABASE … SET client_encoding",
    "connect_query": "use ALTER DATABASE … SET for settings",
    "datestyle": "use ALTER DATABASE … SET datestyle",
    "max_db_connections": "limit concurrent statements with a traffic class (`holdfast manual admin/overload`)",
    "max_user_connections": "limit concurrent statements with a traffic class (`holdfast manual admin/overload`)",
    "password": "the proxy logs in as the client's user; list each user in proxy.users_file",
    "pool_size": "proxy.default_pool_size applies to every user and database",
    "reserve_pool": "add it to proxy.default_pool_size",
    "reserve_pool_size": "add it to proxy.default_pool_size",
    "timezone": "use ALTER DATABASE … SET timezone",
    "user": "the proxy logs in as the client's user; list each user in proxy.users_file",
}


def _check_entries(section: str, ini: PgBouncerIni) -> Iterator[ImportNote]:
    entries = ini.databases if section == "databases" else ini.users
    for name, pairs in entries.items():
        if pairs.get("dbname", name) != name and name != _WILDCARD:
            message = f"database aliases are not supported; clients must connect to {pairs['dbname']}"
            yield ImportNote(f"[{section}] {name}: dbname", pairs["dbname"], message)
        for key, value in pairs.items():
            if key in _ENTRY_ADVICE:
                display_value = "…" if key == "password" else value
                yield ImportNote(f"[{section}] {name}: {key}", display_value, _ENTRY_ADVICE[key])
