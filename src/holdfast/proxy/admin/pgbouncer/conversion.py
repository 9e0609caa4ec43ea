"""A proxy's configuration made of PgBouncer's, and what could not be carried over."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from pydantic import ValidationError

from holdfast.config.dynamic_settings import format_validation_error
from holdfast.config.settings import ListenerSettings
from holdfast.config.timeouts import Timeouts
from holdfast.proxy.admin.pgbouncer.ini import PgBouncerIni
from holdfast.proxy.admin.pgbouncer.setting_map import SETTING_MAPPINGS, SettingMapping, split_names
from holdfast.proxy.admin.pgbouncer.unsupported_settings import MIGRATION_ADVICE, get_ignored_reason

DEFAULT_PORT: Final = 6432
"""Where PgBouncer listens unless told otherwise."""

_SCRAM: Final = ("md5", "plain", "scram-sha-256")
_DEFAULT_MODE: Final = "session"
_WILDCARD: Final = "*"
_REQUIRED: Final = {"write_port": DEFAULT_PORT, "read_port": DEFAULT_PORT + 1, "users_file": "userlist.txt"}


class ImportNote(NamedTuple):
    """What became of a setting."""

    setting: str
    """As it is called in pgbouncer.ini, with its section unless that is ``[pgbouncer]``."""
    value: str
    message: str


@dataclass(slots=True)
class ImportResult:
    """The result: sections ``proxy`` and ``timeouts`` of a configuration, and a word for every setting."""

    proxy: dict[str, Any] = field(default_factory=dict)
    timeouts: dict[str, Any] = field(default_factory=dict)
    imported: list[ImportNote] = field(default_factory=list)
    """Its words are the setting's name here."""
    needs_review: list[ImportNote] = field(default_factory=list)
    """Somebody should see to it."""
    ignored: list[ImportNote] = field(default_factory=list)

    def import_setting(self, pgbouncer_name: str, text: str, mapping: SettingMapping, value: Any) -> None:
        """Take a value over, unless ours is not allowed to be that."""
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
    """Take over what there is a counterpart for."""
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
    """The value here of a setting whose words differ; None: it is the same."""
    add_note = result.needs_review.append
    if name == "listen_addr":
        addresses = split_names(text)
        if not addresses:
            add_note(ImportNote(name, text, "clients connect by TCP: the proxy listens on 127.0.0.1"))
        elif len(addresses) > 1:
            add_note(ImportNote(name, text, f"one address is listened on, {addresses[0]}: 0.0.0.0 means all"))
        address = addresses[0] if addresses else "127.0.0.1"
        return {"*": "0.0.0.0", "localhost": "127.0.0.1"}.get(address, address)
    if name == "auth_type" and text != "trust":
        if text not in _SCRAM:
            add_note(ImportNote(name, text, "clients log in with their password (scram-sha-256)"))
        return "scram-sha-256"
    if name == "client_tls_sslmode":
        return {"prefer": "allow", "verify-full": "verify-ca"}.get(text, text)  # the same there
    if name == "server_tls_sslmode":
        return "prefer" if text == "allow" else text
    return _convert_pool_mode(name, text, result) if name == "pool_mode" else None


def _convert_pool_mode(location: str, text: str, result: ImportResult) -> str:
    if text != "statement":
        return text
    result.needs_review.append(
        ImportNote(location, text, "taken as transaction: transactions of several statements are allowed")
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
    """What is said of a database counts there unless something is said of the user."""
    modes = {}
    wildcard_mode = ini.databases.get(_WILDCARD, {}).get("pool_mode")
    if wildcard_mode is not None:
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
    # What is usual anyway need not be said, but of a user it wins over what is said of databases.
    modes = {name: mode for name, mode in modes.items() if mode != default_mode or not name.startswith("@")}
    if modes:
        result.import_setting("pool_mode", "", SettingMapping("proxy", "pool_mode_overrides"), modes)
        result.imported.pop()


def _import_auth_query(ini: PgBouncerIni, result: ImportResult) -> None:
    """There, each database may have its own way to look users up, and its own place for it; here is one for all."""
    for name in ("auth_user", "auth_query", "auth_dbname"):
        for database, pairs in ini.databases.items():
            pgbouncer_value, location = pairs.get(name), f"[databases] {database}: {name}"
            if pgbouncer_value is None:
                continue
            if result.proxy.setdefault(name, pgbouncer_value) == pgbouncer_value:
                result.imported.append(ImportNote(location, pgbouncer_value, f"proxy.{name}"))
            else:
                message = f"proxy.{name} is for all databases: it is {result.proxy[name]}"
                result.needs_review.append(ImportNote(location, pgbouncer_value, message))
    if "auth_dbname" in result.proxy:  # one of the names that clients use
        entry = ini.databases.get(result.proxy["auth_dbname"], {})
        result.proxy["auth_dbname"] = entry.get("dbname", result.proxy["auth_dbname"])
    elif "auth_query" in result.proxy:
        message = "it runs in one database, postgres, not in the client's: see that it can, or set proxy.auth_dbname"
        result.needs_review.append(ImportNote("auth_query", result.proxy["auth_query"], message))


def _check_servers(ini: PgBouncerIni) -> Iterator[ImportNote]:
    servers = {f"{pairs.get('host', 'local')}:{pairs.get('port', '5432')}" for pairs in ini.databases.values()}
    if len(servers) > 1:
        message = "a proxy leads to one cluster: run one for each that these belong to"
        yield ImportNote("[databases]", ", ".join(sorted(servers)), message)


_ENTRY_ADVICE: Final = {
    "client_encoding": "ALTER DATABASE … SET client_encoding",
    "connect_query": "ALTER DATABASE … SET, for settings",
    "datestyle": "ALTER DATABASE … SET datestyle",
    "max_db_connections": "bound what is at work by a class of its own (docs/overload.md)",
    "max_user_connections": "bound what is at work by a class of its own (docs/overload.md)",
    "password": "users log in as themselves: list them in proxy.users_file",
    "default_pool_size": "proxy.default_pool_size is for every user and database",
    "reserve_pool": "add it to proxy.default_pool_size",
    "reserve_pool_size": "add it to proxy.default_pool_size",
    "timezone": "ALTER DATABASE … SET timezone",
    "user": "users log in as themselves: list them in proxy.users_file",
}


def _check_entries(section: str, ini: PgBouncerIni) -> Iterator[ImportNote]:
    entries = ini.databases if section == "databases" else ini.users
    for name, pairs in entries.items():
        if pairs.get("dbname", name) != name and name != _WILDCARD:
            message = f"names are not translated: let clients connect to {pairs['dbname']}"
            yield ImportNote(f"[{section}] {name}: dbname", pairs["dbname"], message)
        for key, value in pairs.items():
            if key in _ENTRY_ADVICE:
                display_value = "…" if key == "password" else value
                yield ImportNote(f"[{section}] {name}: {key}", display_value, _ENTRY_ADVICE[key])
