"""The state that a session keeps when its client moves to the proxy of another cluster."""

from __future__ import annotations

from holdfast.core.sql.commit_settings import scan_settings
from holdfast.proxy.session.session import Session


def copy_session_state(source: Session, target: Session) -> None:
    """Copy the settings and prepared statements of a session that is between transactions into a new one."""
    state = target.exchange.state
    state.settings.update(source.exchange.state.settings)
    for sql in state.settings.values():
        target.exchange.requests.add_commit_flags(scan_settings(sql.encode("latin-1")))
    state.copy_proxy_settings(source.exchange.state)
    target.links.replace_prepared(dict(source.exchange.state.prepared), dict(source.exchange.state.shapes))
    state.mark_outdated(source.exchange.state.outdated)
    state.copy_long_requests(source.exchange.state)
    state.copy_pins(source.exchange.state)
    if target.link.pool_handle is None:
        target.sequences.mark_lost()  # the other cluster has other OIDs
