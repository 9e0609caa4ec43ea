"""The state that a session keeps when its client moves to the proxy of another cluster."""

from __future__ import annotations

from holdfast.core.sql.commit_settings import scan_settings
from holdfast.proxy.session.session import Session


def copy_session_state(source: Session, target: Session) -> None:
    """Copy the settings and prepared statements of a session that is between transactions into a new one."""
    state = target.state
    state.settings.update(source.state.settings)
    for sql in state.settings.values():
        target.requests.add_commit_flags(scan_settings(sql.encode("latin-1")))
    state.copy_proxy_settings(source.state)
    target.replace_prepared(dict(source.state.prepared), dict(source.state.shapes))
    state.mark_outdated(source.state.outdated)
    state.copy_pins(source.state)
    if target.pool_handle is None:
        target.sequences.mark_lost()  # the other cluster has other OIDs
