"""Restoration of a session's ``LISTEN`` registrations after the loss of its server (policy ``restore_listen``).

The session stays pinned, and its channels are replayed with its other state. See docs/client/connecting.md.
"""

from __future__ import annotations

from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.session_effects import PinReason
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.server_links import ServerLinks

RESTORED_NOTICE: Final = m.ErrorReport(
    "WARNING",
    "01V01",
    "LISTEN was restored on a new server connection",
    "Notifications that were sent since the previous connection was lost are not delivered.",
    "Check for work that a notification would have announced.",
).encode(m.NOTICE)


def list_fatal_pins(exchange: Exchange, links: ServerLinks) -> list[str]:
    """Return the pins that end the session if its server is lost."""
    state = exchange.state
    endpoint = links.endpoint
    login = links.login
    is_restored = (
        state.channels
        and endpoint.kind is EndpointKind.WRITE
        and endpoint.routing.policy.restores_listen(login.user, login.database)
    )
    return sorted(state.pins - {PinReason.LISTEN} if is_restored else state.pins)
