"""Memory limit for quarantined queries, which keeps a query that exhausted one server from crashing the next."""

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import structlog

from holdfast.api.service import AgentContext
from holdfast.core.model.errors import DcsUnavailableError, PostgresError, StoredStateError
from holdfast.core.model.quarantine import QuarantinedQuery
from holdfast.core.quarantine_rules import exceeds_memory_limit, is_execution_of, is_expired, refuse_for_memory
from holdfast.postgres.client_sessions import stop_statement
from holdfast.postgres.crash_attribution import MIB
from holdfast.postgres.crashes import CrashMonitor
from holdfast.postgres.instance import Instance

log = structlog.get_logger(__name__)

_SESSION = "load"
"""The backend may be less than a second from a crash. This session is open, and runs no slow statements."""
_STATEMENTS_QUERY = """
SELECT pid, backend_start::text, query_start::text, query, pg_size_bytes(current_setting('track_activity_query_size')),
       pg_get_userbyid(usesysid)::text, (SELECT datname::text FROM pg_database WHERE oid = datid)
  FROM pg_stat_get_activity(NULL)
 WHERE pid = ANY (%s) AND backend_type = 'client backend' AND state = 'active'
"""


@dataclass(frozen=True, slots=True)
class ProbationMemoryLimiter:
    """The service that terminates local backends that exceed the limit, and marks their query as refused.

    A quarantined query is *on probation* while the proxies admit one execution of it at a time.
    """

    agent: AgentContext
    instance: Instance
    monitor: CrashMonitor
    queries: Mapping[str, QuarantinedQuery]
    """The current quarantine records by DCS key."""
    may_restrict: Callable[[str, str], bool] = lambda key, role: True
    """Whether the writer of a key has any right over the sessions of a role."""

    async def run(self) -> None:
        async with asyncio.TaskGroup() as refusals:  # a slow DCS must not delay the termination of the client's retry
            while True:
                sizes_bytes = await self.monitor.wait_for_large_backends()
                try:
                    await self._enforce(sizes_bytes, refusals)
                except PostgresError as error:
                    log.warning("quarantine.memory_limit_failed", error=str(error))

    async def _enforce(self, sizes_bytes: Mapping[int, int], refusals: asyncio.TaskGroup) -> None:
        agent = self.agent
        largest_bytes = max(sizes_bytes.values())
        now_ms = time.time() * 1000
        duration_ms = 1000 * agent.policy.quarantine_duration_s
        limited = {
            key: query
            for key, query in self.queries.items()
            if exceeds_memory_limit(query, largest_bytes) and not is_expired(query, now_ms, duration_ms)
        }
        if not limited or not agent.policy.quarantines_queries:
            return
        rows = await self.instance.get_session(_SESSION).fetch(_STATEMENTS_QUERY, (list(sizes_bytes),))
        for pid, backend_start, query_start, text, max_text_bytes, user, database in rows:
            statement = (pid, backend_start, query_start)
            size_bytes = sizes_bytes[pid]
            for key, query in limited.items():
                if (
                    exceeds_memory_limit(query, size_bytes)
                    and query.applies_to(user, database)
                    and self.may_restrict(key, user)
                    and is_execution_of(query, text.encode(), max_text_bytes)
                    and await stop_statement(self.instance, statement, terminate=True, purpose=_SESSION)
                ):
                    evidence = f"backend {pid} was terminated at {size_bytes // MIB} MiB of private memory"
                    refusals.create_task(self._refuse(key, evidence))

    async def _refuse(self, key: str, evidence: str) -> None:
        try:
            await self._store_refusal(key, evidence)
        except (DcsUnavailableError, StoredStateError) as error:
            log.warning("quarantine.refusal_failed", evidence=evidence, error=str(error))

    async def _store_refusal(self, key: str, evidence: str) -> None:
        agent = self.agent
        while (entry := await agent.dcs.get(key)) is not None:
            stored = QuarantinedQuery.from_json(entry.value)
            query = refuse_for_memory(stored, f"on {agent.settings.node.name}, {evidence}", time.time() * 1000)
            if query == stored:
                return
            if await agent.dcs.compare_and_swap(key, query.to_json(), entry.revision) is not None:
                agent.event_log.record("quarantine.refused", agent.epoch, query.rule, query=query.id, evidence=evidence)
                return
