"""The waits, limits and refusals around a shadow table and the log of a foreign key."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from psycopg import errors

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.procedure.hold import HoldError
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.migrate.forms import Prebuilt, Reference, Shadow, Table
from holdfast.features.migrate.key_log import KeyLog
from holdfast.features.migrate.rewrite import swap
from holdfast.features.migrate.rewrite.preflight import check_expressions, check_space
from holdfast.features.migrate.rewrite.steps import Rewrite
from holdfast.features.migrate.session import ConflictError, MigrationSession
from holdfast.features.migrate.statements import parse_expression, split_script
from holdfast.features.migrate.types import MigrationError, NoOnlineFormError
from tests.support.features.migrate.scripted import ScriptedDatabase, after, database, in_turn
from tests.support.procedures.interruption import lasting, refused, simulated

__all__ = ["database"]

TABLE = Table("public", "t")
SNAPSHOTS = "backend_xmin"
OLD = [(42, "3/1")]
EXCLUSIVE = "IN ACCESS EXCLUSIVE MODE"


def refused_if(condition: object, *facts: str, error: type[Exception]) -> contextlib.AbstractContextManager[None]:
    return refused(*facts, error=error) if condition else contextlib.nullcontext()


@pytest.fixture
def holds(database: ScriptedDatabase) -> Iterator[list[dict[str, Any]]]:
    """Provide a table without views, and the options of each hold of the clients."""
    options: list[dict[str, Any]] = []

    @contextlib.asynccontextmanager
    async def hold_clients(*_: object, **given: object) -> AsyncIterator[None]:
        options.append(given)
        yield

    database.answers["FROM ruled)"] = [(["t"], [])]
    with mock.patch.multiple(swap, hold_clients=hold_clients, check_table=mock.AsyncMock()):
        yield options


def create_cluster(standby_work: str | Exception = "crm") -> mock.Mock:
    """Return a cluster whose standby n2 has a long transaction in the given database, or does not respond."""
    reports = {"n1": mock.Mock(status=ServerStatus.PRIMARY), "n2": mock.Mock(status=ServerStatus.STANDBY), "n3": None}
    sessions = SimpleNamespace(slow_work=[SimpleNamespace(pid=43, database=standby_work)])
    agent = mock.Mock(get=mock.AsyncMock(side_effect=[sessions if isinstance(standby_work, str) else standby_work]))
    cluster = mock.Mock(nodes=list(reports), agent_client={"n2": agent}.__getitem__)
    cluster.fetch_required_reports = mock.AsyncMock(return_value=reports)
    return cluster


async def lock(session: MigrationSession, cluster: mock.Mock | None, log_entries: int = 0) -> int:
    """Lock for a swap, and return the number of passes over the log."""
    rewrite = mock.AsyncMock(table=TABLE, copy=Table("copy", "t"))
    rewrite.apply_changes.return_value = log_entries
    async with swap.lock_for_swap(cluster, session, [rewrite]):
        return int(rewrite.apply_changes.await_count)


@pytest.mark.parametrize(
    ("work", "facts"), [("crm", None), ("shop", ("43", "n2")), (AgentUnavailableError("down"), ("n2", "down"))]
)
@simulated
async def test_swap_gives_way_to_a_standby_that_may_have_an_old_snapshot(
    database: ScriptedDatabase, holds: list[object], work: str | Exception, facts: tuple[str, ...] | None
) -> None:
    with refused_if(facts, *facts or (), error=ConflictError):
        await lock(await database.open_session(), create_cluster(work))
    assert len(holds) == database.count(EXCLUSIVE) == (facts is None)


@simulated
async def test_first_five_holds_must_drain_and_a_failed_one_is_a_conflict(
    database: ScriptedDatabase, holds: list[dict[str, Any]]
) -> None:
    session = await database.open_session()
    for conflict_count in (4, 5):
        session.conflict_count = conflict_count
        await lock(session, create_cluster())
    common = {"database": "shop", "reprepare": True, "exempt_application": session.application_name}
    assert holds == [common | {"must_drain": True}, common | {"must_drain": False}]
    with mock.patch.object(swap, "hold_clients", side_effect=HoldError("open")), refused("open", error=ConflictError):
        await lock(session, create_cluster())


@pytest.mark.usefixtures("holds")
@pytest.mark.parametrize(
    ("snapshots", "duration_s", "is_conflict"),
    [
        ([OLD], 1, True),
        ([[], OLD], 0.025, True),  # the clients are waiting
        ([OLD, OLD, [(42, "3/2")], []], 0.1, False),  # a later snapshot does not count
        ([after(2, OLD), []], 2, False),  # one slow look proves nothing
    ],
)
@simulated
async def test_swap_waits_a_second_for_snapshots_and_half_a_lock_timeout_under_its_locks(
    database: ScriptedDatabase, snapshots: list[Any], duration_s: float, is_conflict: bool
) -> None:
    database.answers[SNAPSHOTS] = in_turn(*snapshots)
    with lasting(duration_s, 0.05 if duration_s == 1 else 0.002), refused_if(is_conflict, "42", error=ConflictError):
        await lock(await database.open_session(), None)


@pytest.mark.usefixtures("holds")
@pytest.mark.parametrize(
    ("tables", "views", "log_entries", "timeout_ms", "passes"),
    [(1, 0, 100, 50, 2), (2, 1, 101, 33, 11), (1, 200, 0, 1, 2)],
)
@simulated
async def test_swap_shortens_the_log_first_and_divides_its_lock_timeout(
    database: ScriptedDatabase, tables: int, views: int, log_entries: int, timeout_ms: int, passes: int
) -> None:
    database.answers["FROM ruled)"] = [([f"t{n}" for n in range(tables)], [f"v{n}" for n in range(views)])]
    assert await lock(await database.open_session(), None, log_entries) == passes
    assert database.count(f"lock_timeout = {timeout_ms};\nSET LOCAL idle_in_transaction_session_timeout = 5000") == 1


@pytest.mark.parametrize(("scans", "is_refused"), [((True, 3), False), ((True, 4), True), ((False, 3), True)])
@simulated
async def test_statement_must_provably_not_use_the_empty_table(
    database: ScriptedDatabase, scans: tuple[bool, int], is_refused: bool
) -> None:
    database.answers["track_counts"] = in_turn([(True, 3)], [scans])
    with refused_if(is_refused, "line 7", error=NoOnlineFormError):
        async with swap.forbid_access(await database.open_session(), [mock.Mock(empty_oid=1)], 7):
            pass


@simulated
async def test_log_is_applied_in_growing_paced_batches_and_at_once_after_a_violation(
    database: ScriptedDatabase,
) -> None:
    database.answers["relfilenode"] = [(1, 1, None)]
    pacer = mock.AsyncMock()
    shadow = Shadow(TABLE, set(), split_script("SELECT")[0], "t")
    rewrite = Rewrite(await database.open_session(), shadow, pacer, [], (1, 1, None), {})
    results: list[int | Exception] = [2000, errors.UniqueViolation(), 9000, errors.ExclusionViolation(), 2419]
    limits: list[int | None] = []

    async def apply_changes(limit: int | None = None) -> int:
        limits.append(limit)
        await asyncio.sleep(1)
        if isinstance(result := results.pop(0), Exception):
            raise result
        return result

    with mock.patch.object(rewrite, "apply_changes", apply_changes):
        await rewrite.catch_up()
    assert limits == [2000, 2200, None, 2420, None]
    assert pacer.pause.await_args_list == [mock.call(1), mock.call(2)]


@pytest.mark.parametrize(("free_mb", "is_refused"), [(1400, False), (1399, True)])
@simulated
async def test_each_node_needs_one_and_a_half_times_the_table_less_what_is_copied(
    database: ScriptedDatabase, free_mb: int, is_refused: bool
) -> None:
    database.answers["pg_total_relation_size"] = [(1000 * 2**20, 100 * 2**20)]
    reports = {"n1": None, "n2": mock.Mock(health=None), "n3": mock.Mock(health=mock.Mock(data_space=None))}
    reports["n4"] = mock.Mock(health=mock.Mock(data_space=mock.Mock(free_bytes=free_mb * 2**20)))
    cluster = mock.Mock(fetch_reports=mock.AsyncMock(return_value=reports))
    with refused_if(is_refused, "n4", "1,399 MB", "1,400 MB", error=NoOnlineFormError):
        await check_space(cluster, await database.open_session(), [TABLE])


@simulated
async def test_each_function_and_operator_of_an_expression_is_examined(database: ScriptedDatabase) -> None:
    database.answers["WITH custom"] = lambda functions, _, operators: [(sorted(functions + operators),)]
    with refused(str(["+", "f", "g"]), error=NoOnlineFormError):
        await check_expressions(await database.open_session(), [parse_expression("s.f(a) OPERATOR(s.+) (b).g")])


@pytest.mark.parametrize(
    ("answers", "error"),
    [
        ({"WITH written": [()]}, None),  # the row has been deleted since
        ({"violations": [()]}, None),  # the logs are clean, so not all rows are read
        ({"WITH written": [()], "violations": [()]}, MigrationError),
        ({"holdfast_version EXCEPT": [()]}, MigrationError),
        ({"WITH written": after(1, errors.QueryCanceled())}, ConflictError),
        ({"WITH written": after(0.9995, errors.QueryCanceled())}, errors.QueryCanceled),
    ],
)
@simulated
async def test_last_check_of_a_key_fails_for_a_violation_and_gives_way_after_a_second(
    database: ScriptedDatabase, answers: dict[str, Any], error: type[Exception] | None
) -> None:
    database.answers |= answers
    reference = Reference(["a"], Table("public", "parent"), ["id"], "true", "true")
    log = KeyLog(await database.open_session(), Prebuilt(TABLE, "log", "key", "", "violations"), reference)
    with pytest.raises(error) if error else contextlib.nullcontext():
        await log.finish()
