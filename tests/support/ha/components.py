"""Components for tests of the fault tolerance."""

from collections.abc import Sequence

from holdfast.api.proxy_status import ProxyResponse
from holdfast.cluster import status
from holdfast.cluster.components import ComponentSurvey, assess_proxy
from holdfast.core.model.findings import Finding
from holdfast.core.model.topology import ClusterTopology, ProxyRecord
from holdfast.ha.components import ProxyFacts, list_components
from holdfast.ha.failover_forecast import ClusterSnapshot
from holdfast.ha.fault_tolerance import ClusterTolerance, assess_tolerance


def assess_voters(snapshot: ClusterSnapshot) -> ClusterTolerance:
    """Assess a cluster whose etcd and proxy do not fail with any voter."""
    proxy = ProxyFacts(ProxyRecord.build("application", "127.0.0.1", 6432, 6433, None))
    reports = {name: snapshot.reports[name] for name in snapshot.cluster_state.voters}
    return assess_tolerance(snapshot, list_components(ClusterTopology("main"), reports, [proxy], ()))


def is_healthy(snapshot: ClusterSnapshot) -> bool:
    return status.is_healthy(snapshot, assess_voters(snapshot))


def check_proxies(responses: Sequence[ProxyResponse], *, serving: bool) -> dict[str, tuple[Finding, ...]]:
    """Return the findings of ``holdfast status`` about these proxies."""
    proxies = [assess_proxy(response, {}, serving=serving) for response in responses]
    survey = ComponentSurvey(list_components(ClusterTopology("main"), {}, proxies, ()), tuple(responses))
    return status.collect_component_findings({}, (), survey)
