"""Lines that a client writes to the server log cause no action and no finding."""

import asyncio
import os
import signal
import struct

import pytest

from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres.server import Server
from holdfast.postgres.server_log import MAX_LINE_CHARACTERS
from tests.support.postgres.lab import DEADLINE_S, Lab

pytestmark = pytest.mark.live


async def forge(lab: Lab, server: Server, *messages: str) -> None:
    """Write lines with the postmaster's prefix, as the user name of a startup message that the server refuses."""
    prefix = f"2026-01-01 00:00:00.000 UTC [{server.pid}] "
    lines = "".join(f"{prefix}{message}\n" for message in messages)
    body = struct.pack("!I", 3 << 16) + f"user\0x\n{lines}\0replication\0invalid\0\0".encode()
    settings = server.instance.settings
    reader, writer = await asyncio.open_connection(settings.host, settings.port)
    writer.write(struct.pack("!I", len(body) + 4) + body)
    await reader.read()
    writer.close()
    await lab.until_log(server.instance.node, f"\n{prefix}{messages[-1][:20]}")


async def test_forged_change_of_standby_names_is_no_finding(lab: Lab) -> None:
    primary = await lab.primary()
    assert await primary.durability.inspect(scan_functions=False) == []
    await forge(lab, primary, 'LOG:  parameter "synchronous_standby_names" changed to "x"')
    assert await primary.durability.inspect(scan_functions=False) == []


async def test_forged_tablespace_failure_creates_no_directory(lab: Lab) -> None:
    primary = await lab.primary()
    planted = lab.data_dir("a") / "planted"
    ((lsn,),) = await lab.execute("a", "SELECT pg_current_wal_insert_lsn()")
    await primary.write_heartbeat(1, 60_000)
    context = f'CONTEXT:  WAL redo at {lsn} for Tablespace/CREATE: 16384 "{planted}"'
    await forge(lab, primary, f'FATAL:  directory "{planted}" does not exist', context)
    await primary.kill()
    await primary.start(standby=False)
    await lab.until(primary, lambda view: view.status is ServerStatus.PRIMARY)
    assert not planted.exists()


@pytest.mark.parametrize("failed", ["checkpointer", "postmaster"])
async def test_forged_report_does_not_attribute_a_crash_to_a_bystander(lab: Lab, failed: str) -> None:
    primary = await lab.primary()
    evidence = asyncio.create_task(primary.crashes.wait_for_evidence())
    bystander = await lab.connect("a")
    report = f"LOG:  server process (PID {bystander.info.backend_pid}) was terminated by signal 11: Segmentation fault"
    await forge(lab, primary, report)
    ((checkpointer,),) = await lab.execute("a", "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
    os.kill(int(str(checkpointer if failed == "checkpointer" else primary.pid)), signal.SIGKILL)
    assert await asyncio.wait_for(evidence, DEADLINE_S) is None


async def test_flood_that_may_hide_a_cancelled_wait_makes_commits_wait_for_the_quorum(lab: Lab) -> None:
    primary = await lab.primary(quorum=None)
    assert not (await primary.commit_waits.sample()).is_quorum_bypassed
    await lab.execute("a", "DO $$ BEGIN RAISE LOG '%', repeat('x', 9000000); RAISE LOG '%', 'The' || 'End'; END $$")
    await lab.until_log("a", "TheEnd")
    assert (await primary.commit_waits.sample()).is_quorum_bypassed


async def test_quoted_error_is_short_and_has_no_control_characters(lab: Lab) -> None:
    primary = await lab.primary()
    await forge(lab, primary, f"FATAL:  forged error text \x1b[2J\r\x07{'x' * 5000}")
    error = await primary.find_server_error()
    assert error is not None
    assert "forged" in error
    assert error.isprintable()
    assert len(error) <= MAX_LINE_CHARACTERS
