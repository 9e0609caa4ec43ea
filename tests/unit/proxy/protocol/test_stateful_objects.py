"""Rating of routine bodies, and the schedule of catalog checks."""

import pytest

from holdfast.proxy.protocol.activity import CHECKS_BURST, CatalogCheckSchedule, UnverifiedStatements
from holdfast.proxy.protocol.stateful_objects import Definition, HazardsBuilder, StateChangeRisk
from tests.support.proxy.hazards import build_hazards


@pytest.mark.parametrize(
    ("body", "risk"),
    [
        ("begin update t\nset a = 1; raise 'Set % first', a; end", StateChangeRisk.NONE),
        ("begin set local role x; set constraints all deferred; end -- ; set role x", StateChangeRisk.NONE),
        ("select set_config(k, f(a, ')'), true), pg_advisory_xact_lock(1)", StateChangeRisk.NONE),
        ("begin execute 'update ' || t || ' set ' || c || ' = 1'; end", StateChangeRisk.POSSIBLE),
        ("begin grant execute on function f to x; raise 'cannot execute this'; end", StateChangeRisk.POSSIBLE),
        ("begin if a then /* c */ RESET ROLE; end if; end", StateChangeRisk.LIKELY),
        ("begin execute 'set role ' || r; end", StateChangeRisk.LIKELY),
        ("select set_config('a.b', v, is_local)", StateChangeRisk.LIKELY),
        ("update pg_catalog.pg_settings set setting = '1'", StateChangeRisk.LIKELY),
        ("begin execute format('set my.%I = 1', k); end", StateChangeRisk.OPAQUE),
        ("begin execute 'set session ' || k; end", StateChangeRisk.OPAQUE),
        ("begin execute command; end", StateChangeRisk.OPAQUE),
    ],
)
def test_risk_of_body_reaches_its_callers(body: str, risk: StateChangeRisk) -> None:
    builder = HazardsBuilder()
    builder.add(b"outer", [Definition(b"outer", b"outer(", b"", b"select outer(), Inner ()")])
    builder.add(b"inner", [Definition(b"inner", b"inner(", b"", body.encode())])
    assert build_hazards(builder).rate(b"select outer()", b"") is risk


def count_checks(schedule: CatalogCheckSchedule, texts: list[bytes], now_s: float) -> int:
    activity, checks = UnverifiedStatements(schedule), 0
    for text in texts:
        activity.add(text)
        if not activity.try_discard(now_s):
            schedule.charge(now_s)
            activity.clear()
            checks += 1
    return checks


def test_frequent_statement_is_checked_once_per_interval_and_leaves_budget() -> None:
    schedule, load = CatalogCheckSchedule(0.25), [b"select %d" % number for number in range(5000)]
    assert count_checks(schedule, load, 1.0) < CHECKS_BURST
    assert count_checks(schedule, load, 1.3) == 1
    assert count_checks(schedule, [b"select f()", b"select g()", b"table v"], 1.3) >= 2  # hashes may collide


def test_infrequent_statements_are_checked_within_budget() -> None:
    texts = [b"select " + b"x" * length for length in range(1000)]
    assert CHECKS_BURST <= count_checks(CatalogCheckSchedule(0.25), texts, 1.0) <= CHECKS_BURST + 1
