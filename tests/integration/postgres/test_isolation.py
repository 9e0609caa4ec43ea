"""Isolation through pg_hba.conf, which admits only the agent, replication and the investigator role."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import psutil
import psycopg
import pytest

from holdfast.agent.fencing.isolation import NodeIsolation
from holdfast.core.config.settings import NodeSettings, parse_settings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import NO_QUORUM
from holdfast.core.model.server_view import ServerStatus
from holdfast.dcs.event_log import EventLog
from holdfast.ha.observation import Observation
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.system.clock import monotonic_ms
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.agent.firewall_probe import CONFIG
from tests.support.postgres.lab import PASSWORD, Lab, accepts_connections
from tests.unit.ha.test_isolation import REJOINED, seen_by_n1

pytestmark = pytest.mark.live

INVESTIGATOR_RULES = ('local all "investigator" scram-sha-256', 'host all "investigator" 127.0.0.1/32 scram-sha-256')
REFUSED = "no pg_hba.conf entry"


async def log_in(lab: Lab, node: str, user: str, **overrides: object) -> None:
    """Connect and run a query, over TCP unless ``host`` is overridden."""
    settings = lab.settings_of(node)
    options: dict[str, object] = {"host": settings.host, "port": settings.port, "dbname": "postgres", **overrides}
    async with await psycopg.AsyncConnection.connect("", user=user, password=PASSWORD, **options) as connection:  # type: ignore[arg-type]
        await connection.execute("SELECT 1")


async def test_isolation_admits_only_agent_replication_and_investigator(lab: Lab) -> None:
    server = await lab.primary("a")
    for role in ("app", "investigator"):
        await lab.execute("a", f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD.replace(chr(39), chr(39) * 2)}'")
    await log_in(lab, "a", "app")

    server.set_isolation(INVESTIGATOR_RULES)
    await server.apply_isolation()
    for user in ("app", "postgres"):
        with pytest.raises(psycopg.OperationalError, match=REFUSED):
            await log_in(lab, "a", user)
    with pytest.raises(psycopg.OperationalError, match=REFUSED):
        await log_in(lab, "a", "app", host=str(lab.settings_of("a").socket_dir))
    await log_in(lab, "a", "investigator")
    await log_in(lab, "a", "investigator", host=str(lab.settings_of("a").socket_dir))
    await log_in(lab, "a", REPLICATION_ROLE)
    assert await accepts_connections(server, 5000), "the agent must still be able to connect"

    server.set_isolation(None)
    await log_in(lab, "a", "investigator")
    await server.apply_isolation()
    await log_in(lab, "a", "app")
    await log_in(lab, "a", "postgres")


async def test_isolation_does_not_affect_replication(lab: Lab) -> None:
    primary = await lab.primary("a")
    first, _ = await lab.standby("b")
    for server in (primary, first):
        server.set_isolation(INVESTIGATOR_RULES)
        await server.apply_isolation()
    second, _ = await lab.standby("c")  # streams from an isolated server, as during an election
    await primary.write_epoch_record(7)
    for standby in (first, second):
        await lab.until_equal(primary, standby)


async def test_isolation_applies_at_start_and_with_next_config_change(lab: Lab) -> None:
    server = await lab.primary("a")
    await server.stop("fast", 10_000)
    server.set_isolation(INVESTIGATOR_RULES)
    await server.apply_isolation()  # does nothing while the server is stopped
    assert "Isolated" not in (lab.data_dir("a") / "pg_hba.conf").read_text()
    await server.start(standby=False)
    await lab.until(server, lambda view: view.status is ServerStatus.PRIMARY)
    with pytest.raises(psycopg.OperationalError, match=REFUSED):
        await log_in(lab, "a", "postgres")
    server.set_isolation(None)
    await server.set_quorum(NO_QUORUM)  # any configuration change also rewrites pg_hba.conf
    await log_in(lab, "a", "postgres")


async def test_failed_isolation_is_cleared_when_no_longer_needed(lab: Lab, tmp_path: Path) -> None:
    """Isolation fails while the server accepts no sessions, and the node may regain contact before a retry."""
    server = await lab.primary("a")
    dcs = MemoryDcs("some-cluster", owner="n1")
    settings = parse_settings(CONFIG.format(directory=tmp_path), NodeSettings, "here")
    done = asyncio.Event()
    isolation = NodeIsolation(settings, server, dcs, EventLog(dcs, "n1", Timeouts()), done.set)

    async def observe_until(observe: Callable[[], Observation], predicate: Callable[[str | None], bool]) -> None:
        async with asyncio.timeout(60):
            while not predicate(isolation.description):
                done.clear()
                isolation.observe(observe())
                await asyncio.wait([asyncio.create_task(done.wait())], timeout=0.2)

    isolation.observe(seen_by_n1(now_ms=monotonic_ms(), **REJOINED))
    await done.wait()
    assert server.pid is not None
    postmaster = psutil.Process(server.pid)
    postmaster.suspend()
    try:
        lost = lambda: seen_by_n1(now_ms=monotonic_ms())  # noqa: E731
        await observe_until(lost, lambda text: text is not None and "pg_hba failed" in text)
    finally:
        postmaster.resume()
    await observe_until(lambda: seen_by_n1(now_ms=monotonic_ms(), **REJOINED), lambda text: text is None)
    assert not isolation.blocks_clients
    await log_in(lab, "a", "postgres")
    await isolation.close()
