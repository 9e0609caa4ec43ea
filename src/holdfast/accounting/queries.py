"""Queries for the status of a transaction and the next XID."""

import psycopg
import structlog

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.outcome import XactStatus
from holdfast.postgres.instance import Instance

_log = structlog.get_logger(__name__)

_STATUS_QUERY = "SELECT pg_xact_status(%s::text::xid8)"
_NEXT_XID_QUERY = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text"
_INVALID_PARAMETER_VALUE = "22023"
"""SQLSTATE that ``pg_xact_status`` raises for an XID that has not been assigned yet."""
_UNREADABLE_ERROR_CLASSES = ("58", "XX")
"""System and internal errors, such as a damaged pg_xact (PostgreSQL manual, "PostgreSQL Error Codes")."""


async def read_transaction_status(instance: Instance, xid: int) -> XactStatus:
    """Return ``pg_xact_status`` of a 64-bit XID. Raises `PostgresError`."""
    try:
        ((status,),) = await instance.get_session("outcome").fetch(_STATUS_QUERY, (str(xid),))
    except PostgresError as error:
        code = error.__cause__.sqlstate or "" if isinstance(error.__cause__, psycopg.Error) else ""
        if code == _INVALID_PARAMETER_VALUE:
            return XactStatus.FUTURE
        if code.startswith(_UNREADABLE_ERROR_CLASSES):
            _log.warning("outcome.status_unreadable", xid=xid, reason=str(error), node=instance.node)
            return XactStatus.UNREADABLE
        raise
    return XactStatus.TOO_OLD if status is None else XactStatus(status)


async def read_next_xid(instance: Instance) -> int:
    """Return a close lower bound of the next 64-bit XID. Raises `PostgresError`."""
    ((xid,),) = await instance.get_session("outcome").fetch(_NEXT_XID_QUERY)
    return int(xid)
