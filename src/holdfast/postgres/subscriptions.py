"""The subscriptions of a primary, their apply workers, and the feedback that these send to the publishers."""

from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, Final

from holdfast.core.model.quoting import quote_identifier
from holdfast.core.sql.commit_settings import SKIPS_WAIT, scan_settings
from holdfast.postgres.admin import new_admin_session
from holdfast.postgres.event_triggers import run_without_event_triggers
from holdfast.postgres.instance import Instance
from holdfast.postgres.schema import NO_LOCK_WAIT

DEFAULT_COMMIT_LEVEL: Final = "off"
"""The default of CREATE SUBSCRIPTION. Any other text, even ``false``, is the operator's choice."""

# An origin that was loaded from a checkpoint has no local LSN. It precedes the barrier, where the quorum LSN is 0.
_SUBSCRIPTIONS_QUERY: Final = """
SELECT s.oid, subenabled, subsynccommit, greatest(local_lsn - '0/0', 1)::bigint, subname, datname
  FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid
  LEFT JOIN pg_show_replication_origin_status() ON external_id = 'pg_' || s.oid
"""
# The exit of a parallel apply worker (leader_pid, PostgreSQL 16) would trigger disable_on_error.
_TERMINATE_WORKERS_QUERY: Final = """
WITH workers AS MATERIALIZED (
    SELECT subid, pid, backend_start, wait_event, to_jsonb(s) ->> 'leader_pid' IS NULL AS is_leader
      FROM pg_stat_subscription s JOIN pg_stat_activity USING (pid) WHERE relid IS NULL AND subid = ANY(%s::oid[]))
SELECT pg_terminate_backend(pid) FROM workers WHERE is_leader
"""
_RESTART_UNBLOCKED_QUERY: Final = f"""{_TERMINATE_WORKERS_QUERY}
   AND backend_start < now() - %s * interval '1 ms'
   AND subid NOT IN (SELECT subid FROM workers WHERE lower(wait_event) IN ('syncrep', 'walwrite', 'walsync'))
"""


@dataclass(frozen=True, slots=True)
class Subscription:
    """A subscription in any database. ``commit_lsn`` is the local LSN of the last transaction that it applied."""

    oid: int
    is_enabled: bool
    commit_level: str
    commit_lsn: int
    name: str
    database: str


def is_synchronous(commit_level: str) -> bool:
    """Return whether commits with this value of ``synchronous_commit`` wait until the quorum has flushed them."""
    return not scan_settings(f"synchronous_commit={commit_level}".encode()) & SKIPS_WAIT


class SubscriptionControl:
    """Operations on the subscriptions of a running primary. Every method may raise `PostgresError`."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance

    async def read(self) -> list[Subscription]:
        return [Subscription(*row) for row in await self._fetch(_SUBSCRIPTIONS_QUERY)]

    async def make_synchronous(self, subscription: Subscription) -> None:
        """Set ``synchronous_commit`` to ``on``. Fails if the subscription is locked, or its database is closed."""
        statement = f"ALTER SUBSCRIPTION {quote_identifier(subscription.name)} SET (synchronous_commit = on)"
        session = new_admin_session(self._instance, subscription.database, settings=NO_LOCK_WAIT)
        async with aclosing(session):
            await run_without_event_triggers(session.fetch, statement)

    async def restart_workers(self, oids: Sequence[int]) -> None:
        """Terminate the apply workers of these subscriptions. PostgreSQL starts new ones."""
        await self._fetch(_TERMINATE_WORKERS_QUERY, list(oids))

    async def restart_unblocked_workers(self, oids: Sequence[int], min_age_ms: int) -> None:
        """Do the same, except for new workers and those that wait in a commit, which send no feedback."""
        await self._fetch(_RESTART_UNBLOCKED_QUERY, list(oids), min_age_ms)

    async def set_feedback(self, *, is_allowed: bool) -> None:
        """Allow or suspend the feedback of all apply workers. It stays suspended while the barrier is set."""
        instance = self._instance
        instance.configuration.allows_apply_feedback = is_allowed
        ((is_sent,),) = await self._fetch("SELECT current_setting('wal_receiver_status_interval') <> '0'")
        if is_sent != instance.configuration.sends_feedback(instance.runtime):
            await instance.apply_config()

    async def _fetch(self, query: str, *parameters: object) -> list[tuple[Any, ...]]:
        return await self._instance.get_session("subscriptions", settings=NO_LOCK_WAIT).fetch(query, parameters)
