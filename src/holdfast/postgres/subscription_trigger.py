"""The event trigger that makes a subscription synchronous in the transaction that creates or alters it.

The operator installs it with ``holdfast apply``. Only a cluster that has an enabled subscription needs it; in any
other, apply workers send no feedback. See docs/internals/durability.md, "Subscriptions".
"""

from typing import Final

from holdfast.postgres.event_triggers import run_without_event_triggers
from holdfast.postgres.inventory import Fetch
from holdfast.postgres.subscriptions import DEFAULT_COMMIT_LEVEL

TRIGGER_NAME: Final = "holdfast_subscriptions"
"""The name of the trigger, and of its function's schema."""
_FUNCTION: Final = f"{TRIGGER_NAME}.make_synchronous()"
# The function has the privileges of its caller, who has just created or altered the subscription.
_CREATE: Final = f"""
CREATE SCHEMA {TRIGGER_NAME};
CREATE FUNCTION {_FUNCTION} RETURNS event_trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    subscription name;
BEGIN
    FOR subscription IN
        SELECT subname FROM pg_subscription
         WHERE subsynccommit = '{DEFAULT_COMMIT_LEVEL}' AND oid IN (SELECT objid FROM pg_event_trigger_ddl_commands())
    LOOP
        EXECUTE format('ALTER SUBSCRIPTION %I SET (synchronous_commit = on)', subscription);
    END LOOP;
END $$;
CREATE EVENT TRIGGER {TRIGGER_NAME} ON ddl_command_end WHEN TAG IN ('CREATE SUBSCRIPTION', 'ALTER SUBSCRIPTION')
    EXECUTE FUNCTION {_FUNCTION};
ALTER EVENT TRIGGER {TRIGGER_NAME} ENABLE ALWAYS;
COMMENT ON EVENT TRIGGER {TRIGGER_NAME} IS 'Keeps subscriptions from confirming rows that a failover could lose'
"""
# Without CASCADE, this fails if the schema has any other object.
_DROP: Final = f"""
DROP EVENT TRIGGER IF EXISTS {TRIGGER_NAME}; DROP FUNCTION IF EXISTS {_FUNCTION}; DROP SCHEMA IF EXISTS {TRIGGER_NAME}
"""
HAS_TRIGGER_QUERY: Final = f"""
SELECT 1 FROM pg_event_trigger JOIN pg_proc p ON p.oid = evtfoid
 WHERE evtname = '{TRIGGER_NAME}' AND evtenabled = 'A' AND pronamespace::regnamespace::text = '{TRIGGER_NAME}'
"""
"""Returns a row if the current database has the trigger, and it fires in every session."""
PROTECTED_DATABASES_QUERY: Final = """
SELECT datname FROM pg_database d WHERE datallowconn AND datconnlimit <> -2
   AND (NOT datistemplate OR EXISTS (SELECT FROM pg_subscription WHERE subdbid = d.oid))
"""
"""The databases that need the trigger. In a copy of a template that had it, the restore of a dump would conflict."""


async def install_trigger(fetch: Fetch) -> None:
    """Create or replace the trigger in the current database, atomically. See `run_without_event_triggers`."""
    await run_without_event_triggers(fetch, _DROP, _CREATE)
