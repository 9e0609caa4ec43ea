"""The event trigger that makes a subscription synchronous in the transaction that creates or alters it.

Only a cluster that has an enabled subscription needs it; in any other, apply workers send no feedback.
See docs/internals/decisions/2026-12-28-subscriptions.md.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import Final

import structlog

from holdfast.core.model.errors import PostgresError
from holdfast.postgres.instance import Instance
from holdfast.postgres.schema import NO_LOCK_WAIT
from holdfast.postgres.subscriptions import DEFAULT_COMMIT_LEVEL

log = structlog.get_logger(__name__)

TRIGGER_NAME: Final = "holdfast_subscriptions"
_FUNCTION: Final = f"pg_catalog.{TRIGGER_NAME}()"
# pg_dump and pg_upgrade omit the members of plpgsql, but not the grants that default privileges would add to them.
_INSTALL: Final = f"""
DO $install$ BEGIN
IF EXISTS (SELECT FROM pg_event_trigger WHERE evtname = '{TRIGGER_NAME}') THEN
    RETURN;
END IF;
CREATE FUNCTION {_FUNCTION} RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    UPDATE pg_subscription SET subsynccommit = 'on' WHERE subsynccommit = '{DEFAULT_COMMIT_LEVEL}'
       AND oid IN (SELECT objid FROM pg_event_trigger_ddl_commands());
END $$;
UPDATE pg_proc SET proacl = NULL WHERE oid = to_regprocedure('{_FUNCTION}');
DELETE FROM pg_shdepend USING pg_database d WHERE d.oid = dbid AND datname = current_database()
   AND classid = 'pg_proc'::regclass AND objid = to_regprocedure('{_FUNCTION}') AND deptype = 'a';
CREATE EVENT TRIGGER {TRIGGER_NAME} ON ddl_command_end WHEN TAG IN ('CREATE SUBSCRIPTION', 'ALTER SUBSCRIPTION')
    EXECUTE FUNCTION {_FUNCTION};
ALTER EVENT TRIGGER {TRIGGER_NAME} ENABLE ALWAYS;
ALTER EXTENSION plpgsql ADD FUNCTION {_FUNCTION};
ALTER EXTENSION plpgsql ADD EVENT TRIGGER {TRIGGER_NAME};
END $install$
"""
# A connection limit of -2 marks a database whose removal was interrupted.
_DATABASES_QUERY: Final = """
SELECT oid, datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 AND datname <> 'template0' ORDER BY oid
"""


class TriggerInstaller:
    """The installation of the trigger during one run of a primary."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._installed: set[int] = set()
        self._reported: set[int] = set()
        self.has_tried_all = False

    async def install(self) -> bool:
        """Try each database that may lack the trigger, and return whether all have it. Raises `PostgresError`."""
        session = self._instance.get_session("subscriptions", settings=NO_LOCK_WAIT)
        databases = dict(await session.fetch(_DATABASES_QUERY))
        self._installed.intersection_update(databases)
        for oid, name in databases.items():
            if oid not in self._installed:
                await self._try_database(oid, name)
        self.has_tried_all = True
        return len(self._installed) == len(databases)

    async def _try_database(self, oid: int, name: str) -> None:
        try:
            async with aclosing(self._instance.new_session(database=name, settings=NO_LOCK_WAIT)) as session:
                await session.fetch(_INSTALL)
        except PostgresError as error:
            if oid not in self._reported:
                self._reported.add(oid)
                log.warning("subscriptions.trigger_delayed", database=name, reason=str(error))
            return
        self._installed.add(oid)
