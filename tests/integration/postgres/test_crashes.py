"""Evidence that the agent collects from real crashes."""

import asyncio
import os
import signal
import time
from unittest import mock

import psutil
import psycopg
import pytest

from holdfast.agent.probation_memory import ProbationMemoryLimiter
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.postgres.client_sessions import list_client_sessions
from holdfast.postgres.crash_attribution import EXIT_WINDOW_MS
from holdfast.system.tasks import cancel_and_wait
from tests.support.postgres.lab import DEADLINE_S, Lab

pytestmark = pytest.mark.live

SLEEP = "SELECT pg_sleep(600)\n  FROM pg_class"
GROW = "SELECT length(string_agg(repeat('x', 2000000) || pg_sleep(0.01), '')) FROM generate_series(1, 500)"


@pytest.mark.parametrize("victim", ["client backend", "parallel worker", "checkpointer"])
async def test_crash_is_attributed_only_to_the_backend_of_a_client(lab: Lab, victim: str) -> None:
    server = await lab.primary("a")
    evidence = asyncio.create_task(server.crashes.wait_for_evidence())
    client, observer = await lab.connect("a"), await lab.connect("a")
    parallel = "debug_parallel_query" if client.info.server_version >= 160000 else "force_parallel_mode"
    await client.execute("SELECT set_config(%s, 'on', false)", (parallel,))
    running = asyncio.create_task(client.execute(SLEEP))
    find = "SELECT pid FROM pg_stat_activity WHERE backend_type = %s AND (query = %s OR backend_type = 'checkpointer')"
    async with asyncio.timeout(DEADLINE_S):
        while (row := await (await observer.execute(find, (victim, SLEEP))).fetchone()) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    pid = int(str(row[0]))
    os.kill(pid, signal.SIGSEGV)
    crash = await evidence
    await asyncio.gather(running, return_exceptions=True)
    assert (None if crash is None else crash.pid) == (pid if victim == "client backend" else None)


@pytest.mark.parametrize(
    ("allocates", "is_game_day", "is_agent_busy"),
    [(True, False, False), (False, False, False), (True, True, False), (True, False, True)],
)
async def test_kill_of_all_processes_is_attributed_only_to_a_growing_backend(
    lab: Lab, allocates: bool, is_game_day: bool, is_agent_busy: bool
) -> None:
    server = await lab.primary("a")
    evidence = asyncio.create_task(server.crashes.wait_for_evidence())
    client = await lab.connect("a")
    backend = psutil.Process(client.info.backend_pid)
    running = asyncio.create_task(client.execute(GROW if allocates else SLEEP))
    async with asyncio.timeout(DEADLINE_S):
        while not await list_client_sessions(server.instance) or (allocates and backend.memory_info().rss < 300 << 20):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    if is_game_day:
        server.crashes.inject_crash()
    elif is_agent_busy:
        server.instance.require_postmaster().kill()
        time.sleep(3 * EXIT_WINDOW_MS / 1000)  # noqa: ASYNC251 - the blocked event loop is the fault
    else:
        await server.kill()
    crash = await evidence
    await asyncio.gather(running, return_exceptions=True)
    expected = (backend.pid, "quarantine.memory") if allocates and not is_game_day else None
    assert (crash and (crash.pid, crash.rule)) == expected


async def test_growth_during_the_crash_of_another_process_is_not_a_sudden_exhaustion(lab: Lab) -> None:
    server = await lab.primary("a")
    evidence = asyncio.create_task(server.crashes.wait_for_evidence())
    client = await lab.connect("a")
    find = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'"
    ((checkpointer,),) = await (await client.execute(find)).fetchall()
    backend = psutil.Process(client.info.backend_pid)
    running = asyncio.create_task(client.execute(GROW))
    async with asyncio.timeout(DEADLINE_S):
        while backend.memory_info().rss < 300 << 20:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    os.kill(int(str(checkpointer)), signal.SIGSEGV)
    crash = await evidence
    await asyncio.gather(running, return_exceptions=True)
    assert crash is None or not crash.is_sudden


@pytest.mark.parametrize("is_state_readable", [True, False])
async def test_memory_limit_waits_for_neither_the_dcs_nor_the_monitoring(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, is_state_readable: bool
) -> None:
    if not is_state_readable:
        monkeypatch.setattr("holdfast.postgres.crashes.read_process_state", lambda pid: None)
    server = await lab.primary("a")
    sql = b"SELECT length(repeat('x', 100000000 + 0 * pg_backend_pid())), pg_sleep(600)"
    query = QuarantinedQuery(
        *fingerprint(sql), (1,), QuarantineState.PROBATION, "quarantine.memory", 1, 1, 4e12, memory_bytes=256 << 20
    )
    agent = mock.Mock(policy=DEFAULT_POLICY)
    agent.dcs.get = lambda key: asyncio.Event().wait()
    limiter = ProbationMemoryLimiter(agent, server.instance, server.crashes, {"key": query})
    monitoring = server.instance.get_session("activity").fetch(SLEEP, deadline_ms=None)
    tasks = [asyncio.create_task(work) for work in (monitoring, server.crashes.wait_for_evidence(), limiter.run())]
    try:
        for _ in range(2):
            async with asyncio.timeout(DEADLINE_S):
                with pytest.raises(psycopg.errors.AdminShutdown):
                    await (await lab.connect("a")).execute(sql)
    finally:
        await cancel_and_wait(*tasks)
