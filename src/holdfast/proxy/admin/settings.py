"""The reload of a running proxy's settings."""

from __future__ import annotations

from typing import Final

from holdfast.core.config.reload import describe_deferred_settings, describe_failed_reload
from holdfast.core.model.errors import ConfigurationError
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
