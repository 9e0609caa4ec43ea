"""Generation and execution of recovery scripts for the servers of a `Lab`."""

import asyncio
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg

from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.core.model.quoting import quote_literal
from holdfast.features.incident.lost.salvage.script import TRUST_OPTION, RecoveryScript
from holdfast.features.incident.lost.salvage.selection import Selection
from holdfast.features.incident.lost.types import CHANGES_FILE
from tests.support.postgres.lab import PASSWORD, Lab, ignore_progress

Connection = psycopg.AsyncConnection[tuple[Any, ...]]


@dataclass(frozen=True)
class Run:
    status: int
    summary: str
    errors: str

    @property
    def outcomes(self) -> dict[int, str]:
        """The state and reason of each transaction ID."""
        return {int(xid): text for xid, text in re.findall(r"^transaction (\d+): (.*)", self.summary, re.MULTILINE)}


def build_script(*reports: LostTransactionReport, is_dry_run: bool = False, **choices: Any) -> str:
    """Return the script for stored reports, which do not record the clients' responses."""

    def read(report: LostTransactionReport) -> list[str]:
        return Path(report.evidence_dir, CHANGES_FILE).read_text().splitlines()

    selection = Selection(responses=frozenset({ClientResponse.NOT_RECORDED}), **choices)
    return "".join(RecoveryScript(reports, read, selection).generate(is_dry_run=is_dry_run))


async def run_psql(psql: str | Path, dsn: str, script: str, options: str = "") -> Run:
    command = [str(psql), "-X", "-v", "ON_ERROR_ROLLBACK=on", "-f", "-", dsn]
    environment = {"PGPASSWORD": PASSWORD, "PGOPTIONS": options}
    done = await asyncio.to_thread(subprocess.run, command, input=script.encode(), capture_output=True, env=environment)
    return Run(done.returncode, done.stdout.decode(errors="replace"), done.stderr.decode(errors="replace"))


async def run_as(lab: Lab, user: str, script: str, options: str = "", node: str = "b") -> Run:
    server = lab.settings_of(node)
    dsn = f"host={server.host} port={server.port} dbname=postgres user={user}"
    return await run_psql(lab.installation.get_program_path("psql"), dsn, script, options)


async def restore(lab: Lab, node: str, report: LostTransactionReport, **choices: Any) -> Run:
    """Run a report's script to its end as the superuser."""
    run = await run_as(lab, "postgres", build_script(report, **choices), TRUST_OPTION, node)
    assert "left for a decision" in run.summary, run.errors
    return run


async def connect_owner(lab: Lab, node: str) -> Connection:
    return await lab.connect(node, options="-c role=app -c search_path=public")


async def start_pair(lab: Lab) -> Connection:
    """Start primary a and standby b, and return a session of the ordinary role ``app`` on the former."""
    await lab.primary("a")
    await lab.standby("b")
    await lab.execute("a", f"CREATE ROLE app LOGIN PASSWORD {quote_literal(PASSWORD)}")
    await lab.execute("a", "ALTER DATABASE postgres OWNER TO app")
    return await connect_owner(lab, "a")


async def cut_off(lab: Lab) -> None:
    old, new = lab.servers
    await lab.until_equal(old, new)
    await new.stop_streaming()


async def fail_over(lab: Lab) -> LostTransactionReport:
    old, new = lab.servers
    await lab.replace(old, new)
    report = await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    assert isinstance(report, LostTransactionReport)
    assert report.salvage is not None
    assert report.salvage.notes == ()
    return report


async def commit(session: Connection, statements: str) -> int:
    """Run a transaction and return its ID."""
    async with session.transaction():
        await session.execute(statements.encode())
        ((xid,),) = await (await session.execute("SELECT pg_current_xact_id()::xid::text")).fetchall()
    return int(xid)
