"""Combination of the workers' status documents and console rows."""

import json
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints, is_typeddict

import pytest

from holdfast.api.monitoring.proxy_metrics import PROXY_METRICS
from holdfast.core.model.proxy_status import ProxyStatus
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast.proxy.workers.service_status import _find_longest_lapse_ms
from holdfast.proxy.workers.show_merge import extract_totals, merge_rows
from holdfast.proxy.workers.status_merge import (
    _CUMULATIVE,
    _IDENTITIES,
    _RULES,
    extract_counters,
    merge_status,
    merge_workers,
)
from tests.support.proxy.cluster import Cluster


async def test_exited_worker_remains_in_every_counter_and_in_no_gauge(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    proxy = Proxy(cluster.settings(), cluster.dcs, UserRegistry.parse(""))
    proxy.databases.get("app").is_used = True
    status = json.loads(json.dumps(proxy.status()), parse_int=lambda _: 1)
    merged = merge_workers([status], extract_counters(status))
    for metric in PROXY_METRICS:
        expected = status if metric.kind == "gauge" else merge_workers([status, status], {})
        assert list(metric.read(merged)) == list(metric.read(expected)), metric.name


def test_items_are_combined_by_their_identity() -> None:
    def describe(state: str, since_ms: int | None, series: str) -> dict[str, Any]:
        return {
            "findings": ["same"],
            "breakers": [{"node": "n1", "epoch": 3, "state": state, "since_ms": since_ms}],
            "canary": {"series": series, "share_percent": 5, "counts": [["query", True, 4, 10]]},
        }

    assert merge_status([describe("closed", None, "a"), describe("open", 9, "b")]) == {
        "findings": ["same"],
        "breakers": [{"node": "n1", "epoch": 3, "state": "open", "since_ms": 9}],
        "canary": {"series": "a+b", "share_percent": 5, "counts": [["query", True, 4, 20]]},
    }


def test_numbers_of_the_workers_are_combined_by_their_meaning() -> None:
    def describe(percent: int, limit: int, is_tracing: bool) -> dict[str, Any]:
        pool = {"user": "u", "database": "d", "class": "c", "use_percent": percent}
        return {
            "version": str(limit),
            "open_files": {"limit": limit},
            "pools": {"write": [pool, pool | {"use_percent": 1}]},
            "admission": {"write": {"ramp": {"limit": limit}}},
            "tracing": {"enabled": is_tracing},
        }

    expected: dict[str, Any] = describe(100, 9, True) | {"admission": {"write": {"ramp": {"limit": 4}}}}
    expected["pools"]["write"][1]["use_percent"] = 2
    assert merge_status([describe(60, 9, False), describe(70, 4, True)]) == expected


@pytest.mark.parametrize(
    ("table", "first", "second", "expected"),
    [
        ("clients", [("C", 1)], [("C", 1)], [("C", 1), ("C", 1)]),
        ("users", [("a", "x")], [("a", "y"), ("b", "z")], [("a", "x"), ("b", "z")]),
        ("lists", [("users", 2), ("used", 2)], [("users", 3), ("used", 3)], [("users", 3), ("used", 5)]),
        ("databases", [("d", *[1] * 12)], [("d", *[2] * 12)], [("d", *[1] * 9, 3, 1, 1)]),
        (
            "pools",
            [("d", "a", *[1] * 11, 1, 900, "session")],
            [("d", "a", *[2] * 11, 2, 100, "session"), ("d", "b", *[4] * 13, "session")],
            [("d", "a", *[3] * 11, 2, 100, "session"), ("d", "b", *[4] * 13, "session")],
        ),
        (
            "stats_averages",
            [("d", 3, 1, 1, 1, 90, 10, 1)],
            [("d", 1, 1, 1, 1, 50, 30, 1)],
            [("d", 4, 2, 2, 2, 80, 20, 2)],
        ),
        ("stats_averages", [("d", 0, 0, 0, 0, 7, 1, 0)], [("d", 0, 0, 0, 0, 2, 3, 0)], [("d", 0, 0, 0, 0, 7, 3, 0)]),
        ("stats", [("d", *[1] * 14)], [("d", *[3] * 14)], [("d", *[4] * 11, 2, 2, 4)]),
        ("totals", [("t", 1)] * 14, [("t", 3)] * 14, [("t", value) for value in (*[4] * 11, 2, 2, 4)]),
    ],
)
def test_rows_of_the_workers_are_combined(table: str, first: Any, second: Any, expected: Any) -> None:
    assert [tuple(row) for row in merge_rows(table, [first, second])] == expected


def test_exited_worker_remains_in_the_totals_but_in_no_average() -> None:
    assert extract_totals("stats", [("d", *[1] * 14)]) == [("d", *[1] * 7, *[0] * 7)]
    assert extract_totals("totals", [("total_a", 1), ("avg_a", 1)]) == [("total_a", 1), ("avg_a", 0)]
    for table in ("clients", "stats_averages", "users"):
        assert extract_totals(table, [("d", 1)]) == []


def assert_declared_keys(value: Any, kind: Any) -> None:
    if is_typeddict(kind):
        fields = get_type_hints(kind)
        assert kind.__required_keys__ <= value.keys() <= fields.keys(), kind
        for key, item in value.items():
            assert_declared_keys(item, fields[key])
    elif get_origin(kind) is dict:
        for item in value.values():
            assert_declared_keys(item, get_args(kind)[1])


async def test_parts_that_are_cast_have_the_declared_keys(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    proxy = Proxy(cluster.settings(), cluster.dcs, UserRegistry.parse(""))
    for endpoint in proxy.endpoints.values():
        endpoint.counters.record_shed("normal")
    status = proxy.status()
    assert_declared_keys(merge_workers([status, status], extract_counters(status)), ProxyStatus)


def test_merge_rules_name_declared_keys() -> None:
    for path in (*_RULES, *_IDENTITIES, *_CUMULATIVE):
        kind: Any = ProxyStatus
        for key in path.split("."):
            if get_origin(kind) not in (None, dict):  # a list, or an optional part
                kind = get_args(kind)[0]
            fields = get_type_hints(kind) if is_typeddict(kind) else {key: get_args(kind)[1]}
            assert key in fields, path
            kind = fields[key]


def test_lapse_of_one_worker_does_not_hide_the_failure_of_another() -> None:
    serving: Any = {"serving": True, "read_lease_lapse_ms": None}
    lapsed: Any = {"serving": False, "read_lease_lapse_ms": 300}
    failed: Any = {"serving": False, "read_lease_lapse_ms": None}
    assert _find_longest_lapse_ms([serving]) is None
    assert _find_longest_lapse_ms([serving, lapsed, lapsed | {"read_lease_lapse_ms": 200}]) == 300
    assert _find_longest_lapse_ms([lapsed, failed]) is None
