"""The feature's routes in the agent's HTTP API."""

from typing import Final

from holdfast.api.openapi import Operation, describe_download
from holdfast.api.service import Route
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.features.incident.manifest import CaptureManifest

LIST_LOST_REPORTS: Final = Route(
    "GET", "/lost", Operation("List the node's reports of lost transactions.", response=list[LostTransactionReport])
)
GET_LOST_FILE: Final = Route(
    "GET", "/lost/file", describe_download("Download a file of lost rows."), needs_cluster_token=True
)
LIST_CAPTURES: Final = Route("GET", "/captures", Operation("List the node's captures.", response=list[CaptureManifest]))
GET_CAPTURE_FILE: Final = Route(
    "GET", "/captures/file", describe_download("Download a file of a capture."), needs_cluster_token=True
)
