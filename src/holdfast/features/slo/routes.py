"""The feature's routes in the agent's HTTP API."""

from typing import Final

from holdfast.api.openapi import describe_request
from holdfast.api.service import Route
from holdfast.features.slo.types import GAME_DAY_PATH

START_GAME_DAY: Final = Route(
    "POST",
    GAME_DAY_PATH,
    describe_request("Inject the `fault` `switchover` or `crash`, or only check it with `dry_run`."),
    needs_cluster_token=True,
)
