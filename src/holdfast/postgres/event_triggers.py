"""Administrative DDL that fires none of a database's event triggers, whose functions other roles may own."""

from typing import Final

from holdfast.postgres.inventory import Fetch

# Holdfast's own triggers stay enabled. Only a superuser can give a trigger such a name.
_TRIGGERS_QUERY: Final = """
SELECT quote_ident(evtname), CASE evtenabled WHEN 'A' THEN 'ALWAYS' ELSE 'REPLICA' END
  FROM pg_event_trigger WHERE evtenabled IN ('A', 'R') AND evtevent <> 'login' AND evtname !~ '^holdfast_'
"""


async def run_without_event_triggers(fetch: Fetch, *statements: str) -> None:
    """Run ``statements`` in one transaction, in a session with ``SUPERUSER_SETTINGS``. Raises like ``fetch``.

    The triggers that would fire in spite of those settings are enabled again before the commit, so no other session
    misses them.
    """
    triggers = await fetch(_TRIGGERS_QUERY)
    disabling = [f"ALTER EVENT TRIGGER {name} DISABLE" for name, _ in triggers]
    enabling = [f"ALTER EVENT TRIGGER {name} ENABLE {mode}" for name, mode in triggers]
    await fetch("; ".join((*disabling, *statements, *enabling)))
