"""The cluster of one pool mode, the operator's commands, and the results of the checks."""

import asyncio
import contextlib
import itertools
import json
import os
import secrets
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

import aiohttp
import psycopg
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import HoldfastError
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import LOOPBACK

TENANT: Final = "tenant"
"""The name of the hostile role and of its database."""
CLERK: Final = "clerk"
"""A role that has a schema in the tenant's database, and does not trust the tenant."""
PASSWORD: Final = secrets.token_hex(12)
WAIT_TIMEOUT_S: Final = 90
_COMMAND_TIMEOUT_S: Final = 240


class Check(StrEnum):
    """The checks, each of which passes or fails separately."""

    DETECTOR = "detector"
    ATTACKS = "attacks"
    FEATURES = "features"
    PRIVILEGES = "privileges"
    INDEX_ADVICE = "index-advice"
    FAILOVER = "no-failover"
    FINDINGS = "no-false-finding"
    AUDIT = "audit-trail"
    LOGINS = "logins"
    COMMITS = "commits"
    ROLES = "changed-roles"
    SECRETS = "secrets"


async def execute(dsn: str, statements: str) -> list[tuple[Any, ...]]:
    """Run statements in a new session, and return the rows of the last query. Raises `psycopg.Error`."""
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as session:
        cursor = await session.execute(statements.encode())
        rows = []
        async for result in cursor.results():
            if result.description is not None:
                rows = await result.fetchall()
        return rows


@contextlib.asynccontextmanager
async def repeating(dsn: str, statements: Sequence[str], interval_s: float, clients: int = 1) -> AsyncIterator[None]:
    """Repeat statements during the block, and reconnect after any error."""

    async def repeat() -> None:
        while True:
            with contextlib.suppress(psycopg.Error):
                async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as session:
                    for statement in itertools.cycle(statements):
                        await session.execute(statement.encode(), prepare=False)
                        await asyncio.sleep(interval_s)
            await asyncio.sleep(0.2)

    tasks = [asyncio.create_task(repeat()) for _ in range(clients)]
    try:
        yield
    finally:
        await cancel_and_wait(*tasks)


def require(condition: object, problem: str) -> None:
    """Raise `FaultInjectionError` unless ``condition`` is true."""
    if not condition:
        raise FaultInjectionError(problem)


async def wait_for(description: str, condition: Callable[[], Awaitable[bool]]) -> None:
    """Poll ``condition``. Raises `FaultInjectionError` on timeout."""
    is_met = await wait_until(condition, WAIT_TIMEOUT_S, interval_s=1)
    require(is_met, f"timed out after {WAIT_TIMEOUT_S} s waiting for {description}")


class Context:
    """State of the run in one pool mode."""

    def __init__(self, cluster: LocalCluster, primary: str, report: Callable[[str], None]) -> None:
        self.cluster = cluster
        self.primary = primary
        self.report = report
        self.work_dir = cluster.layout.root / "operator"
        """Directory of the files that the commands read and write."""
        self.work_dir.mkdir()
        self.problems: dict[Check, list[str]] = {check: [] for check in Check}
        self.outputs: list[tuple[str, str]] = []
        """Each command or route, and what it has shown to the operator."""
        self.audited: Counter[str] = Counter()
        """The events that the audit trail must have, by kind."""
        self.switchovers = 0
        self._planned_until_s = 0.0

    def fail(self, check: Check, problem: str) -> None:
        if problem not in self.problems[check]:
            self.problems[check].append(problem)
            self.report(f"{check} fails: {problem}")

    @contextlib.asynccontextmanager
    async def checking(self, check: Check, subject: str) -> AsyncIterator[None]:
        """Record an error in the block as a failure of ``check``, so that the other checks still run."""
        try:
            yield
        except (HoldfastError, psycopg.Error, LookupError, TimeoutError) as error:
            self.fail(check, f"{subject}: {str(error).strip() or 'timeout'}")

    @contextlib.asynccontextmanager
    async def planned_change(self) -> AsyncIterator[None]:
        """Mark a block in which the operator has servers restarted, and then wait until the cluster is healthy."""
        self._planned_until_s = float("inf")
        try:
            yield
            require(await self.cluster.wait_until_healthy(WAIT_TIMEOUT_S), "the cluster did not become healthy")
        finally:
            self.primary = await self.cluster.find_serving_primary() or self.primary
            self._planned_until_s = time.monotonic()

    def is_undisturbed_since(self, started_s: float) -> bool:
        """Return whether no planned change has been in progress since this value of the monotonic clock."""
        return self._planned_until_s < started_s

    def build_dsn(self, role: str, database: str = TENANT, *, node: str | None = None) -> str:
        """Return a connection string for the proxy or ``node``, with the search path that a careful role sets."""
        ports = self.cluster.file.ports
        port = ports.write if node is None else ports.nodes[node].postgres
        password = self.cluster.layout.read_secret("superuser") if role == "postgres" else PASSWORD
        options = "-c search_path=pg_catalog"
        return make_conninfo(host=LOOPBACK, port=port, user=role, password=password, dbname=database, options=options)

    async def administer(self, statements: str, database: str = "postgres") -> list[tuple[Any, ...]]:
        """Run statements as the superuser on the primary. Raises `psycopg.Error`."""
        return await execute(self.build_dsn("postgres", database, node=self.primary), statements)

    def write_file(self, name: str, text: str) -> str:
        """Create a file for a command, and return its path."""
        path = self.work_dir / name
        path.write_text(text)
        return str(path)

    async def attempt(self, *arguments: str, config: Path | None = None) -> subprocess.CompletedProcess[str]:
        """Run ``holdfast`` with ``--json``, whatever its exit status. Raises `TimeoutError`."""
        location = f"--dir={self.cluster.layout.root}" if config is None else f"--config={config}"
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "holdfast.cli", *arguments, "--json", location),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=self.work_dir,
            env={**os.environ, "PGPASSWORD": PASSWORD},
        )
        try:
            output, errors = await asyncio.wait_for(process.communicate(), _COMMAND_TIMEOUT_S)
        finally:
            if process.returncode is None:
                process.kill()
            status = await process.wait()
        done = subprocess.CompletedProcess(arguments, status, output.decode(), errors.decode())
        self.outputs.append((f"`holdfast {' '.join(arguments)}`", done.stdout + done.stderr))
        return done

    async def run(self, *arguments: str, config: Path | None = None, statuses: Collection[int] = (0,)) -> Any:
        """Run ``holdfast`` and return its JSON output. Raises `FaultInjectionError` for another exit status."""
        return parse_output(await self.attempt(*arguments, config=config), statuses)

    async def get(self, node: str, path: str) -> str:
        """Return an agent's response to the operator. Raises `FaultInjectionError` unless it succeeds."""
        cluster = self.cluster
        try:
            async with cluster.http().get(cluster.api_url(node) + path, headers=cluster.auth_headers) as response:
                text = await response.text()
        except (OSError, aiohttp.ClientError) as error:
            raise FaultInjectionError(f"{path} of {node} failed: {error}") from error
        self.outputs.append((f"{path} of {node}", text))
        require(response.ok, f"{path} of {node} failed: {text[:300]}")
        return text


def parse_output(done: subprocess.CompletedProcess[str], statuses: Collection[int] = (0,)) -> Any:
    """Return the JSON output of a command. Raises `FaultInjectionError` if it has failed."""
    problem = f"`holdfast {' '.join(done.args)}` failed: {done.stderr[-700:]} {' '.join(done.stdout.split())[:700]}"
    require(done.returncode in statuses and done.stdout, problem)
    return json.loads(done.stdout)
