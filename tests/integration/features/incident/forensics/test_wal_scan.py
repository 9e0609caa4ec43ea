"""The listing of divergent WAL when parts of the WAL are unreadable."""

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.features.incident.lost.wal_scan import WalScan
from holdfast.postgres.wal.control_file import read_control
from holdfast.postgres.wal.timelines import DivergencePoint, list_segment_names
from tests.support.postgres.lab import Lab, ignore_progress

pytestmark = pytest.mark.live

PADDING = "SELECT pg_logical_emit_message(false, 'padding', repeat('x', 20000))"
"""WAL that separates two positions by more than a page."""


async def test_damage_hides_only_later_divergent_transactions_and_is_reported(lab: Lab) -> None:
    server = await lab.primary("a")

    async def run(*statements: str) -> Lsn:
        for statement in statements:
            await lab.execute("a", statement)
        return Lsn.parse((await lab.execute("a", "SELECT pg_current_wal_insert_lsn()::text"))[0][0])

    previous_segment = await run("CREATE TABLE t (i int)")
    same_segment = await run("SELECT pg_switch_wal()", "CHECKPOINT", PADDING)
    divergence = await run(PADDING)
    second = await run("INSERT INTO t VALUES (1)", PADDING)
    await run("INSERT INTO t VALUES (2)")
    await server.kill()
    end = await server.find_end_of_wal()
    instance = server.instance
    size = (await read_control(instance.installation, lab.data_dir("a"), instance.user)).segment_bytes
    segments = [instance.layout.wal_dir / name for name in list_segment_names(previous_segment, end, (), size)]
    scan = WalScan(instance, segments, DivergencePoint(1, divergence), end.lsn, size)

    async def scan_after_damage(lsn: int) -> tuple[list[bool], bool]:
        """Return whether each listed transaction is partial, and whether an error is reported."""
        with segments[lsn // size - previous_segment // size].open("r+b") as file:
            file.seek(lsn % size + 8)  # the link to the previous record
            file.write(b"\xff" * 8)
        wal, error = await scan.run(None, ignore_progress)
        return [t.is_partial for t in wal.list_transactions()], bool(error)

    assert await scan_after_damage(previous_segment) == ([False, False], False)
    assert await scan_after_damage(same_segment) == ([True, True], False)
    assert await scan_after_damage(second) == ([True], True)
    with pytest.raises(PostgresError, match="could not read the divergent WAL"):
        await scan_after_damage(divergence)
