"""The result of a recent canary in ``holdfast status``."""

from collections.abc import Iterator

from holdfast.api.client import ClusterClient
from holdfast.cluster.status import ClusterStatus, StatusPart
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.node_report import NodeReport
from holdfast.features.canary.types import CANARY_RESULT_DCS_KEY


async def _read_result(cluster: ClusterClient, primary: NodeReport | None) -> str | None:
    entry = await cluster.dcs().get(DcsKeys(cluster.name).build(CANARY_RESULT_DCS_KEY))
    return None if entry is None else entry.value.decode(errors="replace")


def _format_result(status: ClusterStatus) -> Iterator[str]:
    if (result := status.feature_values.get("last_canary")) is not None:
        yield f"last canary: {result}"


STATUS = StatusPart(readers={"last_canary": _read_result}, notices=[_format_result])
