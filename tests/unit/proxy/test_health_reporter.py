"""The reports on the primary that proxies and sidecars write."""

from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.node_report import ProxyContactResult, ProxyHealthReport
from holdfast.proxy.routing.health_reporter import HealthReporter
from holdfast.proxy.routing.router import ServerTarget

RESPONSIVE = ProxyContactResult.RESPONSIVE
RESET = ProxyContactResult.RESET
EPOCH = 2


@pytest.mark.parametrize(
    ("name", "contacts", "expected"),
    [
        ("p", [(EPOCH, RESPONSIVE), (EPOCH, RESPONSIVE), (EPOCH, RESET)], [RESPONSIVE, RESET]),
        ("app@p", [(EPOCH, RESPONSIVE)], []),
        ("app@p", [(EPOCH - 1, RESET), (EPOCH, RESPONSIVE)], []),
        ("app@p", [(EPOCH, RESET), (EPOCH, RESPONSIVE)], [RESET, RESPONSIVE]),
    ],
)
def test_sidecar_reports_only_a_failure_of_the_present_primary_and_its_end(
    name: str, contacts: list[tuple[int, ProxyContactResult]], expected: list[ProxyContactResult]
) -> None:
    published: list[bytes] = []
    record: Any = SimpleNamespace(publish=lambda key, value: published.append(value))
    routing: Any = SimpleNamespace(epoch=EPOCH)
    reporter = HealthReporter(name, DcsKeys("main"), record, routing, lambda: 0)
    for epoch, outcome in contacts:
        reporter.report_outcome(ServerTarget("n1", "host", 5432, epoch, is_primary=True), outcome)
    assert [ProxyHealthReport.from_json(value).outcome for value in published] == expected
