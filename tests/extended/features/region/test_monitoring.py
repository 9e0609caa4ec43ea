"""The status, metrics, diagnosis, console and incidents of two real regions, through an outage and a promotion."""

from collections.abc import Callable

import pytest

from holdfast.cluster.status import ClusterStatus, read_status
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.findings import Severity
from holdfast.features.incident.operations import read_incident_log
from holdfast.features.monitoring.response.operations import diagnose
from holdfast.features.region.operations import promote_region
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.backup.commands import attempt, run_json
from tests.support.e2e.console import open_console
from tests.support.e2e.fixtures import installation
from tests.support.e2e.scenarios import NEWEST, frozen, process_of
from tests.support.features.region.pairs import regions
from tests.support.installations import version_id
from tests.support.metrics import parsed
from tests.support.monitoring import wait_until

__all__ = ["installation", "regions"]

pytestmark = [
    pytest.mark.live,
    pytest.mark.exclusive,
    pytest.mark.timeout(900),
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]


async def wait_for_status(cluster: LocalCluster, condition: Callable[[ClusterStatus], object]) -> ClusterStatus:
    return await wait_until(lambda: read_status(cluster), condition)


def is_measured(status: ClusterStatus) -> bool:
    return status.healthy and status.region is not None and status.region.lag_ms is not None


def list_findings(status: ClusterStatus) -> set[tuple[str, Severity]]:
    return {(finding.code, finding.severity) for node in status.nodes for finding in node.findings}


async def test_both_regions_report_lag_an_interruption_and_a_promotion(
    regions: tuple[LocalCluster, LocalCluster],
) -> None:
    home, standby = regions
    await wait_for_status(home, is_measured)
    relay = (await wait_for_status(standby, is_measured)).relay
    assert relay is not None
    assert "standby region of main" in (await attempt(standby, "status")).stdout
    assert (await run_json(standby, "check", "failover"))["region"]["peer"] == "main"
    assert [p for p in (await diagnose(standby))[1] if p.is_serious] == []
    async with standby.http().get(f"{standby.api_url(relay)}/metrics") as response:
        assert parsed(await response.text())["node_region_primary", "main"] == 0

    async with open_console(standby, relay) as console:
        await console.sign_in(standby.layout.read_secret("read-token"))
        await console.wait_for_headline("This is a standby region")

        async with frozen(process_of(home, "proxy")):
            await wait_for_status(home, lambda s: ("region_not_streaming", Severity.WARNING) in list_findings(s))
            status = await wait_for_status(standby, lambda s: not s.healthy and s.region and not s.region.streaming)
            assert status.region is not None
            assert status.region.last_commit_ms is not None
            assert (status.region.rpo_ms or 0) >= Timeouts().health_stall_timeout_ms
        await wait_for_status(standby, is_measured)

        await promote_region(standby, print, force=True, skip_archive=True)
        await wait_for_status(home, lambda s: ("region_fenced", Severity.ALARM) in list_findings(s))
    async with open_console(home, "n1") as console:
        await console.sign_in(home.layout.read_secret("read-token"))
        await console.wait_for_headline("This region is fenced")
    done = await attempt(home, "status")
    assert (done.returncode, "FENCED region" in done.stdout) == (1, True)
    log = await wait_until(lambda: read_incident_log(standby), lambda log: any(i.outage_ms for i in log.incidents))
    assert [(i.history.former_region, i.losses.nothing_lost) for i in log.incidents] == [("main", False)]
    await wait_for_status(standby, lambda s: s.healthy)
