"""Generated files are refused untouched, or give the states, schema and data of psql."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from random import Random
from unittest import mock

import psycopg
import pytest
import pytest_asyncio

from holdfast.api.procedure.runner import list_procedures
from holdfast.core.model.errors import HoldfastError
from holdfast.features.migrate import operations
from holdfast.features.migrate.operations import MigrationTarget, open_migration
from holdfast.features.migrate.scratch import ScratchServer, open_scratch_server
from holdfast.features.migrate.types import MigrationLimits, MigrationRefusedError
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.features.migrate.differential import FAULTS, Interruption, Traffic, dump, replay
from tests.support.features.migrate.generator import SCHEMA, generate_transactions
from tests.support.proxy.fixtures import bin_dir, template
from tests.support.proxy.servers import USER, Server

__all__ = ["bin_dir", "template"]
pytestmark = [pytest.mark.live, pytest.mark.asyncio(loop_scope="module")]

_FILE_COUNT = 300
_DEFAULT_SEEDS = (5, 6)


@dataclass
class Comparison:
    server: Server
    scratch: ScratchServer
    outcomes: Counter[str]

    def reset(self, database: str) -> str:
        dsn = f"host={self.server.home} port={self.server.port} user={USER} dbname={database}"
        with psycopg.connect(dsn, autocommit=True) as connection:
            connection.execute(f"DROP OWNED BY {USER} CASCADE; CREATE SCHEMA public; {SCHEMA}")
        return dsn

    async def check(
        self, transactions: list[str], seed: int, interruption: Interruption | None = None, script: str = ""
    ) -> tuple[str, Traffic]:
        """Compare one run with psql, and return its outcome. ``script`` replaces the file, but not for psql."""
        dsn = self.reset("migrated")
        with psycopg.connect(dsn, autocommit=True) as client, self.server.session("postgres") as monitor:
            traffic = Traffic(client, monitor, seed, interruption)
            try:
                error = await self._migrate(dsn, script or "\n".join(transactions), traffic)
            finally:
                await traffic.finish()
        print(f"{interruption}: {error!r}")
        is_refused = isinstance(error, MigrationRefusedError)
        reference = self.reset("reference")
        psql_error = await replay(self.server.bin_dir, reference, [] if is_refused else transactions, traffic.history)
        assert is_refused or bool(error) == bool(psql_error), (error, psql_error)
        assert dump(self.server.bin_dir, dsn) == dump(self.server.bin_dir, reference)
        if error is not None:
            return "refused" if is_refused else "failed like psql", traffic
        return _name_method(traffic.statements), traffic

    async def _migrate(self, dsn: str, script: str, traffic: Traffic) -> BaseException | None:
        cluster = create_client(MemoryDcs("main"))
        target = MigrationTarget(cluster, dsn, MigrationLimits(large_table_bytes=0), print, scratch=self.scratch)

        async def run() -> None:
            async with open_migration(target) as migration:
                await migration.run("file.sql", script)

        async def run_command() -> BaseException | None:
            traffic.is_killed = False
            traffic.command = asyncio.create_task(run())
            with traffic.intercept():
                results = await asyncio.gather(traffic.command, return_exceptions=True)
            error: BaseException | None = results[0]
            if error is not None and not isinstance(error, HoldfastError | asyncio.CancelledError):
                raise error
            return error

        try:
            error = await run_command()
            if traffic.was_interrupted and error is not None:
                error = await run_command()
            if await list_procedures(cluster):
                assert error is not None
                async with open_migration(target) as migration:
                    await migration.abort()
            return error
        finally:
            await cluster.close()


def _name_method(statements: list[str]) -> str:
    own = [statement for statement in statements if "holdfast_migrate_" in statement]
    if any("SET SCHEMA" in statement for statement in own):
        return "shadow table"
    if any("CONCURRENTLY" in statement or "VALIDATE" in statement for statement in own):
        return "prepared"
    return "as written"


def _choose_interruption(seed: int, statements: list[str]) -> Interruption:
    """Choose any statement or, in half of the cases, one of the commits."""
    random = Random(f"interruption {seed}")
    commits = [position for position, text in enumerate(statements) if text.startswith("COMMIT")]
    positions = commits if commits and random.random() < 0.5 else range(len(statements))
    return Interruption(random.choice(FAULTS), random.choice(positions), is_after=random.random() < 0.5)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def comparison(template: Server) -> AsyncIterator[Comparison]:
    server = Server(template.home, "differential", template.bin_dir)
    server.copy(template)
    with (server.data / "postgresql.conf").open("a") as settings:
        settings.write("jit = off\n")
    server.start()
    outcomes: Counter[str] = Counter()
    try:
        for database in ("migrated", "reference"):
            server.query(f"CREATE DATABASE {database} OWNER {USER}")
            server.query("DROP SCHEMA public", database)
        ((major,),) = server.query("SELECT current_setting('server_version_num')::int / 10000")
        with mock.patch.object(operations, "require_operator_right", mock.AsyncMock()):
            async with open_scratch_server(major, server.bin_dir) as scratch:
                yield Comparison(server, scratch, outcomes)
    finally:
        server.kill()
    if outcomes.total() == _FILE_COUNT:  # refusing every file would satisfy each single test
        assert min(outcomes["shadow table"], outcomes["prepared"]) >= _FILE_COUNT / 6, outcomes


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=() if n in _DEFAULT_SEEDS else pytest.mark.extended) for n in range(_FILE_COUNT)]
)
async def test_generated_file_is_refused_or_equals_psql(comparison: Comparison, seed: int) -> None:
    transactions = generate_transactions(seed)
    print("\n".join(transactions))
    outcome, traffic = await comparison.check(transactions, seed)
    while not traffic.was_interrupted:  # the number of batches and retries varies, so a run can end before its fault
        interruption = _choose_interruption(seed, traffic.statements)
        resumed_outcome, traffic = await comparison.check(transactions, seed, interruption)
        assert (resumed_outcome == "refused") == (outcome == "refused")
    print(f"seed {seed}: {outcome}, {len(traffic.history)} client transactions")
    comparison.outcomes[outcome] += 1
    assert seed not in _DEFAULT_SEEDS or outcome in ("shadow table", "prepared")


@pytest.mark.extended
@pytest.mark.parametrize(
    "distort",
    [
        pytest.param(lambda text: text.replace("ADD a int;", "ADD a int; COMMIT; BEGIN;"), id="split"),
        pytest.param(lambda text: "\n".join(reversed(text.splitlines())), id="reordered"),
        pytest.param(lambda text: text + text.splitlines()[-1], id="repeated"),
    ],
)
async def test_comparison_detects_a_wrong_execution(comparison: Comparison, distort: Callable[[str], str]) -> None:
    transactions = [
        "BEGIN; ALTER TABLE item ADD a int; ALTER TABLE item ADD b int; COMMIT;",
        "INSERT INTO audit VALUES ('migrated');",
    ]
    with pytest.raises(AssertionError, match="psql shows no such state"):
        await comparison.check(transactions, 0, script=distort("\n".join(transactions)))
