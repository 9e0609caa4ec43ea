"""PgBouncer settings that have a Holdfast equivalent."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from holdfast.core.config.settings import ListenerSettings
from holdfast.core.config.timeouts import Timeouts


@dataclass(frozen=True, slots=True)
class SettingMapping:
    """The Holdfast setting that corresponds to a PgBouncer setting, and the conversion of its values."""

    section: str
    name: str
    unit_factor: int = 1
    """Holdfast units per PgBouncer unit, such as 1000 for seconds to milliseconds."""
    is_changeable: bool = True
    """True if it can be changed without a restart."""

    @property
    def default(self) -> Any:
        """The Holdfast default, or None if the setting is required."""
        kind = Timeouts if self.section == "timeouts" else ListenerSettings
        field = kind.model_fields[self.name]
        return None if field.is_required() else field.default

    def to_pgbouncer(self, value: Any) -> str | None:
        if value is None:
            return None
        if isinstance(value, tuple):
            return ",".join(value)
        return f"{value / self.unit_factor:g}" if isinstance(value, int | float) else str(value)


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
    "query_wait_timeout": SettingMapping("timeouts", "hold_timeout_ms", unit_factor=1000),
    "server_connect_timeout": SettingMapping(
        "timeouts", "server_connect_timeout_ms", unit_factor=1000, is_changeable=False
    ),
    "server_idle_timeout": SettingMapping("proxy", "server_idle_timeout_s"),
    "server_lifetime": SettingMapping("proxy", "server_lifetime_s"),
    "server_tls_ca_file": SettingMapping("proxy", "server_tls_ca_file"),
    "server_tls_sslmode": SettingMapping("proxy", "server_tls_mode"),
    "stats_users": SettingMapping("proxy", "stats_users"),
}
