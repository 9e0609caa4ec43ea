"""What a server knows of a transaction, and of where each epoch began."""

from __future__ import annotations

import psycopg
import structlog

from holdfast.model.errors import PostgresError
from holdfast.model.outcome import XactStatus
from holdfast.postgres.instance import Instance

_log = structlog.get_logger(__name__)

_STATUS_QUERY = "SELECT pg_xact_status(%s::text::xid8)"
_NEXT_XID_QUERY = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text"
_INVALID_PARAMETER_VALUE = "22023"
"""What ``pg_xact_status`` says of an id that is not given away yet."""
_UNREADABLE_ERROR_CLASSES = ("58", "XX")
"""System errors and internal ones (PostgreSQL manual, "PostgreSQL Error Codes"): its commit log is damaged, say."""


async def read_transaction_status(instance: Instance, xid: int) -> XactStatus:
    """What the server says of a transaction id of 64 bits; raises PostgresError."""
    try:
        ((status,),) = await instance.get_session("outcome").fetch(_STATUS_QUERY, (str(xid),))
    except PostgresError as error:
        code = error.__cause__.sqlstate or "" if isinstance(error.__cause__, psycopg.Error) else ""
        if code == _INVALID_PARAMETER_VALUE:
            return XactStatus.FUTURE
        if code.startswith(_UNREADABLE_ERROR_CLASSES):
            _log.warning("the outcome of a transaction cannot be read", xid=xid, reason=str(error), node=instance.node)
            return XactStatus.UNREADABLE
        raise
    return XactStatus.TOO_OLD if status is None else XactStatus(status)


async def read_next_xid(instance: Instance) -> int:
    """The next transaction id of 64 bits that the server gives away, or a little less; raises PostgresError."""
    ((xid,),) = await instance.get_session("outcome").fetch(_NEXT_XID_QUERY)
    return int(xid)
