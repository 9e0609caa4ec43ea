"""The feature's routes in the agent's HTTP API."""

from typing import Final

from holdfast.api.openapi import Operation, describe_download
from holdfast.api.service import Route
from holdfast.features.upgrade.in_place.types import PACKAGE_PATH, UPGRADE_PATH, NodeUpgradeStatus, UpgradeRequest

GET_UPGRADE: Final = Route(
    "GET",
    UPGRADE_PATH,
    Operation("Show the major version, and the phase of an upgrade in place.", response=NodeUpgradeStatus),
)
RUN_UPGRADE_OPERATION: Final = Route(
    "POST",
    UPGRADE_PATH,
    Operation(
        "Run one operation of an upgrade in place. Internal to the commands and the agents.",
        request=UpgradeRequest,
        response=NodeUpgradeStatus,
    ),
    needs_cluster_token=True,
)
GET_PACKAGE: Final = Route(
    "GET",
    PACKAGE_PATH,
    describe_download("Download the converted catalogs. Internal to the agents."),
    needs_cluster_token=True,
)
