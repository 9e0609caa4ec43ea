"""The event trigger that makes a subscription synchronous in the transaction that creates or alters it.

Every database gets it once, including the templates, so it needs no running agent afterwards.
See docs/internals/decisions/2026-12-28-subscriptions.md.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import Final

import structlog

from holdfast.model.errors import PostgresError
from holdfast.postgres.instance import Instance
from holdfast.postgres.schema import NO_LOCK_WAIT
from holdfast.postgres.session import SuperuserSession
from holdfast.postgres.subscriptions import DEFAULT_COMMIT_LEVEL

log = structlog.get_logger(__name__)

_NAME: Final = "holdfast_subscriptions"
_FUNCTION: Final = f"pg_catalog.{_NAME}()"
# pg_dump and pg_upgrade omit the members of plpgsql, but not the grants that default privileges would add to them.
_INSTALL: Final = f"""
DO $install$ BEGIN
IF EXISTS (SELECT FROM pg_event_trigger WHERE evtname = '{_NAME}') THEN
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
CREATE EVENT TRIGGER {_NAME} ON ddl_command_end WHEN TAG IN ('CREATE SUBSCRIPTION', 'ALTER SUBSCRIPTION')
    EXECUTE FUNCTION {_FUNCTION};
ALTER EVENT TRIGGER {_NAME} ENABLE ALWAYS;
ALTER EXTENSION plpgsql ADD FUNCTION {_FUNCTION};
ALTER EXTENSION plpgsql ADD EVENT TRIGGER {_NAME};
END $install$
"""
_MARK_COMPLETE: Final = f"COMMENT ON EVENT TRIGGER {_NAME} IS 'Installed in all databases by Holdfast'"
_IS_COMPLETE_QUERY: Final = f"""
SELECT 1 FROM pg_event_trigger WHERE evtname = '{_NAME}' AND obj_description(oid, 'pg_event_trigger') IS NOT NULL
"""
# A connection limit of -2 marks a database whose removal was interrupted.
_DATABASES_QUERY: Final = "SELECT oid, datname FROM pg_database WHERE datconnlimit <> -2 ORDER BY oid"


class TriggerInstaller:
    """The installation of the trigger during one run of a primary."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._installed: set[int] = set()
        self._reported: set[int] = set()
        self.is_complete = False

    async def install(self) -> None:
        """Try each database that may lack the trigger. Repeat this until `is_complete`. Raises `PostgresError`."""
        session = self._instance.get_session("subscriptions", settings=NO_LOCK_WAIT)
        if not await session.fetch(_IS_COMPLETE_QUERY):
            # A database may be created meanwhile from a template that still lacks the trigger.
            while pending := [row for row in await session.fetch(_DATABASES_QUERY) if row[0] not in self._installed]:
                results = [await self._try_database(session, oid, name) for oid, name in pending]
                if not all(results):
                    return
            await session.fetch(_MARK_COMPLETE)
        self.is_complete = True

    async def _try_database(self, session: SuperuserSession, oid: int, name: str) -> bool:
        try:
            if name == "template0":
                await self._install_in_template0(session)
            else:
                await self._install_in(name)
        except PostgresError as error:
            if oid not in self._reported:
                self._reported.add(oid)
                log.warning("subscriptions.trigger_delayed", database=name, reason=str(error))
            return False
        self._installed.add(oid)
        return True

    async def _install_in_template0(self, session: SuperuserSession) -> None:
        """After an interruption, the installation is incomplete, so the next one closes the database."""
        await session.fetch("ALTER DATABASE template0 ALLOW_CONNECTIONS true")
        try:
            await self._install_in("template0")
        finally:
            await session.fetch("ALTER DATABASE template0 ALLOW_CONNECTIONS false")

    async def _install_in(self, database: str) -> None:
        async with aclosing(self._instance.new_session(database=database, settings=NO_LOCK_WAIT)) as session:
            await session.fetch(_INSTALL)
