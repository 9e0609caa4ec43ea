"""The privileges with which the agent observes its server."""

import psycopg
import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast.postgres.cancelled_commit_waits import CommitWaitMonitor
from holdfast.postgres.client_sessions import list_client_sessions
from holdfast.postgres.durability import DurabilityCheck
from holdfast.postgres.server import Server
from tests.support.postgres.lab import PARAMETERS, Lab

pytestmark = pytest.mark.live

SESSIONS = ("poll", "activity", "durability", "maintenance")
TIMEOUTS = Timeouts().model_copy(update={"heartbeat_interval_ms": 30_000, "agent_statement_timeout_ms": 60_000})


async def run_probes(server: Server) -> set[str]:
    """Run each periodic query, and return the roles of the sessions afterwards."""
    instance = server.instance
    await server.poll(60_000)
    await server.sample_activity()
    await server.sample_health()
    await list_client_sessions(instance)
    await DurabilityCheck(instance, CommitWaitMonitor(instance)).inspect(scan_functions=True)
    await server.repairs.check_parameters()
    await server.repairs.unblock_archiver()
    return {(await instance.get_session(name).fetch("SELECT current_user"))[0][0] for name in SESSIONS}


async def test_probes_need_no_superuser_privileges_and_no_free_connection_slot(lab: Lab) -> None:
    parameters = PARAMETERS | {"max_connections": "20", "archive_mode": "always", "archive_command": "false"}
    primary = await lab.primary("a", timeouts=TIMEOUTS, parameters=parameters)
    standby, member = await lab.standby("b", timeouts=TIMEOUTS, parameters=parameters)
    await primary.write_heartbeat(1, 60_000)
    await lab.execute("a", "CREATE ROLE client LOGIN PASSWORD 'client'")
    await lab.execute("a", "SELECT pg_switch_wal()")
    await primary.instance.close_sessions()
    await lab.until_rows("a", "SELECT FROM pg_stat_activity WHERE application_name = 'holdfast_agent'", present=False)
    with pytest.raises(psycopg.OperationalError, match="reserved"):  # noqa: PT012
        for _ in range(20):
            await lab.connect("a", user="client", password="client")
    for server in (primary, standby):
        assert await run_probes(server) == {"pg_monitor"}
        assert "permission denied" not in lab.server_log(server.instance.node)
    await lab.until(primary, lambda view: [replica.member for replica in view.replicas] == [member])
    assert (await primary.sample_activity()).heartbeats[0] is not None
    assert (await primary.sample_health()).archiver is not None


@pytest.mark.parametrize(
    "hardening",
    [
        "REVOKE pg_read_all_stats FROM pg_monitor",  # causes nulls, not errors
        pytest.param("REVOKE pg_read_all_settings FROM pg_monitor", marks=pytest.mark.extended),
        pytest.param("REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA pg_catalog FROM PUBLIC", marks=pytest.mark.extended),
    ],
)
async def test_probes_fall_back_to_the_superuser_if_privileges_are_revoked(lab: Lab, hardening: str) -> None:
    primary = await lab.primary("a", timeouts=TIMEOUTS)
    standby, member = await lab.standby("b", timeouts=TIMEOUTS)
    await lab.until(primary, lambda view: bool(view.replicas))
    await lab.execute("a", hardening)
    assert [replica.member for replica in (await primary.poll(60_000)).replicas] == [member]
    await lab.until_equal(primary, standby)
    assert (await standby.poll(60_000)).has_walreceiver
    for server in (primary, standby):
        assert await run_probes(server) == {"postgres"}
