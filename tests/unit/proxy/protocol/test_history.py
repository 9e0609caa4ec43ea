"""The record of the names that a session has used."""

from __future__ import annotations

import pytest

from holdfast.proxy.protocol.activity import CatalogCheckSchedule, UnverifiedStatements
from holdfast.proxy.protocol.history import NAMES_BYTES_MAX, STATEMENTS_MAX, CatalogSurvey, NameCache, SessionHistory
from holdfast.proxy.protocol.stateful_objects import Hazards, StateChangeRisk


def record(*texts: bytes) -> SessionHistory:
    """Add the statements as a session does, which uses the C hash function if the proxy is compiled."""
    history = SessionHistory(NameCache())
    activity = UnverifiedStatements(CatalogCheckSchedule(1))
    activity.set_history(history)
    for text in texts:
        activity.add(text)
        activity.clear()
    return history


@pytest.mark.parametrize(
    "template",
    [
        b"select %b()",
        b"select E'\\'', %b(), ''",
        b"select $$'$$, %b(), $$'$$",
        b"""select 1 "'", %b(), 2 "'" """,
        b"select -- '\n %b() -- '",
        b"select /* ' */ %b() /* ' */",
        b"select /* /* */ ' */ %b() /* ' */",
        b"select '/*', %b(), '*/'",
        b"do 'begin perform %b(); end'",
        b"select query_to_xml('select %b()', true, true, '')",
    ],
)
def test_similar_statement_does_not_hide_a_name(template: bytes) -> None:
    assert {b"f1(", b"f2("} <= record(template % b"f1", template % b"f2").list_keys()


def test_constants_and_comments_take_no_space() -> None:
    history = record(*(b"select a from t where b = %d and c = 'x%d' /* y%d */" % (n, n, n) for n in range(200)))
    assert len(history.recent) == 1


@pytest.mark.parametrize("count", [2 * STATEMENTS_MAX, 20 * STATEMENTS_MAX])
def test_size_is_bounded_and_no_risk_is_lost(count: int) -> None:
    history = record(b"select f()", *(b"table t%060d" % number for number in range(count)))
    assert sum(map(len, history.list_keys())) <= 3 * NAMES_BYTES_MAX
    history.apply_hazards(Hazards({b"f(": StateChangeRisk.LIKELY}))
    assert history.risk is StateChangeRisk.LIKELY


def test_changes_are_found_across_a_wraparound() -> None:
    survey = CatalogSurvey([[b"false"], [b"%d" % (5 - 2**31), b""], [b"10", b"new("], [b"11", b"old("]], 0)
    assert survey.list_changed(record(), 2**31 - 5) == [b"new("]
