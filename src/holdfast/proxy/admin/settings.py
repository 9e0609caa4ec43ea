"""Changes to the settings of a running proxy with SET and RELOAD."""

from __future__ import annotations

import re
from typing import Final

from pydantic import ValidationError

from holdfast.config.settings import ProxySettings
from holdfast.model.errors import ConfigurationError
from holdfast.proxy.admin.commands import ConsoleError
from holdfast.proxy.admin.pgbouncer.setting_map import SETTING_MAPPINGS
from holdfast.proxy.admin.proxy_view import ProxyView
from holdfast.proxy.pool.users import UserRegistry

_RESTART_REQUIRED: Final = {"proxy": ("host", "write_port", "read_port", "api_port")}
_RELOADABLE: Final = {"timeouts": ("hold_timeout_ms",)}
"""The only reloadable settings outside the ``proxy`` section."""

_SESSION_SETTINGS: Final = re.compile(
    "application_name|bytea_output|client_(encoding|min_messages)|datestyle|extra_float_digits|intervalstyle|search_path"
    "|standard_conforming_strings|statement_timeout|timezone",
    re.IGNORECASE,
)
"""Parameters that drivers set in every session. The console accepts and ignores them."""


def is_session_setting(name: str) -> bool:
    return _SESSION_SETTINGS.fullmatch(name) is not None


def merge_reloadable(current: ProxySettings, requested: ProxySettings) -> tuple[ProxySettings, list[str]]:
    """Return the settings with the reloadable changes applied, and the names of changes that need a restart.

    Raises `ConfigurationError` if ``[tls]`` has changed, because other sections take defaults from it.
    """
    pending_restart: list[str] = []
    sections = {}
    if current.tls != requested.tls:
        raise ConfigurationError(
            "[tls] cannot be changed by a reload: restart the proxy, or replace the files it names"
        )
    for section in ProxySettings.model_fields:
        old, new = getattr(current, section), getattr(requested, section)
        if old is None or new is None:  # no [tls]
            continue
        fields = type(old).model_fields
        fixed = (
            _RESTART_REQUIRED.get(section, ())
            if section == "proxy"
            else set(fields) - set(_RELOADABLE.get(section, ()))
        )
        deferred = [name for name in fields if name in fixed and getattr(old, name) != getattr(new, name)]
        pending_restart += [f"{section}.{name}" for name in deferred]
        sections[section] = new.model_copy(update={name: getattr(old, name) for name in deferred})
    return current.model_copy(update=sections), pending_restart


def reload(proxy: ProxyView) -> list[str]:
    """Reload the configuration and users files, and return the names of changed settings that need a restart.

    Raises `ConfigurationError` without changing anything.
    """
    settings = proxy.read_settings()
    users = UserRegistry.from_settings(settings.proxy)
    pending_restart = proxy.configure(settings)
    proxy.users.replace_users(users)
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
