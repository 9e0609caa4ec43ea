"""The items of evidence that accompany an assessment: their ages, numbers and measurements."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.thresholds import Thresholds
from holdfast.core.model.node_health import DiskSpace, HeartbeatStats, NodeHealth, ResourcePressure
from holdfast.core.model.node_report import EvidenceItem, EvidenceSource, ProxyContactResult, ProxyHealthReport
from holdfast.ha.health_evidence import HealthEvidence, SqlProbeState, collect_evidence
from holdfast.ha.observation import PeerState
from tests.support.ha.builders import FRESH_MS, N1, NOW_MS, TIMEOUTS, peer, report
from tests.support.ha.tables import cases, list_numbers

LOW_BYTES = Thresholds().disk_low_bytes
AGE_MS = 40
Item = tuple[int | None, list[int]]
"""The age of an item, and the numbers in its message."""


def collect(source: EvidenceSource, **changes: Any) -> EvidenceItem | None:
    items = collect_evidence(replace(HealthEvidence(NOW_MS, 0, TIMEOUTS), **changes))
    return next((item for item in items if item.source is source), None)


def measure(source: EvidenceSource, **health: Any) -> EvidenceItem | None:
    return collect(source, agent=peer(N1, NOW_MS - AGE_MS, health=NodeHealth(**health)))


def summarize(item: EvidenceItem | None) -> Item | None:
    return None if item is None else (item.age_ms, list_numbers(item.message))


@cases(
    "responded_ms, refused_ms, age_ms, is_refused",
    {
        "no attempt": (None, None, None, False),
        "answered": (NOW_MS - 30, None, 30, False),
        "refused": (None, NOW_MS - 20, 20, True),
        "refused later": (NOW_MS - 30, NOW_MS - 20, 20, True),
        "answered as well": (NOW_MS - 30, NOW_MS - 30, 30, False),
    },
)
def test_connection_shows_its_latest_outcome(
    responded_ms: int | None, refused_ms: int | None, age_ms: int | None, is_refused: bool
) -> None:
    agent = PeerState(None if responded_ms is None else report(N1), responded_ms, refused_ms)
    sql = SqlProbeState(responded_ms, refused_ms)
    for item in (collect(EvidenceSource.AGENT, agent=agent), collect(EvidenceSource.NEW_CONNECTION, sql=sql)):
        assert item is not None
        assert (item.age_ms, "refuse" in item.message) == (age_ms, is_refused)


@cases(
    "heartbeat, expected",
    {
        "none": (HeartbeatStats(), None),
        "complete": (HeartbeatStats(100, 2), (140, [2])),
        "just begun": (HeartbeatStats(100, 2, 160), (140, [2])),
        "waiting": (HeartbeatStats(100, 2, 161), (AGE_MS, [201])),
        "as slow as the last": (HeartbeatStats(100, 900, 860), (140, [900])),
        "failed": (HeartbeatStats(100, 2, error="error 7"), (AGE_MS, [7])),
    },
)
def test_heartbeat_includes_the_age_of_the_report(heartbeat: HeartbeatStats, expected: Item | None) -> None:
    assert summarize(measure(EvidenceSource.LOCAL_COMMIT, local_heartbeat=heartbeat)) == expected
    assert summarize(measure(EvidenceSource.QUORUM_COMMIT, quorum_heartbeat=heartbeat)) == expected


DATA = DiskSpace(LOW_BYTES, 10 * LOW_BYTES, "a")
WAL = DiskSpace(LOW_BYTES - 1, 10 * LOW_BYTES, "b")


@cases(
    "health, numbers, measurements",
    {
        "one file system": ({"data_space": DATA, "wal_space": DATA}, [1024], {"data_free_bytes": LOW_BYTES}),
        "WAL": ({"wal_space": WAL}, [1023], {"wal_free_bytes": LOW_BYTES - 1}),
        "probe": ({"storage_probe_ms": 7}, [7], {"write_ms": 7}),
        "sessions": (
            {"sessions": 30, "active_sessions": 2, "max_sessions": 200},
            [30, 200, 2],
            {"sessions_percent": 15},
        ),
        "no limit": ({"sessions": 30}, [30, 0], {"sessions_percent": 0}),
        "pressure": (
            {"pressure": ResourcePressure(1, 2, 3)},
            [1, 2, 3],
            {"cpu_waits_percent": 1, "io_waits_percent": 2, "memory_waits_percent": 3},
        ),
        "slowdown": ({"slowdown": 2}, [2], {}),
    },
)
def test_disk_and_load_show_only_what_was_measured(
    health: dict[str, Any], numbers: list[int], measurements: dict[str, float]
) -> None:
    (item,) = filter(None, (measure(source, **health) for source in (EvidenceSource.DISK, EvidenceSource.LOAD)))
    assert (summarize(item), item.measurements) == ((AGE_MS, numbers), measurements)
    assert ("low" in item.message) is ("wal_free_bytes" in measurements)


@pytest.mark.parametrize(("age_ms", "is_shown"), [(0, True), (FRESH_MS, True), (FRESH_MS + 1, False)])
def test_measurements_of_an_old_report_are_omitted(age_ms: int, is_shown: bool) -> None:
    item = collect(EvidenceSource.LOAD, agent=peer(N1, NOW_MS - age_ms, health=NodeHealth(slowdown=2)))
    assert summarize(item) == ((age_ms, [2]) if is_shown else None)


def from_proxy(clients_waiting: int, age_ms: int) -> dict[str, Any]:
    return {"proxies": (ProxyHealthReport("p", "n1", 1, ProxyContactResult.REFUSED, clients_waiting, NOW_MS - age_ms),)}


@cases(
    "source, changes, expected",
    {
        "login": ("new connection", {"sql": SqlProbeState(NOW_MS - 30, latency_ms=5)}, (30, [5])),
        "no probe": ("persistent connection", {}, None),
        "probe": (
            "persistent connection",
            {"sql": SqlProbeState(persistent_responded_ms=NOW_MS, persistent_latency_ms=5)},
            (0, [5]),
        ),
        "untimed probe": ("persistent connection", {"sql": SqlProbeState(persistent_responded_ms=NOW_MS - 9)}, (9, [])),
        "no replication": ("replication", {"local_health": NodeHealth()}, None),
        "replication": (
            "replication",
            {"local_health": NodeHealth(last_receive_age_ms=9, quorum_heartbeat_age_ms=5)},
            (9, [5]),
        ),
        "waiting clients": ("proxy", from_proxy(4, 60), (60, [4])),
        "newer than the observation": ("proxy", from_proxy(0, -5), (0, [])),
    },
)
def test_own_observations_have_their_own_age(source: str, changes: dict[str, Any], expected: Item | None) -> None:
    assert summarize(collect(EvidenceSource(source), **changes)) == expected
