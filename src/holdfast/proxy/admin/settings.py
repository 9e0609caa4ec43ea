"""Changes to the settings of a running proxy with SET and RELOAD."""

from __future__ import annotations

import re
from typing import Final

from pydantic import ValidationError

from holdfast.core.config.reload import describe_deferred_settings, describe_failed_reload
from holdfast.core.config.settings import ProxySettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.proxy.admin.commands import ConsoleError
from holdfast.proxy.admin.pgbouncer.setting_map import SETTING_MAPPINGS
from holdfast.proxy.admin.proxy_view import ProxyView
from holdfast.proxy.pool.users import UserRegistry

_NEEDS_RESTART: Final = (
    "proxy.host",
    "proxy.listen_addresses",
    "proxy.virtual_address",
    "proxy.write_port",
    "proxy.read_port",
    "proxy.api_port",
    "proxy.sidecar",
    "proxy.workers",
    "proxy.otlp_endpoint",
)

_SESSION_SETTINGS: Final = re.compile(
    "application_name|bytea_output|client_(encoding|min_messages)|datestyle|extra_float_digits|intervalstyle|search_path"
    "|standard_conforming_strings|statement_timeout|timezone",
    re.IGNORECASE,
)
"""Parameters that drivers set in every session. The console accepts and ignores them."""


def is_session_setting(name: str) -> bool:
    return _SESSION_SETTINGS.fullmatch(name) is not None


def is_reloadable(name: str) -> bool:
    """Return whether a setting, given as ``section.key``, can change while the proxy runs."""
    return name == "timeouts.hold_timeout_ms" or (name.startswith("proxy.") and name not in _NEEDS_RESTART)


def reload(proxy: ProxyView) -> list[str]:
    """Reload the configuration and users files, and return the names of changed settings that need a restart.

    Raises `ConfigurationError` without changing any setting. Both results are reported until the next reload.
    """
    try:
        settings = proxy.read_settings()
        users = UserRegistry.from_settings(settings.proxy)
        pending_restart = proxy.configure(settings)
    except ConfigurationError as error:
        proxy.reload_findings[:] = describe_failed_reload(error)
        raise
    proxy.users.replace_users(users)
    proxy.reload_findings[:] = describe_deferred_settings(pending_restart, "Restart the proxy.")
    return pending_restart


def apply_setting(settings: ProxySettings, name: str, text: str) -> ProxySettings:
    """Return the settings with one value, given by its PgBouncer name, changed. Raises `ConsoleError`."""
    mapping = SETTING_MAPPINGS.get(name)
    if mapping is None:
        changeable = ", ".join(sorted(key for key, candidate in SETTING_MAPPINGS.items() if candidate.is_changeable))
        raise ConsoleError("42704", "SET failed", f"Unknown setting {name}. Changeable settings: {changeable}.")
    if not mapping.is_changeable:
        hint = f"Change {mapping.section}.{mapping.name} in the configuration file and restart the proxy."
        raise ConsoleError("55P02", "SET failed", hint)
    section = getattr(settings, mapping.section)
    try:
        changed = type(section).model_validate({**section.model_dump(), mapping.name: mapping.from_pgbouncer(text)})
    except ValidationError as error:
        raise ConsoleError(
            "22023", "SET failed", f"{mapping.section}.{mapping.name}: {error.errors()[0]['msg']}"
        ) from error
    except ValueError as error:
        raise ConsoleError("22023", "SET failed", f"{name}: {error}") from None
    return settings.model_copy(update={mapping.section: changed})
