"""The reading of facts from scripted sessions: batches, failures and the release of the database."""

import asyncio
from typing import Any

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.features.monitoring.advisor import fact_reader
from holdfast.features.monitoring.advisor.fact_reader import FactReader
from holdfast.features.monitoring.advisor.facts import ScanCounts, SequenceUse, WriterSample
from holdfast.postgres.explain import PlanUnavailableError
from tests.support.agent.context import fake, now_s, returning
from tests.support.simulated_time import in_simulated_time

DSN = "dbname=shop"
Answers = dict[str, Any]
"""By a part of the query: rows, an exception, or a function of the parameters. "closed" has the times of closing."""


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> Answers:
    answers: Answers = {"closed": []}

    def fetch(query: str, parameters: Any = ()) -> object:
        answer: Any = next((answer for part, answer in answers.items() if part in query), [])
        return answer(*parameters) if callable(answer) else answer

    def open_session(dsn: str, settings: object, timeout_ms: int) -> Any:
        assert timeout_ms == 40_000
        close = returning(lambda: answers["closed"].append(now_s()))
        return fake(fetch=returning(fetch), close=close, aclose=returning(lambda: None))

    monkeypatch.setattr(fact_reader, "build_admin_session", open_session)
    return answers


@pytest.mark.parametrize(
    ("dsn", "locks", "closed"),
    [(DSN, [], []), (DSN, [(1,)], [0.5, 1]), (DSN, PostgresError(""), [0.5, 1]), ("dbname=postgres", [(1,)], [])],
)
@in_simulated_time
async def test_session_ends_if_a_statement_may_wait_for_its_database(
    answers: Answers, dsn: str, locks: object, closed: list[float]
) -> None:
    answers["pg_locks"] = lambda database: locks if now_s() else []
    async with FactReader.open(dsn):
        await asyncio.sleep(1.25)
    await asyncio.sleep(1)
    assert answers["closed"] == closed


@in_simulated_time
async def test_writers_are_sampled_for_a_second(answers: Answers) -> None:
    answers["pg_stat_activity"] = [("a", "shop", "row lock", [1, 2], 2), ("b", "shop", "wal", None, None)]
    sample = [WriterSample("a", "shop", "row lock", (1, 2), 2), WriterSample("b", "shop", "wal", (), None)]
    assert await FactReader(DSN).sample_writers() == [sample] * 10
    assert now_s() == pytest.approx(1)


@in_simulated_time
async def test_sequences_are_locked_in_batches_and_dropped_ones_are_omitted(answers: Answers) -> None:
    sizes: list[int] = []

    def read_values(oids: list[int]) -> list[tuple[int, int]]:
        sizes.append(len(oids))
        return [(oid, oid + 1) for oid in oids if oid % 200 == 0]

    answers["RECURSIVE"] = [(oid, "s", "q", 0, 9, [["s", "t", "id", 5]]) for oid in range(401)]
    answers["pg_sequence_last_value"] = read_values
    expected = [SequenceUse("s", "q", last, 0, 9, (("s", "t", "id", 5),)) for last in (1, 201, 401)]
    assert (await FactReader(DSN).list_sequences(), sizes) == (expected, [200, 200, 1])


@in_simulated_time
async def test_scans_are_unknown_unless_they_are_counted(answers: Answers) -> None:
    answers["pg_stat_get_numscans"] = [(1, 2, 3)]
    with pytest.raises(PostgresError, match="track_counts"):
        await FactReader(DSN).count_scans()
    answers["stats_reset"] = [(60,)]
    assert await FactReader(DSN).count_scans() == ScanCounts(60, {1: (2, 3)})


@in_simulated_time
async def test_statements_without_a_complete_text_or_a_plan_are_failures(
    answers: Answers, monkeypatch: pytest.MonkeyPatch
) -> None:
    texts = {"cut": "c" * 50_000, "long": "l" * 49_999, "short": "s", "fine": "f", "failing": "e"}
    proposals = {"l": 1, "s": 2, "f": None, "e": PlanUnavailableError("")}
    rows = [(key, "app", key, 10) for key in ("missing", *texts)]

    def find_index(dsn: str, fetch: object, database: str, user: str, text: str, *, is_complete: bool) -> object:
        assert (database, user, is_complete) == ("shop", "app", True)
        return proposals[text[0]]

    monkeypatch.setattr(fact_reader, "find_extension", returning(lambda _: fake(fetch=returning(lambda *_: rows))))
    monkeypatch.setattr(
        fact_reader, "read_texts", returning(lambda _, __, ids, limit: {k: texts.get(k, "") for k in ids})
    )
    monkeypatch.setattr(fact_reader, "find_index", returning(find_index))
    analysis = await FactReader(DSN).analyze_statements()
    assert [(query_id, calls) for _, query_id, calls in analysis.proposals] == [("long", 10), ("short", 10)]
    assert [failure.split()[2] for failure in analysis.failures] == ["missing:", "cut:", "failing:"]
