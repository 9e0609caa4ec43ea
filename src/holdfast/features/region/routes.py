"""The feature's routes in the agent's HTTP API."""

from typing import Final

from holdfast.api.openapi import Operation
from holdfast.api.service import Route
from holdfast.features.region.types import CHECK_PATH, NodeCheck

CHECK_NODE: Final = Route(
    "POST",
    CHECK_PATH,
    Operation(
        "Return digests of the secrets that two regions share, and try the proxies. Internal to the commands.",
        {"salt": "Key of the digests.", "proxies": "Addresses of the other region's proxies, separated by spaces."},
        response=NodeCheck,
    ),
    needs_cluster_token=True,
)
