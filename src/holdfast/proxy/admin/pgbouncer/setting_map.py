"""Settings of PgBouncer that have a counterpart here (PgBouncer manual, pgbouncer.ini)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from holdfast.config.settings import ListenerSettings
from holdfast.config.timeouts import Timeouts


@dataclass(frozen=True, slots=True)
class SettingMapping:
    """Where a setting is here, and how its value is written there."""

    section: str
    name: str
    unit_factor: int = 1
    """So many of our units are one of theirs: milliseconds in a second."""
    is_changeable: bool = True
    """Whether a running proxy takes another value."""
    zero_means_unlimited: bool = False
    """There 0 means that there is no such limit."""

    @property
    def default(self) -> Any:
        """What it is here unless said; None if it must be said."""
        kind = Timeouts if self.section == "timeouts" else ListenerSettings
        field = kind.model_fields[self.name]
        return None if field.is_required() else field.default

    def to_pgbouncer(self, value: Any) -> str | None:
        """A value of ours as PgBouncer shows it."""
        if value is None:
            return None
        if isinstance(value, tuple):
            return ",".join(value)
        return f"{value / self.unit_factor:g}" if isinstance(value, int | float) else str(value)

    def from_pgbouncer(self, text: str) -> Any:
        """A value of theirs, to be validated; raises ValueError in words for people."""
        if isinstance(self.default, tuple):
            return split_names(text)
        if not isinstance(self.default, int | float):
            return text
        try:
            number = float(text) * self.unit_factor
        except ValueError:
            raise ValueError(f"it is a number, not {text!r}") from None
        if number == 0 and self.zero_means_unlimited:
            raise ValueError("there is no way to switch this limit off, which 0 means; choose a large one")
        return int(number) if number.is_integer() else number


def split_names(text: str) -> tuple[str, ...]:
    """The names of a list with commas."""
    return tuple(name for part in text.split(",") if (name := part.strip()))


SETTING_MAPPINGS: Final[Mapping[str, SettingMapping]] = {
    "admin_users": SettingMapping("proxy", "admin_users"),
    "auth_dbname": SettingMapping("proxy", "auth_dbname"),
    "auth_file": SettingMapping("proxy", "users_file"),
    "auth_query": SettingMapping("proxy", "auth_query"),
    "auth_type": SettingMapping("proxy", "auth_type"),
    "auth_user": SettingMapping("proxy", "auth_user"),
    "client_tls_ca_file": SettingMapping("proxy", "tls_ca_file"),
    "client_tls_cert_file": SettingMapping("proxy", "tls_cert_file"),
    "client_tls_key_file": SettingMapping("proxy", "tls_key_file"),
    "client_tls_sslmode": SettingMapping("proxy", "tls_mode"),
    "default_pool_size": SettingMapping("proxy", "default_pool_size"),
    "listen_addr": SettingMapping("proxy", "host", is_changeable=False),
    "listen_port": SettingMapping("proxy", "write_port", is_changeable=False),
    "max_client_conn": SettingMapping("proxy", "max_client_conn"),
    "pool_mode": SettingMapping("proxy", "pool_mode"),
    "query_wait_timeout": SettingMapping("timeouts", "hold_timeout_ms", unit_factor=1000, zero_means_unlimited=True),
    "server_connect_timeout": SettingMapping(
        "timeouts", "server_connect_timeout_ms", unit_factor=1000, is_changeable=False, zero_means_unlimited=True
    ),
    "server_idle_timeout": SettingMapping("proxy", "server_idle_timeout_s", zero_means_unlimited=True),
    "server_lifetime": SettingMapping("proxy", "server_lifetime_s"),
    "server_tls_ca_file": SettingMapping("proxy", "server_tls_ca_file"),
    "server_tls_sslmode": SettingMapping("proxy", "server_tls_mode"),
    "stats_users": SettingMapping("proxy", "stats_users"),
}
