"""Combination of the workers' status documents and console rows."""

import json
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints, is_typeddict

from holdfast.api.monitoring.proxy_metrics import PROXY_METRICS
from holdfast.core.model.proxy_status import ProxyStatus
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast.proxy.workers.service_status import _find_longest_lapse_ms
from holdfast.proxy.workers.show_merge import merge_rows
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


def test_average_durations_are_weighted_by_the_rates() -> None:
    merged = merge_rows("stats_averages", [[("app", 3, 1, 1, 1, 100, 10, 1)], [("app", 1, 1, 1, 1, 500, 30, 1)]])
    assert merged == [["app", 4, 2, 2, 2, 200, 20, 2]]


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
