"""A session's choice to continue after an error that the proxy generates (docs/client/errors.md)."""

from __future__ import annotations

from holdfast.proxy.protocol.proxy_commands import (
    SURVIVABLE_ERRORS,
    get_proxy_setting,
    get_startup_setting,
    parse_boolean,
)
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.server_links import ServerLinks


def has_survivable_errors(exchange: Exchange, links: ServerLinks) -> bool:
    """Return whether the session has opted in: with SET, else in its startup message, else through the policy.

    The value ``pid:N`` is on only in the session whose BackendKeyData had that process ID. A pooler in front of the
    proxy invents its own IDs, so its client cannot opt in a session that others share. Any other value that is not a
    Boolean counts as off.
    """
    login = links.login
    value = get_proxy_setting(exchange.state.proxy_settings, SURVIVABLE_ERRORS)
    if not value:
        value = get_startup_setting(login.parameters, SURVIVABLE_ERRORS)
    if not value:
        return links.endpoint.routing.policy.allows_survivable_errors(login.user, login.database)
    if value == f"pid:{exchange.replies.process_id}":
        return True
    return parse_boolean(value) is True
