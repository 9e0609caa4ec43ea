"""The command's control of the proxies: it sets the canary's share, and collects their measurements."""

from collections import Counter
from dataclasses import replace

from holdfast.api.client import ClusterClient
from holdfast.api.proxy_status import query_proxies
from holdfast.core.config.timeouts import CANARY_PERIOD_MS, Timeouts
from holdfast.core.model.canary import CanaryRoute
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.dcs.leased_record import LeasedRecord
from holdfast.features.canary.timeouts import CanaryTimeouts
from holdfast.features.canary.types import Histograms, Period, Stage
from holdfast.system import schedule


class ReadTraffic:
    """The route of one canary. It is published while ``record`` runs."""

    def __init__(self, cluster: ClusterClient, canary_id: str, node: str) -> None:
        self.record = LeasedRecord(cluster.dcs(), Timeouts(), lease_s=CanaryTimeouts.route_lease_s)
        self._cluster = cluster
        self._route = CanaryRoute(canary_id, node, 0)
        self._counts: dict[str, Counter[tuple[str, bool, int]]] = {}

    def set_share(self, percent: int, *, is_changed: bool = False) -> None:
        self._route = replace(self._route, share_percent=percent, is_changed=is_changed or self._route.is_changed)
        self.record.publish(DcsKeys(self._cluster.name).canary_route, self._route.to_json())

    async def measure(self, stage: Stage) -> Period:
        """Wait for one period, and return the reads that the responding proxies have counted since the last call."""
        await schedule.delay(CANARY_PERIOD_MS / 1000)
        statements: dict[str, Histograms] = {}
        previous = self._counts
        self._counts = {}
        for response in await query_proxies(self._cluster):
            report = None if response.status is None else response.status["canary"]
            if report is None or report["canary_id"] != self._route.canary_id:
                continue
            counts = self._counts[report["series"]] = Counter({(f, c, b): n for f, c, b, n in report["counts"]})
            # A proxy that has missed a period would add reads from another stage.
            for (fingerprint, is_canary, bucket), count in (counts - previous.get(report["series"], counts)).items():
                histograms = statements.setdefault(fingerprint, Histograms(Counter(), Counter()))
                (histograms.canary if is_canary else histograms.control)[bucket] += count
        return Period(stage, statements)
